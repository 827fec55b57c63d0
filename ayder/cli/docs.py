"""``ayder docs``: shows the manual that was installed with this program.

Owns: its flags, the list of pages. Must not know: where the pages are (``manual.py``).

Examples:
  ayder docs                                    all pages
  ayder docs http/keys                          one of them; keys is enough
  ayder docs deploy/compose.yaml > compose.yaml
  cp -r "$(ayder docs --directory)/examples" .
"""

from __future__ import annotations

import argparse
import sys

from ayder.cli import manual
from ayder.cli.commands import Options
from ayder.cli.environment import is_terminal
from ayder.cli.outcomes import DONE

__all__ = ["IS_LOCAL", "add_arguments", "run"]

IS_LOCAL = True


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """The flags of ``ayder docs``."""
    parser.add_argument("page", metavar="PAGE", nargs="?", help="its name, or that of an example or a file for deployment")
    parser.add_argument("--directory", action="store_true", help="print where the files are")


def run(options: Options) -> int:
    """Print a page, or the list; on a terminal with a pager."""
    if options.directory:
        print(manual.directory())
        return DONE
    text = manual.found(options.page).read_text(encoding="utf-8") if options.page else _list()
    if options.page and is_terminal(error=False) and sys.stdin.isatty():
        import pydoc  # noqa: PLC0415  (knows every system's pager)

        pydoc.pager(text)
    else:
        sys.stdout.write(text)
    return DONE


def _list() -> str:
    """Pages with their titles, then the other files. Decisions of the developers are left out."""
    pages, others = [], []
    for name, path in manual.files().items():
        if path.suffix != ".md":
            others.append(name)
        elif not name.startswith("internals/adr/"):
            with path.open(encoding="utf-8") as file:
                pages.append(f"{name:<36}{file.readline().lstrip('# ')}")
    return "".join([*pages, "\n", *(f"{name}\n" for name in others)])
