"""``ayder sql``: output formats and exit codes."""

from __future__ import annotations

import io

import pyarrow.parquet
import pytest

pytestmark = pytest.mark.usefixtures("node")


def test_output_formats(cli):
    cli("produce", "sql_out", stdin=b'{"user":"a,\\nb","n":9007199254740993}\n{"user":"a,\\nb","n":2}\n{"n":1}\n')
    query = "select user, sum(n) as total from sql_out group by 1 order by 1"
    expected = [{"user": "a,\nb", "total": 9007199254740995}, {"user": None, "total": 1}]
    assert [line.split() for line in cli("sql", query).lines] == [["user", "total"], ["a,\\nb", "9007199254740995"], ["-", "1"]]
    assert cli("sql", query, "-o", "json").documents == expected
    assert cli("sql", "-F", "-", "-o", "csv", stdin=query.encode()).out == b'user,total\n"a,\nb",9007199254740995\n,1\n'
    assert pyarrow.parquet.read_table(io.BytesIO(cli("sql", query, "-o", "parquet").out)).to_pylist() == expected
    assert cli("sql", "select 'nan'::double as a, 1 as a", "-o", "json").documents == [{"a": None, "a_1": 1}]
    assert cli("sql", "describe sql_out", "-o", "json").documents[1]["column_type"] == "BIGINT"


def test_an_incomplete_result_is_printed_but_fails(cli):
    cli("produce", "sql_partial", stdin=b'{"n":1}\nnot json\n')
    said = cli("sql", "select count(*) as n from sql_partial", "-o", "json", "-q")
    assert (said.code, said.documents) == (1, [{"n": 1}])
    assert "1 undecodable record" in said.err
    assert cli("sql", "select count(*) from sql_partial", "--skip-undecodable").code == 0


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [(["selec 1"], 1, "\nLINE 1: selec 1\n"), (["from sql_none"], 1, "sql_none"), ([], 2, "give either")],
)
def test_errors(cli, words, code, message):
    said = cli("sql", *words)
    assert (said.code, said.out) == (code, b"")
    assert message in said.err
