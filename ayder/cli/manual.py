"""Finds the manual: its pages, the examples and the files for deployment, by their names.

Owns: where they are: beside the modules in an installed package, at the root of a checkout. Must not know: what is in them.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from ayder.cli.outcomes import REFUSED, CommandExit, UsageError

__all__ = ["directory", "files", "found"]

_PACKAGE: Final = Path(__file__).parents[1]
_FOLDERS: Final = ("docs", "deploy", "examples")
_MOST_PAGES: Final = 3
_OLD_NAMES: Final = {
    "getting-started": "getting-started/quickstart",
    "http/topics": "guides/topics",
    "http/produce": "guides/producing",
    "http/consume": "guides/consuming",
    "http/groups": "guides/consumer-groups",
    "http/queues": "guides/work-queues",
    "http/transactions": "guides/transactions",
    "http/keys": "guides/kv-store",
    "http/schemas": "guides/schemas",
    "http/erase": "guides/data-erasure",
    "http/rocket-topics": "guides/rocket-topics",
    "streams": "guides/stream-processing",
    "recipes": "guides/recipes",
    "spark": "guides/spark",
    "migrating": "guides/migrating",
    "operations/run": "operations/deployment",
    "operations/proxy": "operations/reverse-proxy",
    "operations/watch": "operations/monitoring",
    "operations/renew": "operations/credential-rotation",
    "operations/grow": "operations/standalone-to-cluster",
    "operations/members": "operations/membership",
    "operations/restart": "operations/rolling-restart",
    "operations/diagnose": "operations/troubleshooting",
    "http-api": "reference/http",
    "http/cluster": "reference/http/cluster",
    "http/operations": "reference/http/admin",
    "http/queries": "reference/http/queries",
    "http/continuous-queries": "reference/http/continuous-queries",
    "http/errors": "reference/errors",
    "http/metrics": "reference/metrics",
    "command-line": "reference/cli",
    "client": "reference/python-client",
    "console": "reference/console",
    "configuration": "reference/configuration",
    "guarantees": "reference/guarantees",
    "benchmarks": "reference/benchmarks",
    "glossary": "reference/glossary",
    "architecture": "internals/architecture",
    "raft": "internals/raft",
    "time": "internals/clocks",
    "storage-format": "internals/storage-format",
    "peer-protocol": "internals/peer-protocol",
    "plug-ins": "internals/plug-ins",
    "testing": "internals/testing",
}
"""Page names of releases 0.1.0 and 0.2.0, and the current name of each page."""


def directory() -> Path:
    """The folder that has ``docs``, ``deploy`` and ``examples``. Raises ``CommandExit`` where the manual was not installed."""
    for place in (_PACKAGE / "manual", _PACKAGE.parent):
        if all((place / folder).is_dir() for folder in _FOLDERS):
            return place
    raise CommandExit(REFUSED, "this installation has no manual: an image, for one, is built without it")


def files() -> dict[str, Path]:
    """By name: ``http/keys`` for ``docs/http/keys.md``, ``examples`` for its README, else the path, as ``deploy/nginx.conf``."""
    root = directory()
    found = [path for folder in _FOLDERS for path in sorted((root / folder).rglob("*")) if path.is_file()]
    names = {_name(path.relative_to(root)): path for path in found if path.suffix != ".pyc"}
    return names | {"changelog": root / "CHANGELOG.md"}


def _name(path: Path) -> str:
    if path.name == "README.md":
        return str(path.parent).removeprefix("docs/")
    return str(path.relative_to("docs").with_suffix("")) if path.parts[0] == "docs" and path.suffix == ".md" else str(path)


def _pages_about(word: str, known: Mapping[str, Path]) -> list[str]:
    """The pages that have a word most often."""
    counts = {
        name: path.read_text(encoding="utf-8").lower().count(word.lower())
        for name, path in known.items()
        if path.suffix == ".md" and not name.startswith("internals/adr/")
    }
    return sorted(filter(counts.get, counts), key=lambda name: -counts[name])[:_MOST_PAGES]


def found(name: str) -> Path:
    """The file of this name; its last part is enough where only one ends so. Raises ``UsageError``."""
    known = files()
    wanted = name.removeprefix("docs/").removesuffix(".md")
    if wanted in known:
        return known[wanted]
    near = [new for old, new in _OLD_NAMES.items() if old == wanted or old.endswith(f"/{wanted}")]
    near = near or [one for one in known if one.endswith(f"/{wanted}")]
    if len(near) == 1:
        return known[near[0]]
    if not near:
        from difflib import get_close_matches  # noqa: PLC0415  (only mistakes need it)

        by_last_part = {one.rpartition("/")[2]: one for one in known}
        near = [by_last_part[one] for one in get_close_matches(wanted.rpartition("/")[2], by_last_part, n=3)]
    hint = f"there is {', '.join(near)}" if near else "`ayder docs` lists all"
    if not near and (telling := _pages_about(wanted, known)):
        hint = f"{', '.join(telling)} {'say' if len(telling) > 1 else 'says'} most about it"
    raise UsageError(f"the manual has no page {name!r}: {hint}")
