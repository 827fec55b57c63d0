"""Joins an ES module and those that it imports into one, so that a saved copy works alone.

This is no general bundler. All modules share one scope afterwards, so their top-level names must differ. An import must be a
statement at the start of a line, must not rename anything, and must not be part of a cycle.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

_IMPORT: Final = re.compile(r'^(?P<keyword>import|export) (?P<names>\w+|\{[\w\s,]+\}) from "(?P<source>[^"]+)";\n+', re.MULTILINE)
_TYPE_IMPORT: Final = re.compile(r"^/\*\* @import .*\*/\n+", re.MULTILINE)
_EXPORT_KEYWORD: Final = re.compile(r"^export ", re.MULTILINE)


def bundle(entry: Path) -> str:
    """Return the source of a module that has the exports of ``entry``, and imports no file."""
    sources: dict[Path, str] = {}
    _read_with_imports(entry, sources)

    statements: set[str] = set()
    bodies = []
    for path, source in sources.items():
        for match in _IMPORT.finditer(source):
            if not match["source"].startswith("."):
                statements.update(_single_imports(match["names"], match["source"]))
            elif match["keyword"] == "export" and path == entry:
                statements.add(f"export {match['names']};\n")

        body = _TYPE_IMPORT.sub("", _IMPORT.sub("", source))
        bodies.append(body if path == entry else _EXPORT_KEYWORD.sub("", body))
    return "\n".join(["".join(sorted(statements)), *bodies])


def _read_with_imports(path: Path, sources: dict[Path, str]) -> None:
    """Add a module to ``sources`` after those that it imports, which is the order in which JavaScript evaluates them."""
    if path in sources:
        return
    source = path.read_text(encoding="utf-8")
    for match in _IMPORT.finditer(source):
        if match["source"].startswith("."):
            _read_with_imports(path.parent / match["source"], sources)
    sources[path] = source


def _single_imports(names: str, source: str) -> list[str]:
    """Return a statement for each name, so that those of several modules can be merged. A name may be imported only once."""
    if not names.startswith("{"):
        return [f'import {names} from "{source}";\n']
    return [f'import {{ {name} }} from "{source}";\n' for name in re.findall(r"\w+", names)]
