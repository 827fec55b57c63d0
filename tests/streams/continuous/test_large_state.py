"""The work of one turn of the event loop, including garbage collection, does not grow with an operator's state."""

import gc
from random import Random

import pytest

from ayder.streams.aggregation import grouping
from ayder.streams.continuous.join import ContinuousJoin
from ayder.streams.continuous.join_buffer import BufferedEvent, JoinBuffer
from ayder.streams.continuous.plan import build_query
from ayder.streams.continuous.spec import read_stream
from tests.streams.operator_world import CODEC, batch
from tests.streams.stream_requests import COUNT, JOIN


def feed(operator, values):
    while values:
        values = values[operator.feed(batch(values)) :]
        operator.take()


def tracked_objects():
    for _ in range(2):  # a collection untracks only one level of nested tuples
        gc.collect()
    return len(gc.get_objects())


@pytest.mark.slow
@pytest.mark.parametrize("events_per_key", [1, 2, 100])
def test_the_garbage_collector_does_not_track_a_joins_events(events_per_key):
    join = ContinuousJoin(read_stream(JOIN), CODEC, CODEC)
    before = tracked_objects()
    feed(join, [{"k": f"k{n // events_per_key}", "at": n} for n in range(2000)])
    assert tracked_objects() - before < 200


@pytest.mark.parametrize("keys", [1, 3, 50])
def test_the_join_buffer_matches_a_list(keys):
    random, buffer, model = Random(keys), JoinBuffer(), []
    for number in range(600):
        side, key = random.randrange(2), random.randrange(keys)
        model.append(BufferedEvent(number + random.randrange(50), number, side, key, key, 0, b"", b"", 0))
        buffer.add(model[-1])
        if number % 40 == 0:
            popped = []
            while (event := buffer.pop_older(number - 150)) is not None:
                popped.append(event)
            buffer.forget(popped)
            model = [event for event in model if event.time_ms >= number - 150]
        expected = sorted(event for event in model if (event.side, event.key) == (side, key) and event.time_ms <= number)
        assert list(buffer.between(side, key, 0, number)) == expected
    assert buffer.memory_bytes == sum(event.held_bytes for event in model)


def test_a_closed_session_is_found_behind_many_extended_ones_in_several_steps(monkeypatch):
    monkeypatch.setattr(grouping, "_KEYS_EXAMINED_AT_ONCE", 10)
    window = {"type": "session", "gap_ms": 100, "time_field": "at", "allowed_lateness_ms": 0}
    query = build_query(read_stream(COUNT | {"window": window}), CODEC)
    feed(query, [{"user": n, "at": 0} for n in range(101)])
    feed(query, [{"user": n, "at": 90} for n in range(100)])
    query.feed(batch([{"user": 0, "at": 150}]))
    steps = []
    while query.has_effects:
        steps.append([row.key for row in query.take().rows])
    assert steps == [[]] * 10 + [[b"user=100"]]
