"""The lenient JSON readers raise only their documented errors, and agree with the standard library."""

from __future__ import annotations

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.formats.json_depth import MAX_JSON_DEPTH, nests_too_deeply
from ayder.formats.json_documents import InvalidJson, array_elements, joined_objects
from ayder.formats.lenient_json import readable
from ayder.schemas.decoding import Decode, JsonCodec
from ayder.schemas.errors import Undecodable
from tests.fuzz.damage import JSON_VALUES, damaged, joined
from tests.support.drawn import drawn

PIECES = joined(
    *(bytes([byte]) for byte in b'[]{}",:\\\n 1\0\xff'),
    *(b'{"a":', b'{\n"a":', b'[{"a":1}', b"NaN", b"-Infinity", rb"\ud83d", rb"\ude00", b"1e999999999999999999999", b"\xff\xfe"),
)
DOCUMENTS = JSON_VALUES.map(lambda value: json.dumps([{"a": value}, {}], indent=1).encode())
INDENTS = st.sampled_from([None, 0, 2])


@pytest.mark.slow
@drawn(120)
@given(PIECES | damaged(DOCUMENTS))
def test_only_the_documented_errors_are_raised(data):
    with contextlib.suppress(ValueError):
        readable(data)
    with contextlib.suppress(Undecodable):
        JsonCodec(Decode()).decode(data)
    with contextlib.suppress(InvalidJson):
        if data.startswith(b"{") and (objects := joined_objects(data, 10)) is not None:
            assert all(isinstance(json.loads(one.decode("latin-1")), dict) for one in objects)
    with contextlib.suppress(InvalidJson):
        if data.startswith(b"[") and (elements := array_elements(data, 10)):
            assert [json.loads(one.decode("latin-1")) for one in elements] == json.loads(data.decode("latin-1"))


@pytest.mark.slow
@drawn(40)
@given(st.lists(JSON_VALUES, max_size=3), INDENTS, st.sampled_from(["", "\n", "\r\n"]))
def test_documents_are_split_into_the_values_that_were_written(values, indent, between):
    assert [json.loads(one) for one in array_elements(json.dumps(values, indent=indent).encode(), 10)] == values
    objects = [{"a": value} for value in [*values, None, None]]
    found = joined_objects(between.join(json.dumps(one, indent=indent) for one in objects).encode(), 10)
    if between and indent is None:
        assert found is None, "lines are stored as they are"
    else:
        assert [json.loads(one) for one in found] == objects


@pytest.mark.slow
@drawn(40)
@given(
    JSON_VALUES,
    st.sampled_from(["NaN", "Infinity", "-Infinity"]),
    st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32"]),
    st.booleans(),
)
def test_only_numbers_that_are_not_finite_are_replaced(value, constant, encoding, ensure_ascii):
    data = json.dumps([value, constant, float(constant)], ensure_ascii=ensure_ascii).encode(encoding)
    assert json.loads(readable(data).decode()) == [value, constant, None]
    assert json.loads(readable(data, quoted=True).decode()) == [value, constant, constant]


def depth_of(value):
    inner = value.values() if isinstance(value, dict) else value
    return 1 + max(map(depth_of, inner), default=0) if isinstance(value, dict | list) else 0


@drawn(30)
@given(JSON_VALUES, st.integers(-1, 1))
def test_brackets_in_strings_are_not_levels(value, beyond):
    levels = MAX_JSON_DEPTH + beyond - depth_of(value)
    assert nests_too_deeply(b"[" * levels + json.dumps(value).encode() + b"]" * levels) == (beyond > 0)
