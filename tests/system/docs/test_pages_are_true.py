"""The pages name what exists: modules, functions, settings, floors, headings of each other."""

from __future__ import annotations

import ast
import functools
import pathlib
import re
import tomllib
from typing import Any

import pytest

from ayder.config import legacy_environment
from ayder.config.loading import load_config
from ayder.config.settings import settings
from ayder.model.errors import ErrorCode
from tests.system.docs.pages import DOCS, PACKAGE, ROOT, anchors, text_of, without_blocks

OWN = [
    *(
        DOCS / name
        for name in (
            "internals/architecture.md",
            "reference/http/README.md",
            "reference/glossary.md",
            "internals/raft.md",
            "guides/migrating.md",
        )
    ),
    *sorted((DOCS / "internals" / "adr").glob("*.md")),
    *sorted((DOCS / "operations").glob("*.md")),
]
ALL = [
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    ROOT / "deploy" / "README.md",
    *sorted((ROOT / "examples").rglob("*.md")),
    *sorted(DOCS.rglob("*.md")),
]
MODULES = {str(path.relative_to(PACKAGE)): path for path in PACKAGE.rglob("*.py") if path.name != "__init__.py"}


def name_of(path: pathlib.Path) -> str:
    return str(path.relative_to(ROOT))


@functools.cache
def names_in(module: str) -> frozenset[str]:
    """``function``, ``Class`` and ``Class.method`` of a module, and what it assigns at its top or in a class."""
    names: set[str] = set()

    def walk(nodes: list[ast.stmt], prefix: str) -> None:
        for node in nodes:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                names.add(prefix + node.name)
            if isinstance(node, ast.ClassDef):
                walk(node.body, f"{prefix}{node.name}.")
            targets = node.targets if isinstance(node, ast.Assign) else [node.target] if isinstance(node, ast.AnnAssign) else []
            names.update(prefix + target.id for target in targets if isinstance(target, ast.Name))

    walk(ast.parse(MODULES[module].read_text(encoding="utf-8")).body, "")
    return frozenset(names)


@pytest.mark.parametrize("page", OWN, ids=name_of)
def test_every_module_and_function_named_exists(page: pathlib.Path) -> None:
    named = re.findall(r"`([\w/]+\.py)(?::([\w.]+))?`", page.read_text(encoding="utf-8"))
    own = [(module, name) for module, name in named if not module.startswith("tests/")]
    assert [module for module, _ in own if module not in MODULES] == []
    assert [f"{module}:{name}" for module, name in own if name and name not in names_in(module)] == []
    assert [module for module, _ in named if module.startswith("tests/") and not (ROOT / module).exists()] == []


def test_the_rooms_are_in_the_order_of_the_contract() -> None:
    table = text_of("internals/architecture.md").partition("\n## Rooms\n")[2].partition("\n## ")[0]
    shown = re.findall(r"^\| `(\w+)` \|", table, re.MULTILINE)
    tool: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["importlinter"]
    (contract,) = [one for one in tool["contracts"] if one["name"] == "Layers"]
    assert [*shown, "deprecated_imports", "spark"] == contract["layers"]


@pytest.mark.parametrize("page", OWN, ids=name_of)
def test_every_setting_named_exists(page: pathlib.Path) -> None:
    known = {f"{section}.{attribute.name}" for section, attribute in settings()}
    sections = "|".join(sorted({section for section, _ in settings()}))
    named = re.findall(rf"[`\[]((?:{sections})\.(?!py\b|md\b)\w+)", page.read_text(encoding="utf-8"))
    assert set(named) - known == set()


def test_every_setting_has_its_row() -> None:
    page = text_of("reference/configuration.md")
    missing = []
    for section, attribute in settings():
        table = page.partition(f"\n## `[{section}]`\n")[2].partition("\n## ")[0]
        if f"\n| `{attribute.name}` |" not in table:
            missing.append(f"{section}.{attribute.name}")
    assert missing == []


@pytest.mark.parametrize("page", ALL, ids=name_of)
def test_links_lead_to_headings(page: pathlib.Path) -> None:
    broken = []
    for target, heading in re.findall(r"\]\(([^)#\s]*)(?:#([^)\s]*))?\)", without_blocks(page.read_text(encoding="utf-8"))):
        path = (page.parent / target).resolve() if target else page
        if not path.exists() or (heading and heading not in anchors(path.read_text(encoding="utf-8"))):
            broken.append(f"{target}#{heading}")
    assert broken == []


def test_every_honoured_variable_of_the_predecessor_is_on_the_page() -> None:
    page = text_of("guides/migrating.md")
    assert [name for name in sorted(legacy_environment.HONOURED) if f"`{name}`" not in page and f"`{name}=" not in page] == []


def test_error_codes_named_on_the_pages_exist() -> None:
    known = {code.wire for code in ErrorCode}
    page = text_of("guides/migrating.md")
    assert set(re.findall(r"\b[45]\d\d `(\w+)`", page)) - known == set()


def test_the_decision_records_are_numbered_once_and_have_their_parts() -> None:
    """Several are written at a time, so one may be there before the number below it."""
    records = sorted((DOCS / "internals" / "adr").glob("[0-9]*.md"))
    numbers = [int(path.name[:4]) for path in records]
    assert numbers == sorted(set(numbers)) and numbers[:17] == list(range(1, 18))
    parts = ["Context", "Decision", "Consequences", "What would make us change it"]
    assert {path.name: re.findall(r"^## (.+)$", path.read_text(encoding="utf-8"), re.MULTILINE) for path in records} == {
        path.name: parts for path in records
    }


def test_decisions_named_in_the_code_exist() -> None:
    named = {number for path in MODULES.values() for number in re.findall(r"ADR (\d{4})", path.read_text(encoding="utf-8"))}
    assert named
    assert named <= {path.name[:4] for path in (DOCS / "internals" / "adr").glob("*.md")}


@pytest.mark.parametrize(
    "text", re.findall(r"^```toml\n(.*?)^```$", text_of("reference/configuration.md"), re.MULTILINE | re.DOTALL)
)
def test_the_configuration_files_shown_are_accepted(text: str) -> None:
    flags = {"raft.node_id": "a"} if "[cluster]" in text else {}
    assert load_config(flags, {}, text).warnings == ()


def test_the_guarantees_that_the_code_cites_are_on_the_page() -> None:
    """Every code of this form is one of a guarantee: nothing else is named like that."""
    known = set(re.findall(r"^\| ([A-Z]+-\d+) \|", text_of("reference/guarantees.md"), re.MULTILINE))
    families = "|".join(sorted({code.partition("-")[0] for code in known}))
    texts = [path.read_text(encoding="utf-8") for path in MODULES.values()]
    cited = {code for text in texts for code in re.findall(rf"\b(?:{families})-\d+\b", text)}
    assert len(cited) > 30
    assert cited - known == set()
