"""``ayder docs``: shows or searches the manual that is installed with ayder.

Examples:
  ayder docs                                    list the pages
  ayder docs guides/kv-store                    show a page; kv-store is enough
  ayder docs --search visibility timeout        exit status 1 if nothing matches
  ayder docs --search "How do I delete old messages?"
  ayder docs deploy/compose.yaml > compose.yaml
  cp -r "$(ayder docs --directory)/examples" .
"""

from __future__ import annotations

import argparse
import shutil
import sys
from pathlib import Path
from typing import Final

import ayder
from ayder.cli.commands.local import manual
from ayder.cli.commands.local.manual_search import search
from ayder.cli.environment import cache_path, is_terminal
from ayder.cli.exit_codes import REFUSED, CommandExit, UsageError
from ayder.cli.runner import Options
from ayder.runtime import executable

IS_LOCAL = True

_MAX_MATCHES: Final = 10
_OTHER: Final = "Other"
_SECTIONS: Final = {
    "getting-started": "Getting started",
    "guides": "Guides",
    "operations": "Operations",
    "reference": "Reference",
    "internals": "Internals",
    "examples": "Examples",
    "deploy": "Deployment files",
    "changelogs": "Changelogs of older releases",
}
"""Section titles by directory, in the order in which they are listed."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("page", metavar="PAGE", nargs="?", help="name of a page, an example or a deployment file")
    parser.add_argument("--search", metavar="WORD", nargs="+", help="list the sections that best match the words or question")
    parser.add_argument("--directory", action="store_true", help="print the directory in which the manual is installed")


def run(options: Options) -> None:
    if options.search and (options.page or options.directory):
        raise UsageError("--search covers the whole manual and cannot be combined with a page or --directory")
    if options.search:
        _print_matches(" ".join(options.search))
        return
    if options.directory:
        print(_lasting_directory())
        return
    text = manual.find_file(options.page).read_text(encoding="utf-8") if options.page else _list()
    if options.page and is_terminal(error=False) and sys.stdin.isatty():
        import pydoc  # noqa: PLC0415  (slow to import; finds the system's pager)

        pydoc.pager(text)
    else:
        sys.stdout.write(text)


def _lasting_directory() -> Path:
    """Return a directory with the manual that outlives this process. The single executable deletes its files when it exits."""
    if executable.DIRECTORY is None:
        return manual.directory()
    copy = Path(cache_path(f"manual-{ayder.__version__}"))
    shutil.copytree(manual.directory(), copy, dirs_exist_ok=True)
    return copy


def _print_matches(query: str) -> None:
    pages = {name: path.read_text(encoding="utf-8") for name, path in manual.files().items() if path.suffix == ".md"}
    matches = search(pages, query)
    if not matches:
        raise CommandExit(REFUSED, f"no section of the manual matches {query!r}; try different words")
    for match in matches[:_MAX_MATCHES]:
        print(f"{match.page}: {match.heading}\n    {match.context}")
    if len(matches) > _MAX_MATCHES:
        print(f"showing the best {_MAX_MATCHES} of {len(matches)} matches", file=sys.stderr)


def _list() -> str:
    """Return the names of the files by section, with the title of each page. ADRs and pictures are omitted."""
    sections: dict[str, list[str]] = {title: [] for title in (*_SECTIONS.values(), _OTHER)}
    for name, path in sorted(manual.files().items()):
        if name.startswith("internals/adr/") or path.suffix == ".svg":
            continue
        title = path.read_text(encoding="utf-8").partition("\n")[0].lstrip("# ") if path.suffix == ".md" else ""
        sections[_SECTIONS.get(name.partition("/")[0], _OTHER)].append(f"{name:<35} {title}".rstrip())
    return "\n".join("\n".join([f"{title}:", *lines, ""]) for title, lines in sections.items())
