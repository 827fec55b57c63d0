"""JSON that is decoded a batch at a time, without its unused fields, gives the results of decoding it record by record."""

import pytest

from ayder.formats.json_depth import MAX_JSON_DEPTH
from ayder.schemas.decoding import Decode, JsonCodec
from ayder.schemas.errors import ALWAYS_READ_BYTES
from ayder.streams.join.join_side import JoinSide
from ayder.streams.machine import Batch
from ayder.streams.queries.query_machine import QueryMachine
from ayder.streams.spec import read_join, read_query

SUM = {"source": {"topic": "t"}, "aggregate": {"measures": [{"op": "sum", "field": "n", "as": "total"}]}}
JOIN = {"left": {"topic": "a"}, "right": {"topic": "b"}, "on": {"left_key": "n", "right_key": "n"}}
UNUSED = {
    "an object": b'{"n":[1.5,null,"]"]}',
    "a repeated field": b'0,"n":7',
    "NaN": b"NaN",
    "a lone surrogate": rb'"\ud83d"',
    "a bad escape": rb'"\x"',
    "invalid UTF-8": b'"\xff"',
    "a control character": b'"\x01"',
    "a leading zero": b"01",
    "a trailing comma": b"[1,]",
    "the deepest nesting": b"[" * (MAX_JSON_DEPTH - 1) + b"]" * (MAX_JSON_DEPTH - 1),
    "too deep": b"[" * MAX_JSON_DEPTH + b"]" * MAX_JSON_DEPTH,
    "unclosed arrays": b"[" * 1500,
}
UNDECODABLE_NUMBERS = {"too many digits": b"9" * 5000, "too large an exponent": b"1e" + b"9" * 30}
LONG_SIZES = [MAX_JSON_DEPTH + 1, ALWAYS_READ_BYTES, ALWAYS_READ_BYTES + 1]


def batch_with(unused, size):
    values = [b'{"n":1}', (b'{"n":2,"unused":%b}' % unused).ljust(size), b'{"n":4}']
    return Batch(0, 0, 1, values, [1, 2, 3])


def summed(batch, *, at_once):
    run = QueryMachine(read_query(SUM), JsonCodec(Decode()))
    run.feed(Batch(0, 0, 0, [b'{"n":0}'], [0]))  # the first batch is always decoded record by record
    if not at_once:
        run._decode_batch = None
    assert run.feed(batch) == 3
    list(run.render_groups())
    return b"".join(run.aggregates.all()), run.decoder.undecodable


def joined_keys(batch, *, at_once):
    side = JoinSide(read_join(JOIN), 0, JsonCodec(Decode()))
    side.read(Batch(0, 0, 0, [b'{"n":0}'], [0]))
    if not at_once:
        side._decode_batch = None
    return side.read(batch).keys, side.decoder.undecodable


@pytest.mark.parametrize("name", UNUSED)
def test_a_sum_is_the_same(name):
    for size in (0, *LONG_SIZES):
        batch = batch_with(UNUSED[name], size)
        assert summed(batch, at_once=True) == summed(batch, at_once=False)


@pytest.mark.parametrize("name", UNUSED | UNDECODABLE_NUMBERS)
def test_a_join_of_long_values_is_the_same(name):
    for size in LONG_SIZES:
        batch = batch_with((UNUSED | UNDECODABLE_NUMBERS)[name], size)
        assert joined_keys(batch, at_once=True) == joined_keys(batch, at_once=False)


@pytest.mark.parametrize("name", UNDECODABLE_NUMBERS)
def test_a_sum_does_not_decode_the_unused_numbers_of_a_long_value(name):
    batch = batch_with(UNDECODABLE_NUMBERS[name], ALWAYS_READ_BYTES)
    assert summed(batch, at_once=True) == summed(batch_with(b"0", 0), at_once=False)
