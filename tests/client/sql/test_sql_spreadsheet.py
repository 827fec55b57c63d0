"""Spreadsheet output has no formulas, whichever separator it is read with."""

from __future__ import annotations

import csv
import io
import random
import re
from pathlib import Path

import duckdb
import pytest

from ayder.client.sql.spreadsheet import spreadsheet_header, spreadsheet_rows


@pytest.mark.slow
def test_no_cell_is_a_formula(tmp_path: Path) -> None:
    rng = random.Random(3)
    pieces = [*',;|\t\r\n "a', "=f()", "+f()", "-f()", "@f()"]
    texts = ["".join(rng.choices(pieces, k=rng.randint(1, 6))) for _ in range(1000)]
    with duckdb.connect() as connection:
        connection.execute(f"create table texts as select unnest(string_split('{'~'.join(texts)}', '~')) as t")
        for columns in ("t, t", "-5, t", "-0.5::double, [t], {a: t}, to_json(t), encode(t)"):
            spreadsheet_rows(connection.sql(f"select {columns} from texts")).write_csv(str(tmp_path / "rows"), header=False)
            output = spreadsheet_header(texts[:200])[1:] + (tmp_path / "rows").read_bytes().decode()
            for separator in ",;|\t" if columns.startswith("-") else ",;|\t ":
                rows = csv.reader(io.StringIO(output, newline=""), delimiter=separator)
                assert [cell for row in rows for cell in row if re.match(r"[=+@]|-.*\(", cell)] == [], (columns, separator)


def test_numbers_and_prose_are_unchanged() -> None:
    prose = "a - b = c, -5 for @ann"
    with duckdb.connect() as connection:
        rows = spreadsheet_rows(connection.sql(f"select -5, '{prose}', -1.5, 'nan'::double"))
        assert rows.fetchall() == [("-5", prose, "-1.5", None)]
