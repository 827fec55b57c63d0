"""A read by key takes few requests, and returns the key's records in the order of storing."""

from datetime import UTC, datetime, timedelta
from random import Random

import pytest

from ayder.client import Conflict, Invalid, Message, NotFound, Record
from ayder.client.reading import Reader
from ayder.client.requests.retry_policy import RetryPolicy

T = 10**12


@pytest.fixture
def topic(ayder, request):
    return ayder.topic(f"keyed-{abs(hash(request.node.name))}")


@pytest.fixture
def calls(monkeypatch):
    """The requests that the client sends."""
    sent = []
    execute = RetryPolicy.execute
    monkeypatch.setattr(RetryPolicy, "execute", lambda self, call: sent.append(call) or execute(self, call))
    return sent


def read_each_partition(policy, topic, _filter, options):
    return Reader(policy, topic, Record, options)


def numbers(records):
    return [record.json() for record in records]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_the_records_equal_those_of_a_read_of_each_partition(topic, monkeypatch, seed):
    draw = Random(seed)
    topic.create(4)
    for first in range(0, 60, 10):
        places = [(draw.choice(["ann", "bob"]), draw.choice([None, None, 0, 3]), T + draw.randrange(9)) for _ in range(10)]
        topic.send_batch([Message(n, key, None, partition, time) for n, (key, partition, time) in enumerate(places, first)])
    for _ in range(30):
        start = draw.choice(["earliest", "latest", "last:1", "last:4", -7, -100, 0, 5, timedelta(hours=1)])
        options = {"key": "ann", "page_size": draw.choice([2, 2000])}
        options |= draw.choice([{}, {}, {"since": T + 2, "until": T + 7}])
        options |= draw.choice([{}, {}, {"partition": [0, 3]}])
        found = numbers(topic.read(start, **options))
        with monkeypatch.context() as patch:
            patch.setattr("ayder.client.topics.KeyReader", read_each_partition)
            assert sorted(found) == sorted(numbers(topic.read(start, **options))), (start, options)
        assert numbers(topic.read(start, limit=3, **options)) == found[:3], (start, options)


@pytest.mark.slow
def test_a_key_that_has_moved_is_read_in_the_order_of_storing(ayder, topic):
    """Each record has an earlier timestamp than the one before."""
    topic.create(1)
    topic.send_batch([Message(number, "ann", timestamp_ms=T - number) for number in range(4)])
    ayder.api("PUT", f"/broker/topics/{topic.name}", {"partitions": 5})
    assert topic.send_batch([Message(number, "ann", timestamp_ms=T - number) for number in range(4, 8)])[0].partition != 0

    starts = {"earliest": range(8), "last:2": [2, 3, 6, 7], -100: range(8), 0: range(8), 1: [1, 2, 3, 5, 6, 7]}
    for start, expected in starts.items():
        for options in ({}, {"page_size": 1}, {"page_size": 3, "follow": True, "limit": len(expected)}, {"idle_timeout": 0.01}):
            assert numbers(topic.read(start, key="ann", **options)) == list(expected), (start, options)
    assert numbers(topic.read(key="ann", partition=range(5))) == list(range(8))
    with pytest.raises(NotFound):
        list(topic.read(key="ann", partition=[0, 5]))


@pytest.mark.parametrize(
    ("start", "options", "count"),
    [
        ("last:1", {}, 1),
        ("earliest", {}, 300),
        ("earliest", {"limit": 5}, 5),
        ("earliest", {"limit": 5, "own_partition": True}, 5),
        ("last:2", {"follow": True, "limit": 2}, 2),
        (0, {"limit": 5}, 5),
    ],
)
def test_a_short_result_takes_at_most_three_requests(topic, calls, start, options, count):
    topic.create(32)
    topic.send_batch([Message(0, f"other-{number}", timestamp_ms=T) for number in range(100)] + [Message(1, "ann")] * 300)
    calls.clear()
    assert numbers(topic.read(start, key="ann", **options)) == [1] * count
    assert 1 <= len(calls) <= 3


@pytest.mark.parametrize("own_partition", [False, True])
def test_a_following_read_continues_after_partitions_were_added(ayder, topic, own_partition):
    topic.create(1)
    topic.send_batch([Message(number, "ann") for number in range(5)])
    records = topic.read(key="ann", follow=True, own_partition=own_partition, page_size=2, limit=7)
    assert next(records).json() == 0
    ayder.api("PUT", f"/broker/topics/{topic.name}", {"partitions": 5})
    assert topic.send(5, key="ann").partition != 0
    assert [next(records).json() for _ in range(5)] == [1, 2, 3, 4, 5]
    topic.send_batch([Message(6, "ann"), Message(7, "ann")])
    assert numbers(records) == [6]


def test_a_following_read_notices_a_recreated_topic(topic):
    topic.send(0, key="ann")
    records = topic.read("last:1", key="ann", follow=True)
    assert next(records).json() == 0
    topic.delete()
    topic.send(1, key="ann")
    with pytest.raises(NotFound, match="recreated"):
        next(records)


def test_a_missing_topic_fails_unless_the_read_waits(topic):
    with pytest.raises(NotFound):
        list(topic.read(key="ann"))
    assert list(topic.read("latest", key="ann", idle_timeout=0.01)) == []


def test_an_offset_that_was_deleted_fails(ayder, topic):
    partition = topic.send_batch([Message(number, "ann") for number in range(3)])[0].partition
    ayder.api("POST", "/broker/delete-before", {"topic": topic.name, "partition": partition, "before_offset": 2})
    for own_partition in (False, True):
        with pytest.raises(Invalid, match="deleted"):
            list(topic.read(0, key="ann", own_partition=own_partition))


@pytest.mark.parametrize("page_size", [2, 2000])
def test_a_history_is_read_between_two_points(ayder, topic, page_size):
    own = topic.send_batch([Message(number, "ann", timestamp_ms=T + number) for number in range(9)])[0].partition
    topic.send(99, key="ann", partition=(own + 1) % 8)
    times = {"since": datetime.fromtimestamp(T // 1000, UTC) + timedelta(milliseconds=2), "until": T + 7, "page_size": page_size}
    for where in ({"own_partition": True}, {"partition": own}):
        where |= {"key": "ann", "page_size": page_size}
        assert numbers(topic.read(**where)) == list(range(9))
        assert numbers(topic.read("last:3", end_offset=5, **where)) == [2, 3, 4]
        assert numbers(topic.read(1, end_offset=4, **where)) == [1, 2, 3]
        assert numbers(topic.read(-6, end_offset=5, **where)) == [3, 4]
        assert numbers(topic.read(end_offset=0, **where)) == []
        with pytest.raises(Conflict):
            list(topic.read(end_offset=10, **where))
    assert numbers(topic.read(**times)) == numbers(ayder.topic(f"{topic.name}*").read(**times)) == [2, 3, 4, 5, 6]
    assert numbers(topic.read(key="ann", since=timedelta(hours=1))) == [99]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"own_partition": True}, ValueError),
        ({"own_partition": True, "key": "ann", "partition": 0}, ValueError),
        ({"end_offset": 1, "key": "ann"}, ValueError),
        ({"end_offset": 1, "partition": [0, 1]}, ValueError),
        ({"end_offset": 1, "partition": 0, "follow": True}, ValueError),
        ({"end_offset": "1", "partition": 0}, TypeError),
        ({"since": datetime(2026, 1, 1)}, ValueError),
        ({"until": 1.8e9}, TypeError),
    ],
)
def test_invalid_arguments_are_rejected(topic, arguments, error):
    with pytest.raises(error):
        list(topic.read(**arguments))
