"""Writes the value table's differences into the manual. ``make docs`` runs this module."""

import re
from pathlib import Path

from tests.system.values.table import DIFFERENCES

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "decoding.md"
HEADING = "| Value | Read by | Result |\n"


def with_current_table(text):
    rows = [f"| {row.records} | {row.reader} | {row.outcome.value} |\n" for row in DIFFERENCES]
    table = "".join([HEADING, "|---|---|---|\n", *rows])
    updated, count = re.subn(rf"^{re.escape(HEADING)}(\|.*\n)*", lambda _: table, text, flags=re.MULTILINE)
    assert count == 1, "the page has no table of differences"
    return updated


if __name__ == "__main__":
    PAGE.write_text(with_current_table(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
