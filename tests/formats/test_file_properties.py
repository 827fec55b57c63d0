"""Seeded files with lists, row labels and comments: the HTTP API and the command line never change a value silently."""

from __future__ import annotations

import csv
import io
import json
import random
from pathlib import Path
from typing import Any

import pytest

from ayder.cli.parsing.json_input import LineCheck
from ayder.cli.parsing.record_input import batches, csv_batches, input_batches
from ayder.formats.record_files import InvalidFile
from ayder.http.handlers.produce.ndjson import csv_lines, parse_records, split_lines
from ayder.model.errors import AyderError
from tests.support.in_process import running

RECORDS = [{"value": "http://a/*b*/ # c"}, {"value": '" // d'}, {"value": "e"}]
LAYOUTS = [
    "\n".join(map(json.dumps, RECORDS)),
    json.dumps(RECORDS, indent=2),
    "[\n" + ",\n".join(map(json.dumps, RECORDS)) + "\n]",
    "\n".join(json.dumps(record, indent=1) for record in RECORDS),
]
DECLARED = [b"application/json", b"application/x-ndjson", b"application/jsonl", b"application/ld+json"]


def imported(rows: list[list[Any]], decimals: Any = None, **dialect: Any) -> tuple[list[Any], str]:
    """Return the records and warnings for a table, which must be the same for the command line and the API."""
    file, warnings, printed = io.StringIO(), list[str](), list[str]()
    csv.writer(file, **dialect).writerows(rows)
    data = file.getvalue().encode()
    (batch,) = csv_batches(data, 100, decimals, printed.append)
    assert csv_lines(data, 100, 1 << 20, decimals, warn=warnings.append).each() == batch.lines
    assert printed == [warning.replace("decimal=", "--decimal ") for warning in warnings]
    return [json.loads(line) for line in batch.lines], "; ".join(warnings)


@pytest.mark.sampled
@pytest.mark.parametrize("delimiter", ",;\t|")
def test_a_quoted_list_stays_text_or_is_rejected(delimiter: str) -> None:
    rng, outcomes = random.Random(1), set()
    dialect = {"delimiter": delimiter, "quoting": csv.QUOTE_NONNUMERIC}
    for _ in range(100):
        lists = [",".join(rng.choices(["2", "17", "356", "064"], k=rng.randint(2, 3))) for _ in range(2)]
        rows: list[list[Any]] = [["a", "b", "c"], [356, 2, 1], [*lists, rng.choice([1, 1.5])]]
        assert list(imported(rows, "json", **dialect)[0][1].values()) == rows[2]
        try:
            records, _ = imported(rows, **dialect)
        except ValueError as error:
            outcomes.add("asked" if "--decimal" in str(error) else str(error))
            continue
        assert [records[1]["a"], records[1]["b"]] == lists
        outcomes.add("kept")
    assert outcomes == {"asked", "kept"}


def test_an_evident_or_confirmed_decimal_comma_gets_no_warning() -> None:
    rows = [["a", "b"], ["2,5", "x"]]
    assert imported(rows, delimiter=";") == imported(rows, "comma") == ([{"a": 2.5, "b": "x"}], "")


@pytest.mark.parametrize("delimiter", ",;\t")
@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
def test_row_labels_get_a_name(delimiter: str, quoting: int) -> None:
    for header, names in ((",a", "column0,a"), (",,a,b", "column0,column1,a,b"), (",column0", "column0_,column0")):
        record = {name: number for number, name in enumerate(names.split(","))}
        assert imported([header.split(","), [*record.values()]], delimiter=delimiter, quoting=quoting) == ([record], "")
    with pytest.raises(ValueError, match="column 1 has no name"):
        imported([["", "", "Title"], ["a", "b", "c"]], delimiter=delimiter, quoting=quoting)


@pytest.mark.sampled
@pytest.mark.parametrize("layout", LAYOUTS, ids=["lines", "indented array", "array of lines", "indented objects"])
def test_blank_lines_are_skipped_and_a_comment_is_reported_with_its_line(layout: str, tmp_path: Path) -> None:
    rng = random.Random(2)
    for _ in range(100):
        lines, end, content_type = layout.split("\n"), rng.choice(["\n", "\r\n"]), rng.choice(DECLARED)
        for _ in range(rng.randrange(3)):
            lines.insert(rng.randint(0, len(lines)), rng.choice(["", "  ", "\t"]))
        assert list(map(json.loads, split_lines(end.join(lines).encode(), 100, content_type).each())) == RECORDS
        at = rng.randrange(len(lines))
        lines[at] += rng.choice(["// note", " # note", "/* note */", " /* two\nlines */"])
        body = end.join(lines).encode(rng.choice(["utf-8", "utf-8-sig", "utf-16"]))
        if layout is LAYOUTS[0]:
            assert f"line {at + 1} has a comment" in split_lines(body, 100, content_type).warning
        else:
            with pytest.raises(AyderError) as caught:
                split_lines(body, 100, content_type)
            assert caught.value.details["line"] == at + 1, body
        (tmp_path / "input").write_bytes(body)
        with (tmp_path / "input").open() as file, pytest.raises(InvalidFile, match=rf"line {at + 1}\b"):
            list(input_batches(file.fileno(), 100, None, line_check=LineCheck(print, is_declared=True)))


@pytest.mark.sampled
@pytest.mark.parametrize(
    "body",
    [
        b'Monday\n[\n{"a":1}\n]',
        b'\n[\n{"a":1}\n{"a":2}\n]',
        b'// a\n[{"a":1},\n{"a":2}]',
        b'// a\n[{"a":1},{"a":2}]',
        b'// a\n{"a": 1,\n "b": NaN}',
        b'// a\n{"a": [\n  {"b": 1}\n]}',
        b"// a\n{\n  a: 1\n}",
        b"/* a\nb */ [\n1,\n2\n]",
        b'{"a":1}\n{ // a\n  # b\n  "a": 2\n}',
        b'{"a":1}\n{"a": 2,\n/* a\nb */\n"b": 3}',
        b'{"a":1}\n{"a": 2, /* a\nb */\n"b": 3}',
    ],
)
def test_a_malformed_document_is_not_stored_line_by_line(body: bytes) -> None:
    with pytest.raises(AyderError, match="line 2"):
        split_lines(body, 100, b"application/json")
    with pytest.raises(InvalidFile, match="line 2"):
        list(checked_in_pieces(body, random.Random(0)))


def checked_in_pieces(body, rng):
    """Yield the lines that the command line would store, if they arrived a few at a time."""
    check = LineCheck(lambda _warning: None, is_declared=False)
    lines = body.split(b"\n")
    while lines:
        count = rng.randint(1, 3)
        yield from filter(None, check.checked(lines[:count], is_last=False))
        del lines[:count]
    yield from filter(None, check.checked([], is_last=True))


@pytest.mark.parametrize("before", ["// exported", "```json", "Monday", '{"id":0}\n# next'])
@pytest.mark.parametrize("layout", [*LAYOUTS[1:], '[{"a":1},\n{"a":2}]', "[\n1,\n2\n]"], ids=range(5))
def test_no_line_of_a_document_is_stored_however_slowly_it_arrives(before, layout):
    body = f"{before}\n{layout}\n".encode()
    for seed in range(5):
        stored = []
        with pytest.raises(InvalidFile):
            stored.extend(checked_in_pieces(body, random.Random(seed)))
        assert set(stored) <= set(before.encode().splitlines())
    for content_type in [b"application/json"] if before == "Monday" else [*DECLARED, b"", b"text/plain"]:
        with pytest.raises(AyderError):
            split_lines(body, 100, content_type)


def test_a_log_is_stored_whole_however_slowly_it_arrives():
    rng = random.Random(3)
    others = [b'{"level":', b'{"cut":"o', b"#0 main()", b"[INFO] up", b"[1, 2]", b"  ", b"\tat Shop.pay"]
    for _ in range(100):
        lines = [line for _ in range(4) for line in (b'{"a":1}', rng.choice(others))]
        assert list(checked_in_pieces(b"\n".join(lines), rng)) == [line for line in lines if line.strip()]


@pytest.mark.sampled
@pytest.mark.parametrize("content_type", DECLARED)
@pytest.mark.parametrize(
    "text",
    [
        b"#0 index.php(3): pay()\n#1 {main}",
        b"-- Reboot --",
        b'{"a":2 /* b */}',
        b"/* slow query */ select 1",
        b'# cut off:\n{"level":',
        b'{"level":"err\n#0 main()',
        b"{\n    pay(); // source code\n}",
    ],
)
def test_a_log_line_that_looks_like_a_comment_is_stored_with_a_warning(text: bytes, content_type: bytes) -> None:
    body = b'{"a":1}\n%b\n{"a":3}' % text
    lines = split_lines(body, 100, content_type)
    assert lines.each() == body.splitlines()
    assert "every line was stored" in lines.warning


def test_a_comment_among_typed_records() -> None:
    with pytest.raises(AyderError, match=r"line 4: .*comments"):
        parse_records(b'\n{"value":"a"}\n \n// b', max_records=5, max_key_bytes=9, max_headers=9)


@pytest.mark.parametrize("separator", [b"\n", b"\r\n"])
@pytest.mark.parametrize("has_final_line_end", [False, True])
def test_typed_records_on_lines_of_their_own_are_parsed_once(separator, has_final_line_end, monkeypatch) -> None:
    monkeypatch.delattr("ayder.formats.record_files.joined_objects")
    body = separator.join([b'{"value":"a"}'] * 3) + separator * has_final_line_end
    assert len(parse_records(body, max_records=5, max_key_bytes=9, max_headers=9)) == 3


@pytest.mark.parametrize("separator", [b"", b" ", b"\t", b"\r"])
def test_typed_records_that_share_a_line_are_split(separator) -> None:
    body = separator.join([b'{"value":"a"}'] * 3) + b"\n"
    assert len(parse_records(body, max_records=5, max_key_bytes=9, max_headers=9)) == 3


def test_a_long_input_gets_one_warning(tmp_path: Path) -> None:
    (tmp_path / "input").write_bytes((b'{"a":"%b"}\n\n' % (b"x" * 1000) * 300 + b"# note\n") * 2)
    warnings: list[str] = []
    with (tmp_path / "input").open() as file:
        (batch,) = batches(file.fileno(), 1000, None, line_check=LineCheck(warnings.append, is_declared=False))
    assert (len(batch.lines), [warning[:12] for warning in warnings]) == (602, ["line 601 has"])


async def test_text_keeps_its_comments() -> None:
    assert split_lines(b"# a\n \n[info] b", 100, b"application/x-ndjson").each() == [b"# a", b" ", b"[info] b"]
    async with running() as client:
        response = await client.post("/broker/topics/t/produce-ndjson", b'{"a":1}\n# b')
        assert response["count"] == 2
        assert "line 2 has a comment" in response["warning"]
