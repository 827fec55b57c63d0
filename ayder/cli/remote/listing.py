"""Fetches paginated lists, and prints results as tables, JSON lines or one-line summaries."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from ayder.cli.output.progress import say
from ayder.cli.remote.session import Node
from ayder.cli.requests import Call
from ayder.cli.runner import Options
from ayder.formats.printable import printable

_PAGE: Final = 1000


def paginate(node: Node, path: str, field: str, **query: Any) -> Iterator[Any]:
    """Yield the items in ``field`` from every page of a list endpoint."""
    position: dict[str, str | None] = {}
    while True:
        page = node.json(Call("GET", path, {"limit": _PAGE, **query, **position}))
        yield from page[field]
        position = {"after": page.get("next_after"), "after_b64": page.get("next_after_b64")}  # a KV key need not be UTF-8
        if all(value is None for value in position.values()):
            return


def print_json(documents: Iterable[Any]) -> None:
    """Print one JSON object per line."""
    for document in documents:
        print(json.dumps(document, ensure_ascii=False, separators=(",", ":")))


def print_lines(names: Iterable[str]) -> None:
    """Print one name per line. If fetching any of them fails, nothing is printed."""
    print("".join(f"{name}\n" for name in names), end="")


def report_result(options: Options, response: Any, sentence: str) -> None:
    """Report the result of a command that changed something.

    With ``-o json``, print the response; otherwise print ``sentence`` to standard error.
    """
    if options.output == "json":
        print_json([response])
    elif not options.quiet:
        say(sentence)


def report_warnings(response: Any) -> None:
    for warning in response.get("warnings", ()):
        say(warning)


def print_table(heads: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    print("\n".join(table(heads, rows)))


def table(heads: Sequence[str], rows: Iterable[Sequence[object]]) -> list[str]:
    """Return the lines of a table. Numeric columns are right-aligned, ``None`` is a dash, and control characters are escaped."""
    heads = [printable(head) for head in heads]
    texts = [["-" if cell is None else printable(str(cell)) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(heads, *texts, strict=True)]
    is_right = [bool(texts) and all(_is_numeric(row[column]) for row in texts) for column in range(len(heads))]
    return ["  ".join(_aligned(*cell) for cell in zip(row, widths, is_right, strict=True)).rstrip() for row in (heads, *texts)]


def _is_numeric(cell: str) -> bool:
    """Return whether a cell may be part of a right-aligned column: it starts with a number, or is a dash for no value."""
    return cell == "-" or cell.lstrip("+-")[:1].isdigit()


def _aligned(text: str, width: int, is_right: bool) -> str:
    return text.rjust(width) if is_right else text.ljust(width)
