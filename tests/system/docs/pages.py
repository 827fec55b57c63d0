"""Helpers for the documentation tests: reading pages, their code blocks and their anchors."""

from __future__ import annotations

import pathlib
import re
from collections.abc import Container, Iterator

import attrs

ROOT = pathlib.Path(__file__).parents[3]
DOCS = ROOT / "docs"
PACKAGE = ROOT / "ayder"
FIRST = "reference/http/README.md"
"""The HTTP API overview, with the common rules and the endpoint index."""
QUICK_START = "getting-started/quickstart.md"
_ENDPOINTS = "admin cluster continuous-queries groups sharing kv queries queues reading schedules schemas topics webhooks writing"
SUBJECTS = (
    *(f"reference/http/{name}.md" for name in _ENDPOINTS.split()),
    "reference/errors.md",
    "reference/metrics.md",
)
"""The reference pages that document endpoints."""

_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def text_of(name: str) -> str:
    return (DOCS / name).read_text(encoding="utf-8")


def guides() -> list[str]:
    """Return the quick start and the guides, in the order of the manual's index."""
    return [QUICK_START, *re.findall(r"\]\((guides/[\w-]+\.md)\)", text_of("README.md"))]


@attrs.frozen
class Example:
    """An executable code block, and its expected output if the next block shows one."""

    line: int
    language: str
    code: str
    shown_as: str = ""
    shown: str = ""


def examples(text: str, languages: Container[str] = ("sh", "python")) -> Iterator[Example]:
    """Yield every block in one of the languages, in order."""
    blocks = [(text.count("\n", 0, found.start()) + 1, found[1], found[2]) for found in _BLOCK.finditer(text)]
    for (line, language, code), (_, shown_as, shown) in zip(blocks, [*blocks[1:], (0, "", "")], strict=False):
        if language in languages:
            if shown_as in ("json", "text"):
                yield Example(line, language, code, shown_as, shown)
            else:
                yield Example(line, language, code)


def without_blocks(text: str) -> str:
    return _BLOCK.sub("", text)


def anchors(text: str) -> set[str]:
    """Return the anchors of a page: those that GitHub derives from its headings, and ``<a id="...">``."""
    text = without_blocks(text)
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    made = {re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}
    return made | set(re.findall(r'<a id="([^"]+)"></a>', text))
