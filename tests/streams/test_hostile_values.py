"""Operators accept extreme values in every position without raising, and produce valid JSON.

An exception in an operator would fail a request with 500, or a continuous query permanently.
"""

from __future__ import annotations

import io
import itertools
import json
import math
from decimal import Decimal
from typing import Any

import fastavro
import msgspec
import pytest

from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.decoding import Decode, JsonCodec
from ayder.schemas.errors import Undecodable
from ayder.streams.continuous.join import ContinuousJoin
from ayder.streams.continuous.plan import build_query
from ayder.streams.continuous.spec import read_stream
from ayder.streams.continuous.state_codec import pack, unpack
from ayder.streams.machine import Batch
from ayder.streams.queries.query_machine import QueryMachine
from ayder.streams.spec import read_query
from tests.streams.runs import Log, joined

DIGITS = "9" * 4300
VALUES = [
    "0", "-0", "-0.0", "9007199254740993", "9223372036854775807", "-9223372036854775809", "18446744073709551616",
    DIGITS, "-" + DIGITS[1:], "1.5", "1e999999", "9e999999", "1e1000000", "-1e99999999999", "1e999999999999999999",
    "1e-99999999999", "0e99999999999", f"0.{DIGITS}", '"1e999999"', '"99e999999"', '"-9223372036854775809"', '"NaN"',
    '"Infinity"', '""', '"|"', '"\\u0000"', '"2024-02-30T00:00:00Z"', '"9999-12-31T23:59:59.999999-23:59"',
    '"0001-01-01T00:00:00+23:59"', "true", "null", "[]", "{}", "[1,[2]]",
]  # fmt: skip
MEASURES = ["sum", "avg", "min", "max", "first", "last", "distinct", "p50", "p99", "count"]
SOURCE = {"topic": "t", "partition": 0}
AGGREGATE = {"group_by": ["v"], "measures": [{"op": op, "field": "v"} for op in MEASURES]}
TOTAL = {"measures": AGGREGATE["measures"]}
WINDOWS: list[dict[str, Any] | None] = [
    None,
    {"type": "tumbling", "size_ms": 1000, "time_field": "v", "allowed_lateness_ms": 0},
    {"type": "hopping", "size_ms": 1000, "slide_ms": 250, "time_field": "v"},
    {"type": "session", "gap_ms": 1000, "time_field": "v", "allowed_lateness_ms": 5},
]


class Given:
    """A codec that returns a value which JSON cannot express."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def decode(self, _value: bytes, /) -> object:
        return {"v": self._value}


def codecs() -> list[Any]:
    return [pytest.param(JsonCodec(Decode()), text, id=text[:24]) for text in VALUES] + [
        pytest.param(Given(value), "0", id=repr(value)) for value in (math.nan, math.inf, -math.inf, -0.0, 5e-324, 1.7e308)
    ]


def batch(source: int, text: str) -> Batch:
    return Batch(source, 0, 0, [b'{"v":%b}' % text.encode()] * 3, [1_000 * at for at in range(3)])


def checked(pieces: list[bytes]) -> list[Any]:
    found = json.loads(b"[" + b"".join(pieces) + b"]", parse_float=Decimal, parse_int=Decimal)
    assert isinstance(found, list)
    return found


@pytest.mark.sampled
@pytest.mark.parametrize(("codec", "text"), codecs())
@pytest.mark.parametrize("window", WINDOWS, ids=lambda one: "none" if one is None else one["type"])
def test_a_query_accepts_any_value_anywhere(codec: Any, text: str, window: Any) -> None:
    for aggregate in (AGGREGATE, TOTAL):
        spec = {"source": SOURCE, "aggregate": aggregate, "transform": {"emit_rows": 100, "left_fields": ["v"]}}
        run = QueryMachine(read_query({**spec, "window": window}), codec)
        assert run.feed(batch(0, text)) == 3
        for _ in run.render_groups():
            pass
        assert len(checked(run.rows.all())) == 3
        assert run.decoder.undecodable + run.late + run.without_time + run.groups > 0


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "text"), codecs())
def test_a_filter_accepts_any_value_on_either_side(codec: Any, text: str) -> None:
    constants = [msgspec.json.Decoder(float_hook=Decimal).decode(each) for each in VALUES if each[0] not in "[{"]
    for constant, op in itertools.product(constants, ("eq", "ne", "lt", "ge", "in", "contains")):
        condition = {"field": "v", "op": op, "value": [constant] if op == "in" else constant}
        run = QueryMachine(read_query({"source": SOURCE, "filter": [condition]}), codec)
        assert run.feed(batch(0, text)) == 3


@pytest.mark.sampled
@pytest.mark.parametrize(("codec", "text"), codecs())
@pytest.mark.parametrize("keys", [["v"], ["v", "v"]])
async def test_a_join_accepts_any_value_as_key_and_time(codec: Any, text: str, keys: list[str]) -> None:
    on = {"left_keys": keys, "right_keys": keys}
    emit = {"left_fields": ["v"], "max_rows": 1000}
    for window in ({}, {"left_time_field": "v", "right_time_field": "v"}):
        body = {"left": SOURCE, "right": SOURCE, "on": on, "emit": emit, "window": window, "join": {"type": "full"}}
        log = {0: Log([(0, value) for value in batch(0, text).values])}
        scan, _ = await joined(body, log, log, codec=codec)
        assert [side.consumed for side in scan.machine.sides] == [3, 3]
        checked(scan.machine.rows.all())


@pytest.mark.sampled
@pytest.mark.parametrize(("codec", "text"), codecs())
@pytest.mark.parametrize("window", WINDOWS, ids=lambda one: "none" if one is None else one["type"])
def test_a_continuous_query_accepts_and_restores_any_value(codec: Any, text: str, window: Any) -> None:
    for aggregate in (AGGREGATE, TOTAL):
        body = {"source": SOURCE, "aggregate": aggregate, "window": window, "into": {"topic": "o", "kv": "n"}, "idle_ms": 0}
        spec: Any = read_stream(body)
        machine = build_query(spec, codec)
        assert machine.feed(batch(0, text)) == 3
        effects = machine.take()
        checked([b",".join(row.value for row in effects.rows)])
        following = build_query(spec, codec)
        for number, remembered in effects.state.items():
            if remembered is not None:
                following.load(number, remembered)
        following.resume(unpack(pack(machine.step_metadata())))
        assert following.feed(batch(0, text)) == machine.feed(batch(0, text)) == 3
        assert following.take() == machine.take()


@pytest.mark.sampled
@pytest.mark.parametrize(("codec", "text"), codecs())
def test_a_continuous_join_accepts_and_restores_any_value(codec: Any, text: str) -> None:
    on, into = {"left_key": "v", "right_key": "v"}, {"topic": "o", "kv": "n"}
    for window in ({}, {"left_time_field": "v", "right_time_field": "v"}):
        spec: Any = read_stream(
            {"left": SOURCE, "right": SOURCE, "on": on, "window": window, "join": {"type": "full"}, "into": into}
        )
        machine = ContinuousJoin(spec, codec, codec)
        assert machine.feed(batch(0, text)) == machine.feed(batch(1, text)) == 3
        effects = machine.take()
        checked([b",".join(row.value for row in effects.rows)])
        following = ContinuousJoin(spec, codec, codec)
        for number, remembered in effects.state.items():
            if remembered is not None:
                following.load(number, remembered)
        following.resume(unpack(pack(machine.step_metadata())))
        assert following.feed(batch(0, text)) == machine.feed(batch(0, text)) == 3
        assert following.take() == machine.take()


# -- many values in one record --------------------------------------------------------------------------------------
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("value", "fits"),
    [
        ([1] * 49_998, True),
        ([1000] * 49_999, True),
        ([1000] * 50_001, False),
        ([1.5] * 25_001, False),
        ([{}] * 25_001, False),
        ([[]] * 12_000, True),
        (["a,b.c[{"] * 20_000, True),
        ("a,b.c[{" * 100_000, True),
        (json.dumps({'"\\,': ["x", 1.5] * 20_000}), True),
        (["x" * 5] * 80_001, False),
    ],
    ids=range(10),
)
def test_json_with_too_many_values_is_undecodable(value: Any, fits: bool) -> None:
    """Characters inside strings are not counted."""
    text = json.dumps({"v": value}, separators=(",", ":")).encode().ljust(70_000)
    assert len(text) < 1 << 20
    if fits:
        assert JsonCodec(Decode()).decode(text) == {"v": value}
    else:
        with pytest.raises(Undecodable, match="too many values"):
            JsonCodec(Decode()).decode(text)


@pytest.mark.slow
def test_many_contains_conditions_do_not_search_a_long_string() -> None:
    """Hundreds of them would take most of a second for one record of a mebibyte."""
    conditions = [{"field": "v", "op": "contains", "value": "a" * at + "b"} for at in range(1, 200)]
    long, short = b'{"v":"%b"}' % (b"a" * 1_000_000), b'{"v":"%bb"}' % (b"a" * 10_000)
    for wanted, undecodable in ((conditions, 1), (conditions[:4], 0)):
        run = QueryMachine(read_query({"source": SOURCE, "filter": {"any": wanted}, "explain": True}), JsonCodec(Decode()))
        assert run.feed(Batch(0, 0, 0, [long, short, short], [0, 0, 0])) == 3
        assert (run.matched, run.decoder.undecodable) == (2, undecodable)
        spec: Any = read_stream({"source": SOURCE, "filter": {"any": wanted}, "into": {"topic": "o"}})
        machine = build_query(spec, JsonCodec(Decode()))
        assert machine.feed(Batch(0, 0, 0, [long, short, short], [0, 0, 0], keys=[b""] * 3)) == 3
        assert (len(machine.take().rows), machine.counters.undecodable) == (2, undecodable)


@pytest.mark.slow
def test_the_avro_payload_limit_counts_values_not_bytes() -> None:
    """An integer counts once, whether it has one byte or nine; a record counts more."""
    of_items = '{"type":"array","items":%s}'
    record = '{"type":"record","name":"R","fields":[{"name":"a","type":"long"},{"name":"b","type":"string"}]}'
    longs = AvroCodec(of_items % '"long"')
    assert len(longs.decode(avro_count(49_990) + b"\xfe\xff\xff\xff\xff\xff\xff\xff\x7f" * 49_990 + b"\x00")) == 49_990
    with pytest.raises(Undecodable, match="too many values"):
        longs.decode(avro_count(400_001) + b"\x02" * 400_001 + b"\x00")
    records = AvroCodec(of_items % record)
    assert len(records.decode(avro_count(6_000) + b"\x02\xc8\x01%b" % (b"x" * 100) * 6_000 + b"\x00")) == 6_000
    with pytest.raises(Undecodable, match="too many values"):
        records.decode(avro_count(20_000) + b"\x02\x02x" * 20_000 + b"\x00")


def avro_count(number: int) -> bytes:
    written = io.BytesIO()
    fastavro.schemaless_writer(written, "long", number)
    return written.getvalue()
