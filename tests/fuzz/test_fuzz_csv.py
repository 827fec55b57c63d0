"""The CSV reader raises only ``ValueError``, and reads what the standard library writes."""

from __future__ import annotations

import csv
import io
import json
from decimal import Decimal
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.formats import csv_rows
from ayder.formats.csv_rows import csv_objects
from tests.fuzz.damage import joined
from tests.support.drawn import drawn

PIECES = joined(
    *(one.encode() for one in ',;\t|"\n\r \0.-a1\u00a0\u2028\x1c\u0663'),
    *(b"sep=", b"\r\n", b"a,b\n", b"1,250", b"1.250", b"007", b"1e+5", b"TRUE", b"\xef\xbb\xbf", b"\xff\xfe", b"\xff"),
)
TEXTS = st.text('ab,;\t|"\r\né😀 ', max_size=5).map(lambda inner: f"x{inner}x")
"""Cells that are neither numbers nor trimmed."""
CELLS = st.text('a,;\t|"\r\n\u00a0  ', max_size=6)
PADDING = st.text(" \t\u00a0", max_size=2)


@pytest.mark.slow
@drawn(150)
@given(PIECES, st.sampled_from([None, "point", "comma", "json"]))
def test_any_input_becomes_json_objects_or_a_value_error(data, decimals):
    try:
        rows = list(csv_objects(data, 3, decimals))
    except ValueError as error:
        assert str(error)
        return
    objects = [json.loads(row) for row in rows]
    assert len(objects) <= 3
    assert all(list(one) == list(objects[0]) for one in objects)


@pytest.mark.slow
@drawn(50)
@given(
    st.lists(st.tuples(TEXTS, st.integers(), st.decimals(-9999, 9999, places=2)), min_size=1, max_size=4),
    st.sampled_from(",;\t|"),
    st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
    st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]),
)
def test_it_reads_what_the_csv_module_writes(rows, delimiter, quoting, encoding):
    names, file = ("text", "whole", "fraction"), io.StringIO()
    csv.writer(file, delimiter=delimiter, quoting=quoting).writerows([names, *rows])
    found = [json.loads(row, parse_float=Decimal) for row in csv_objects(file.getvalue().encode(encoding), 10)]
    assert found == [dict(zip(names, row, strict=True)) for row in rows]


@pytest.mark.slow
@drawn(300)
@given(
    st.lists(st.lists(st.tuples(PADDING, CELLS, PADDING, st.booleans()), min_size=2, max_size=2), min_size=1, max_size=4),
    st.sampled_from(",;\t|"),
    st.integers(1, 30),
)
def test_blanks_are_text_inside_quotes_and_padding_outside(rows, delimiter, chunk_characters):
    lines, expected = [f"sep={delimiter}", delimiter.join(["id", "a", "b"])], []
    for row in rows:
        cells, values = ["x"], []
        for before, text, after, is_quoted in row:
            if is_quoted:
                cells.append(" " * len(before) + '"' + text.replace('"', '""') + '"')
                values.append(text or None)
            else:
                bare = "".join(character for character in text if character not in f"{delimiter}\r\n").lstrip('" \t\u00a0')
                cells.append((before + bare + after).replace(delimiter, ""))
                values.append(bare.strip(" \t\u00a0") or None)
        lines.append(delimiter.join(cells))
        expected.append(dict(zip(["id", "a", "b"], ["x", *values], strict=True)))
    with mock.patch.object(csv_rows, "_CHUNK_CHARACTERS", chunk_characters):
        assert list(map(json.loads, csv_objects("\n".join(lines).encode(), 10))) == expected


@drawn(40)
@given(
    st.lists(st.decimals(-999_999_999, 999_999_999, places=2), min_size=1, max_size=3),
    st.sampled_from([",.", ".,", "'.", "\u202f,"]),
)
def test_grouped_numbers_keep_their_value(numbers, signs):
    cells = [f"{number:,}".translate(str.maketrans(",.", signs)) for number in numbers]
    data = "\n".join(["a;n", *(f"x;{cell}" for cell in cells)]).encode()
    assert [json.loads(row, parse_float=Decimal)["n"] for row in csv_objects(data, 10)] == numbers
