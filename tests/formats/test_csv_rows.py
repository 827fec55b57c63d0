"""Conversion of CSV files, as spreadsheets export them, to JSON objects."""

from __future__ import annotations

import csv
import gc
import io
import json
import random
from typing import Any

import pytest

from ayder.formats import csv_rows
from ayder.formats.csv_rows import csv_objects, delimiter_of

ROWS = [b'{"name":"Ann","amount":12.50}', b'{"name":"Bob","amount":7}']


@pytest.mark.parametrize(
    "data",
    [
        b"name,amount\nAnn,12.50\nBob,7\n",
        b"name,amount\r\nAnn,12.50\r\nBob,7",
        b"\xef\xbb\xbfname;amount\r\nAnn;12.50\r\nBob;7\r\n",
        b"sep=;\r\nname;amount\r\nAnn;12.50\r\nBob;7\r\n",
        b"name\tamount\nAnn\t12.50\nBob\t7\n",
        "name,amount\r\nAnn,12.50\r\nBob,7\r\n".encode("utf-16"),
        b'"name", amount\n"Ann", 12.50\n\n"Bob",7\n,,\n  \n',
        b"name,amount,,\nAnn,12.50,,\nBob,7,,\n",
    ],
)
def test_delimiters_and_encodings_give_the_same_records(data: bytes) -> None:
    assert list(csv_objects(data, 10)) == ROWS


@pytest.mark.parametrize("delimiter", [",", ";", "\t", "|"])
@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
def test_the_delimiter_is_detected_despite_other_delimiters_in_cells(delimiter: str, quoting: Any) -> None:
    table = [["Betrag, EUR", "tax; rate", "note"], ["5 EUR", "a, b", 'say "hi"'], ["two\nlines", "x;y", "tab\there"]]
    file = io.StringIO(newline="")
    csv.writer(file, delimiter=delimiter, quoting=quoting).writerows(table)
    rows = [json.loads(row) for row in csv_objects(file.getvalue().encode(), 10)]
    assert rows == [dict(zip(table[0], row, strict=True)) for row in table[1:]]


def test_cells() -> None:
    data = b'a,b,c,d,e\n007,"12,50",,"two\nlines ""x""",-0.5\n41 ,1e5,true ,+1,9007199254740993 \n'
    assert list(csv_objects(data, 10)) == [
        b'{"a":"007","b":"12,50","c":null,"d":"two\\nlines \\"x\\"","e":-0.5}',
        b'{"a":"41","b":"1e5","c":true,"d":"+1","e":9007199254740993}',
    ]
    assert list(csv_objects(b"a\n1\n2\n3\n", 2)) == [b'{"a":1}', b'{"a":2}']


def test_true_and_false_as_excel_and_python_write_them() -> None:
    data = b"paid,said,note\nTRUE,True,yes\nfalse,,true\n,FALSE,\n"
    assert list(csv_objects(data, 10)) == [
        b'{"paid":true,"said":true,"note":"yes"}',
        b'{"paid":false,"said":null,"note":"true"}',
        b'{"paid":null,"said":false,"note":null}',
    ]


def test_codes_of_one_column_have_one_type() -> None:
    """Postcodes and article numbers: if some became numbers, they would not match the same codes from JSON in a join."""
    data = b"zip,article,n,at,size\n01067,4711,3,2026-03-01,12\n80331,TEE-1,,7,12 kg\n,,1.5,,n/a\n"
    assert list(csv_objects(data, 10)) == [
        b'{"zip":"01067","article":"4711","n":3,"at":"2026-03-01","size":"12"}',
        b'{"zip":"80331","article":"TEE-1","n":null,"at":"7","size":"12 kg"}',
        b'{"zip":null,"article":null,"n":1.5,"at":null,"size":"n/a"}',
    ]


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"a,b\n1,2\n1,2,3\n", "line 3: the row has 3 values, but the first line names 2 columns"),
        (b"a,b\n1\n", "line 2: the row has 1 values"),
        (b"sep=,\na,a\n", "line 2: two columns are named 'a'"),
        (b"a,,b\n", "line 1: column 2 has no name"),
        (b"Sales 2026\n\na;b\n1;2\n", "line 3: the row has 2 values, but the first line has only 'Sales 2026'; remove any"),
        (b'a,b\n"1,2\n', "line 2: unexpected end"),
        (b"a,b\nM\xfcller,1\n", r"line 2, byte 2 \(0xfc\) is not UTF-8"),
    ],
)
def test_an_error_names_its_line(data: bytes, expected: str) -> None:
    with pytest.raises(ValueError, match=expected):
        list(csv_objects(data, 10))


def test_which_lines_look_like_csv() -> None:
    assert delimiter_of([b"name,amount", b"Ann,12", b'"a,b",1']) == ","
    assert delimiter_of([b"a;b;c", b"1,5;2;3"]) == ";"
    for lines in ([b"a,b"], [b"a,b", b"a"], [b'{"a":1,"b":2}', b'{"a":1,"b":2}'], [b"hello", b"world"], []):
        assert delimiter_of(lines) is None


@pytest.mark.slow
def test_long_lines_are_read_in_pieces_with_the_same_result(monkeypatch: pytest.MonkeyPatch) -> None:
    def outcome(data: bytes) -> list[bytes] | str:
        try:
            return list(csv_objects(data, 10))
        except ValueError as error:
            return str(error)

    chance = random.Random(5)
    cells = ["", "1", " a", '"x,y"', '"x,\r\n,""y"', '","', "TRUE", '"a"b']
    for _ in range(300):
        rows = [",".join(chance.choices(cells, [9] * 7 + [1], k=chance.choice([3] * 9 + [0, 4]))) for _ in range(4)]
        data = chance.choice(["\n", "\r\n", "\r"]).join(["a,b,c", *rows]).encode()
        whole = outcome(data)
        with monkeypatch.context() as patched:
            patched.setattr(csv_rows, "_CHUNK_CHARACTERS", chance.randrange(1, 8))
            assert outcome(data) == whole, data


@pytest.mark.slow
def test_a_wide_header_takes_linear_time_and_has_a_limit() -> None:
    header = b",".join(b"c%d" % number for number in range(100_000))
    with pytest.raises(ValueError, match="two columns are named 'c99999'"):
        csv_objects(header.removeprefix(b"c0,") + b",c99999", 10)
    with pytest.raises(ValueError, match="line 1: the row has more than 100000 columns"):
        csv_objects(header + b",x", 10)


@pytest.mark.slow
def test_a_partly_read_file_is_freed_without_the_garbage_collector(memory_peak) -> None:
    data = b"a\n" + b"1\n" * 500_000
    gc.disable()
    try:
        with memory_peak(3 * len(data)):
            for _ in range(5):
                assert len(list(csv_objects(data, 1))) == 1
    finally:
        gc.enable()
