"""CSV columns whose fields have a type."""

import csv
import io
import json
import random
from decimal import Decimal
from typing import get_args

import pytest

from ayder.formats import csv_rows
from ayder.formats.csv_fields import MAY_BE_EMPTY_TEXT, FieldKind
from ayder.formats.csv_rows import csv_objects


def read(kind, cells, decimals=None, **options):
    text = "".join(f"{cell};x\n" for cell in ["a", *cells])
    rows = csv_objects(text.encode(), 100, decimals, kinds={"a": kind}, **options)
    return [json.loads(row, parse_float=Decimal)["a"] for row in rows]


def spelt(chance, number, number_format):
    """Write a number in one of the ways that people do."""
    digits = format(abs(number), chance.choice([",f", "f"])).replace(",", chance.choice([",", ",", "'"]))
    sign = chance.choice("-\u2212") if number < 0 else chance.choice(["", "+"])
    cell = sign + chance.choice(["", "", "0", "00"]) + digits
    return cell if number_format == "point" else cell.translate(str.maketrans(",.", ".,"))


@pytest.mark.parametrize("number_format", ["point", "comma"])
@pytest.mark.parametrize("seed", range(5))
def test_a_number_is_read_as_it_was_meant_and_only_a_detected_format_can_fail(seed, number_format, monkeypatch):
    monkeypatch.setattr(csv_rows, "_BLOCK_ROWS", 2)
    chance = random.Random(seed)
    for _ in range(100):
        limits = [10 ** chance.randint(1, 12) for _ in range(chance.randint(1, 4))]
        numbers = [Decimal(chance.randint(-limit, limit)).scaleb(-chance.choice([0, 0, 2, 3])) for limit in limits]
        cells = [spelt(chance, number, number_format) for number in numbers]
        assert read("number", cells, number_format) == numbers, cells
        try:
            assert read("number", cells) == numbers, cells
        except ValueError as error:
            assert "decimal=" in str(error)


@pytest.mark.parametrize("cell", ["offen", "12.50", "1.2.3", "+-5", "5 €"])
def test_a_number_field_rejects_any_other_cell(cell):
    with pytest.raises(ValueError, match=r"line 3: column 'a': .* is not a number"):
        read("number", ["1.250", cell], "comma")


def test_exponents_and_numbers_that_json_writes_as_text():
    assert read("number", ["7e2", "NaN", "-Infinity", ""]) == [700, "NaN", "-Infinity", None]


@pytest.mark.parametrize(("kind", "cell", "value"), [("number", "07", 7), ("date", "2026-03-01", "2026-03-01")])
def test_markers_become_null(kind, cell, value):
    assert read(kind, [cell, "#N/A", "."]) == [value, None, None]


def test_quoted_spaces_are_part_of_a_text_but_not_of_a_number():
    assert read("text", ['" a "', '" "', " a "]) == [" a ", " ", "a"]
    assert read("number", ['" 1,5 "', '" "']) == [Decimal("1.5"), None]
    assert list(csv_objects(b'a,b\n" 1,234.50 "," x"\n" "," "\n', 9)) == [b'{"a":1234.50,"b":" x"}', b'{"a":null,"b":" "}']


def test_nan_is_missing_in_an_integer_field_or_on_request():
    assert read("integer", ["NaN"]) == read("number", ["NaN"], missing="null") == [None]


def test_only_a_fraction_of_zeros_that_cannot_be_thousands_is_dropped():
    rows = csv_objects(b"a\n5.0\n5.00\n5.000\n5.50\n", 9, kinds={"a": "integer"})
    assert list(rows) == [b'{"a":5}', b'{"a":5}', b'{"a":5.000}', b'{"a":5.50}']


@pytest.mark.parametrize("marker", ["NULL", "NA", "None", "--"])
def test_a_marker_that_could_be_base64_needs_the_request_to_choose(marker):
    with pytest.raises(ValueError, match=r"line 3: column 'a': .* missing=null"):
        read("bytes", ["AP8=", marker])
    assert read("bytes", ["AP8=", marker], missing="null") == ["AP8=", None]
    assert read("bytes", ["AP8=", marker], missing="text") == ["AP8=", marker]


def test_any_other_marker_in_a_bytes_field_is_null():
    assert read("bytes", ["-", "\\N", "", "1234"]) == [None, None, None, "1234"]


def test_empty_quotes_are_a_text_only_in_a_field_that_can_hold_one():
    for kind in ("optional text", "text or other", "bytes"):
        assert read(kind, ['""', "", '  ""']) == ["", None, ""]
        assert read(kind, ['""', ""], missing="null") == [None, None]
    assert read("text", ['""', "a"]) == [None, "a"]
    assert read("number", ['""', "1"]) == [None, 1]
    assert read(None, ['""', "a"]) == [None, "a"]


@pytest.mark.parametrize("kind", [None, *get_args(FieldKind)])
@pytest.mark.parametrize("missing", [None, "null", "text"])
def test_empty_quotes_beside_an_optional_text_have_a_value_in_every_kind_of_field(kind, missing):
    is_text = kind == "required text" or (kind in MAY_BE_EMPTY_TEXT and missing != "null")
    rows = csv_objects(b'a,b\n"",x\n', 9, kinds={"a": kind, "b": "optional text"}, missing=missing)
    assert list(map(json.loads, rows)) == [{"a": "" if is_text else None, "b": "x"}]


@pytest.mark.parametrize("kind", ["optional text", "required text"])
def test_a_row_with_only_an_empty_text_is_kept(kind):
    assert list(csv_objects(b'a\n""\n\nx\n', 9, kinds={"a": kind})) == [b'{"a":""}', b'{"a":"x"}']
    assert list(csv_objects(b'a,b\n"",\n,\n', 9, kinds={"a": kind})) == [b'{"a":"","b":null}']


@pytest.mark.parametrize("kind", [None, *get_args(FieldKind)])
def test_empty_quotes_make_a_row_only_in_a_field_that_can_hold_an_empty_text(kind):
    rows = csv_objects(b'a,b\n"",\n', 9, kinds={"a": kind, "b": "optional text"})
    assert list(rows) == ([b'{"a":"","b":null}'] if kind in {"required text", *MAY_BE_EMPTY_TEXT} else [])


@pytest.mark.parametrize("kind", ["optional text", "required text"])
def test_a_row_of_empty_quotes_under_quoted_names_needs_the_request_to_choose(kind):
    def read_rows(missing):
        return list(csv_objects(b'"",""\n"a","b"\n"",""\n', 9, kinds={"a": kind, "b": "number"}, missing=missing))

    with pytest.raises(ValueError, match=r"line 3: column 'a': .* missing=null"):
        read_rows(None)
    assert read_rows("null") == []
    assert read_rows("text") == [b'{"a":"","b":null}']


@pytest.mark.parametrize("kind", ["number", "integer", "boolean", "date", "millis"])
def test_a_file_of_r_keeps_its_empty_texts_beside_its_missing_values(kind):
    rows = csv_objects(b'"a","b"\n"",NA\n', 9, kinds={"a": "optional text", "b": kind}, missing="text")
    assert list(rows) == [b'{"a":"","b":null}']


def written(rows, delimiter, quotes):
    """Write rows as PostgreSQL does, with quotes around all but null, or with quotes around everything."""

    def cell(text):
        if text is None and quotes != "all":
            return ""
        output = io.StringIO()
        csv.writer(output, delimiter=delimiter, quoting=csv.QUOTE_ALL).writerow([text or ""])
        return text if quotes == "needed" and text.isalnum() else output.getvalue().removesuffix("\r\n")

    return "\r\n".join(delimiter.join(map(cell, row)) for row in rows)


@pytest.mark.parametrize("quotes", ["needed", "not null", "all"])
@pytest.mark.parametrize("delimiter", ",;\t")
def test_null_and_an_empty_text_stay_apart_if_the_file_keeps_them_apart(quotes, delimiter, monkeypatch):
    monkeypatch.setattr(csv_rows, "_CHUNK_CHARACTERS", 7)
    chance = random.Random(1)
    pieces = ['"', '"', delimiter, delimiter, " ", "\n", "a"]
    texts = [None, "", *("".join(chance.choices(pieces, k=chance.randint(1, 6))) for _ in range(200))]
    rows = [[None, "x", None], *([text, "x", chance.choice(texts[:4])] for text in texts)]
    text = f"sep={delimiter}\n" + written([["a", "b", "c"], *rows], delimiter, quotes)

    def read_rows(missing):
        objects = csv_objects(text.encode(), 999, kinds=dict.fromkeys("abc", "optional text"), missing=missing)
        return [list(json.loads(row).values()) for row in objects]

    assert read_rows("null") == [[cell or None for cell in row] for row in rows]
    assert read_rows("text") == ([[cell or "" for cell in row] for row in rows] if quotes == "all" else rows)
    if quotes == "needed":
        assert read_rows(None) == rows
    else:
        with pytest.raises(ValueError, match=r"line \d+: column '[ac]': .* missing=null"):
            read_rows(None)
