"""Writes the damage table into the manual. ``make docs`` runs this module."""

import re
from pathlib import Path

from tests.system.damage.table import HEALS, ROWS, SCOPES, SERVES, STOPS

PAGE = Path(__file__).parents[3] / "docs" / "operations" / "lost-disk.md"
HEADINGS = ("Damaged file", "Standalone", "One member", "Two members", "All three")
WORDS = {HEALS: "Heals", SERVES: "Serves the rest", STOPS: "Stops", None: "n/a"}


def with_current_table(text):
    rows = [(row.title, *(WORDS[row.outcomes.get(scope)] for scope in SCOPES)) for row in ROWS]
    heading, *lines = (f"| {' | '.join(cells)} |\n" for cells in (HEADINGS, *rows))
    table = "".join([heading, "|---" * len(HEADINGS) + "|\n", *lines])
    updated, count = re.subn(rf"^\| {HEADINGS[0]} .*\n(\|.*\n)*", table, text, flags=re.MULTILINE)
    assert count == 1, "the page has no damage table"
    return updated


if __name__ == "__main__":
    PAGE.write_text(with_current_table(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
