"""Continuous operators without a log: their rows match a batch query regardless of step boundaries and restarts."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous import join
from ayder.streams.continuous.join import ContinuousJoin
from ayder.streams.continuous.plan import build_query
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, read_stream
from ayder.streams.continuous.state_codec import pack, unpack
from ayder.streams.continuous.watermark import PartitionRead, input_watermark
from ayder.streams.machine import Batch
from ayder.streams.queries.query_machine import WINDOWS_AT_ONCE
from ayder.streams.spec import read_query
from tests.streams import runs
from tests.streams.operator_world import CODEC, WINDOWS, Event, World, batch_of, canonical
from tests.support.drawn import drawn


def live(world: World, events: Sequence[Event], cuts: Sequence[tuple[int, bool]]) -> None:
    """Feed all events in steps of these sizes, repeating the records of lost steps."""
    for size, lost in cuts:
        world.step(events[world.at : world.at + size], lost=lost)
    while world.at < len(events):
        world.step(events[world.at : world.at + 7], lost=False)


records = st.fixed_dictionaries(
    {
        "k": st.sampled_from(["a", "b", 1, True, None]),
        "n": st.one_of(st.integers(-5, 5), st.sampled_from([1.5, 10**30, "7", "text", None, True])),
        "at": st.integers(0, 60),
    }
)
cuts = st.lists(st.tuples(st.integers(0, 6), st.booleans()), max_size=12)
OPS = ("count", "sum", "avg", "min", "max", "first", "last", "list", "distinct", "p50", "p99")


@pytest.mark.slow
@pytest.mark.parametrize("window", WINDOWS, ids=lambda window: window["type"])
@drawn(60)
@given(values=st.lists(records, max_size=40), steps=cuts, lateness=st.integers(0, 20))
def test_windows_match_a_batch_query_and_are_emitted_once(window: Any, values: list[Any], steps: Any, lateness: int) -> None:
    body = {
        "source": {"topic": "t", "partition": 0},
        "window": {**window, "time_field": "at", "allowed_lateness_ms": lateness},
        "aggregate": {"group_by": ["k"], "measures": [{"op": op, "field": "n"} for op in OPS]},
    }
    spec = read_stream({**body, "into": {"topic": "o", "kv": "t"}})
    assert isinstance(spec, StreamQuery)
    world = World(lambda: build_query(spec, CODEC))
    live(world, [(0, value) for value in values], steps)
    closed, batch = list(world.rows), batch_of(read_query(body), values)
    still_open = [row for row in batch if canonical([row]) & (canonical(closed)) == Counter()]
    watermark = world.machine.watermark_ms
    assert canonical(closed) + canonical(still_open) == canonical(batch)
    assert all(watermark is None or row["window"]["end_ms"] > watermark for row in still_open)
    assert canonical([json.loads(row) for row in world.table.values()]) == canonical(batch)
    # The end of a closed session is kept for one more gap.
    recent = [row for row in closed if "gap_ms" in window and row["window"]["end_ms"] + window["gap_ms"] >= watermark]
    assert len(still_open) <= len(world.state) <= len(still_open) + len(recent)


@pytest.mark.slow
@drawn(60)
@given(values=st.lists(records, max_size=40), steps=cuts)
def test_unwindowed_groups_reflect_the_last_record(values: list[Any], steps: Any) -> None:
    body = {"source": {"topic": "t", "partition": 0}, "aggregate": {"group_by": ["k"], "measures": [{"op": "sum", "field": "n"}]}}
    spec = read_stream({**body, "into": {"topic": "o", "kv": "t"}})
    assert isinstance(spec, StreamQuery)
    world = World(lambda: build_query(spec, CODEC))
    live(world, [(0, value) for value in values], steps)
    assert canonical([json.loads(row) for row in world.table.values()]) == canonical(batch_of(read_query(body), values))
    newest = {row["key"]: row for row in world.rows}
    assert canonical(list(newest.values())) == canonical(batch_of(read_query(body), values))


END = [(side, {"k": f"end{side}", "at": at}) for at in (10_000, 20_000) for side in (0, 1)]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["inner", "left", "right", "full"])
@drawn(60)
@given(
    events=st.lists(st.tuples(st.integers(0, 1), records), max_size=40),
    steps=cuts,
    lateness=st.integers(0, 20),
    once=st.booleans(),
)
def test_join_rows_match_a_batch_join_and_are_emitted_once(
    kind: str, events: list[Event], steps: Any, lateness: int, once: bool
) -> None:
    body = {
        "left": {"topic": "l", "partition": 0},
        "right": {"topic": "r", "partition": 0},
        "on": {"left_key": "k", "right_key": "k"},
        "join": {"type": kind},
        "window": {"size_ms": 8, "allowed_lateness_ms": lateness, "left_time_field": "at", "right_time_field": "at"},
        "emit": {"left_fields": ["n"], "right_fields": ["n"], "max_rows": 100_000},
        "dedupe_once": once,
    }
    spec = read_stream({**body, "into": {"topic": "o"}})
    assert isinstance(spec, StreamJoin)
    world = World(lambda: ContinuousJoin(spec, CODEC, CODEC))
    everything = [*events, *END]
    live(world, everything, steps)
    found = [row for row in world.rows if not row["key"].startswith("end")]
    assert canonical(found) == canonical(joined(body, everything))
    assert len(world.state) <= 4


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["inner", "full"])
@drawn(60)
@given(
    events=st.lists(st.tuples(st.integers(0, 1), records), max_size=30),
    lost=st.lists(st.booleans(), max_size=30),
    once=st.booleans(),
)
def test_a_record_with_many_partners_is_paired_over_several_steps(
    kind: str, events: list[Event], lost: list[bool], once: bool
) -> None:
    """Pairing it in a single step would block the event loop and exceed the step size."""
    body = {
        "left": {"topic": "l", "partition": 0},
        "right": {"topic": "r", "partition": 0},
        "on": {"left_key": "k", "right_key": "k"},
        "join": {"type": kind},
        "window": {"size_ms": 40, "allowed_lateness_ms": 0, "left_time_field": "at", "right_time_field": "at"},
        "emit": {"left_fields": ["n"], "right_fields": ["n"], "max_rows": 100_000},
        "dedupe_once": once,
    }
    spec = read_stream({**body, "into": {"topic": "o"}})
    assert isinstance(spec, StreamJoin)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(join, "MAX_STEP_CHANGES", 3)
        world = World(lambda: ContinuousJoin(spec, CODEC, CODEC))
        everything = [*events, *END]
        at, dies = 0, iter(lost)
        while at < len(everything) or world.machine.has_effects:
            taken = at
            while taken < len(everything):
                side, value = everything[taken]
                if not world.machine.feed(Batch(side, 0, taken, [json.dumps(value).encode()], [0])):
                    break
                taken += 1
            effects = world.machine.take()
            assert len(effects.rows) <= 4, "a step ends behind what goes over it"
            if next(dies, False):
                world.restart()
            else:
                at, world.step_metadata = taken, pack(world.machine.step_metadata())
                world.do(effects)
            world.machine.advance_clock(0, [])
    found = [row for row in world.rows if not row["key"].startswith("end")]
    assert canonical(found) == canonical(joined(body, everything))


def joined(body: dict[str, Any], events: Sequence[Event]) -> list[Any]:
    """Return the rows of a one-off join of the events that are not late."""
    window, newest, logs = body["window"], [-math.inf, -math.inf], ([], [])
    for offset, (side, value) in enumerate(events):
        if value["k"] is None:  # it is never late, because it waits for no partner
            is_kept = body["join"]["type"] in (("left", "right")[side], "full")
        else:
            is_kept = value["at"] >= min(newest) - window.get("allowed_lateness_ms", 0) - window["size_ms"]
        if is_kept:
            newest[side] = max(newest[side], value["at"])
        for number, log in enumerate(logs):
            log.append((offset, value if is_kept and number == side else {}))
    _, rows = trio.run(runs.joined, body, {0: runs.Log(logs[0])}, {0: runs.Log(logs[1])})
    return [row for row in rows if not row["key"].startswith("end")]


values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.text()
    | st.decimals(allow_nan=False)
    | st.binary()
    | st.floats(allow_nan=False),
    lambda inner: st.lists(inner, max_size=4).map(tuple),
)


@pytest.mark.slow
@drawn(100)
@given(values)
def test_state_codec_round_trips(value: Any) -> None:
    back = unpack(pack(value))
    assert repr(back) == repr(value)


def test_distinct_composite_keys_have_distinct_table_rows() -> None:
    """A bar in the value of one field must not make its key equal to that of other values."""
    pairs = [("x|b=y", "z"), ("x", "y|b=z"), ("x|", "y"), ("x", "|y"), ("x\\", "y"), ("x", "\\y")]
    values = [json.dumps({"a": a, "b": b}).encode() for a, b in pairs]
    source, into = {"topic": "t", "partition": 0}, {"kv": "n", "topic": "o"}
    on = {"left_keys": ["a", "b"], "right_keys": ["a", "b"]}
    for body in (
        {"source": source, "into": into, "aggregate": {"group_by": ["a", "b"]}},
        {"source": source, "into": into | {"partition_by": ["a", "b"]}},
        {"left": source, "right": source | {"topic": "u"}, "on": on, "into": into},
    ):
        spec: Any = read_stream(body)
        machine: Any = ContinuousJoin(spec, CODEC, CODEC) if "left" in body else build_query(spec, CODEC)
        for side in range(2 if "left" in body else 1):
            assert machine.feed(Batch(side, 0, 0, values, [0] * len(values), keys=[b""] * len(values))) == len(values)
        effects = machine.take()
        assert len(effects.table) == len({row.key for row in effects.rows}) == len(pairs)


def test_equal_numbers_share_one_table_row() -> None:
    """Where a column has gaps, pandas writes the customer 7 as 7.0."""
    source, into = {"topic": "t", "partition": 0}, {"kv": "n", "topic": "o"}
    on = {"left_key": "a", "right_key": "a"}
    window = {"type": "tumbling", "size_ms": 10, "time_field": "at"}
    for body, key in (
        ({"source": source, "into": into | {"partition_by": "a"}}, b"7"),
        ({"source": source, "into": into, "aggregate": {"group_by": ["a"]}, "window": window}, b"a=7@0"),
        ({"left": source, "right": source | {"topic": "u"}, "on": on, "into": into}, b"7"),
    ):
        spec: Any = read_stream(body)
        for values in ([b'{"a":7,"at":1}', b'{"a":7.0,"at":2}'], [b'{"a":7.0,"at":2}', b'{"a":7,"at":1}']):
            machine: Any = ContinuousJoin(spec, CODEC, CODEC) if "left" in body else build_query(spec, CODEC)
            for side in range(2 if "left" in body else 1):
                machine.feed(Batch(side, 0, 0, values, [0, 0], keys=[b"", b""]))
            effects = machine.take()
            assert list(effects.table) == [key] and {row.key for row in effects.rows} <= {key}


def reads(*, active: Sequence[int] = (), unread: Sequence[int] = ()) -> list[PartitionRead]:
    return [PartitionRead(source, 0, source in active, source not in unread) for source in (0, 1)]


def test_a_source_with_unread_records_is_not_idle() -> None:
    clock = input_watermark(2, lateness_ms=0, idle_ms=100)
    clock.observe(0, 0, 50)
    clock.advance_clock(1000, reads(active=[0, 1]), None)
    clock.advance_clock(9000, reads(unread=[1]), None)
    assert clock.value is None


@pytest.mark.parametrize(
    ("body", "path"),
    [
        ({"source": {"topic": "t", "partition": 0}}, "into"),
        ({"source": {"topic": "t", "partition": 0}, "into": {"topic": "t"}}, "into.topic"),
        ({"source": {"topic": "t", "partition": 0}, "into": {"topic": "-t"}}, "into.topic"),
        ({"source": {"topic": "t", "partition": 0}, "into": {"kv": "_streams", "partition_by": "k"}}, "into.kv"),
        ({"left": {"topic": "t", "partition": 0}, "into": {"topic": "o"}}, "right"),
        ({"source": {"topic": "t"}, "window": {"type": "session"}, "into": {"topic": "o"}}, "window.gap_ms"),
        ([], ""),
    ],
)
def test_validation_errors_have_paths(body: Any, path: str) -> None:
    with pytest.raises(SpecRefused) as refused:
        read_stream(body)
    assert path in [mistake.path for mistake in refused.value.mistakes], refused.value.mistakes


@pytest.mark.parametrize("ended", [1, WINDOWS_AT_ONCE, 3 * WINDOWS_AT_ONCE + 1])
def test_windows_that_close_together_are_emitted_over_several_steps(ended: int) -> None:
    body = {
        "source": {"topic": "t", "partition": 0},
        "window": {"type": "session", "gap_ms": 10, "time_field": "at", "allowed_lateness_ms": 0},
        "aggregate": {"group_by": ["k"], "measures": [{"op": "count", "as": "n"}]},
        "into": {"topic": "out"},
    }
    spec = read_stream(body)
    assert isinstance(spec, StreamQuery)
    machine = build_query(spec, CODEC)
    for n in range(ended):
        machine.feed(Batch(0, 0, n, [json.dumps({"k": n, "at": 0}).encode()], [0]))
        assert machine.take().rows == []
    machine.feed(Batch(0, 0, ended, [json.dumps({"k": 0, "at": 1000}).encode()], [0]))
    shown: list[bytes] = []
    while machine.has_effects:
        rows = machine.take().rows
        assert 1 <= len(rows) <= WINDOWS_AT_ONCE, "a step that does nothing, or too much"
        shown += [row.key for row in rows]
    assert shown == [b"k=%d" % n for n in range(ended)], "each once, and none stays behind"
