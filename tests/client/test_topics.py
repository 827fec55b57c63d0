"""Records against a real node: sending, reading, groups, the background producer."""

import threading
import time
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from ayder.client import Client, Invalid, Message, NotFound


@pytest.mark.slow
def test_what_was_sent_is_read(ayder: Client) -> None:
    topic = ayder.topic("sent")
    first = topic.send({"item": "tea", "n": 3}, key="alice")
    assert topic.send("text", key="alice").partition == first.partition
    topic.send(b"\xff\x00", partition=0, headers={"source": "web"}, timestamp_ms=1)
    records = list(topic.read())
    assert [(one.key, one.value) for one in records] == [
        (b"", b"\xff\x00"),
        (b"alice", b'{"item":"tea","n":3}'),
        (b"alice", b"text"),
    ]
    assert records[0].headers == {"source": "web"}
    assert records[0].time == datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=1)
    assert records[1].json() == {"item": "tea", "n": 3}
    assert records[2].text == "text"
    assert records[1].offset == first.offset


def test_an_explicit_idempotency_key_deduplicates_across_restarts(ayder: Client) -> None:
    topic = ayder.topic("once")
    first = topic.send("a", idempotency_key="invoice-1")
    again = topic.send("a", idempotency_key="invoice-1")
    assert (first.duplicate, again.duplicate, first.offset) == (False, True, again.offset)
    with pytest.raises(Invalid, match="idempotency_key_reused"):
        topic.send("b", idempotency_key="invoice-1")


def test_keys_of_any_bytes_and_length(ayder: Client) -> None:
    topic = ayder.topic("odd-keys")
    keys = [b"\xff", b"a&b=c d+%", b"k" * 4000]
    for key in keys:
        topic.send("v", key=key, partition=0)
    assert [one.key for one in topic.read()] == keys


def test_a_batch_returns_a_receipt_for_each_partition(ayder: Client) -> None:
    topic = ayder.topic("batch")
    topic.create(partitions=3)
    receipts = topic.send_batch([b"line\nfeed", '"text"', {"n": 1}, Message("v", key="k", partition=2)], partition=1)
    assert [(one.partition, one.offset, one.count) for one in receipts] == [(1, 0, 3), (2, 0, 1)]
    assert [one.value for one in topic.read(partition=1)] == [b"line\nfeed", b'"text"', b'{"n":1}']


@pytest.mark.parametrize("key", [0, 17])
def test_a_key_that_is_a_number_is_rejected(ayder: Client, key: Any) -> None:
    with pytest.raises(TypeError, match=rf"write str\({key}\)"):
        ayder.topic("numbered").send("v", key=key)
    with pytest.raises(TypeError, match=rf"write str\({key}\)"):
        Message("v", key).line()


@pytest.mark.slow
def test_start_positions(ayder: Client) -> None:
    topic = ayder.topic("starts")
    topic.create(partitions=4)
    for number in range(20):
        topic.send(str(number), partition=number % 4)
        time.sleep(0.002)  # "the last three" is ambiguous across partitions if records share a millisecond

    def values(start: object, **more: object) -> list[int]:
        return [int(one.value) for one in topic.read(start, **more)]

    assert sorted(values("earliest")) == list(range(20))
    assert len(values("-3")) == len(values(-3)) == 3
    assert sorted(values("-3")) == [17, 18, 19]
    assert values("latest") == []
    assert values(2, partition=1) == [9, 13, 17]
    assert sorted(values(timedelta(minutes=5))) == list(range(20))
    assert sorted(values(datetime.now(UTC) - timedelta(minutes=5))) == list(range(20))
    assert len(values("earliest", limit=5)) == 5
    assert sorted(values("earliest", partition=[0, 3])) == [0, 3, 4, 7, 8, 11, 12, 15, 16, 19]
    with pytest.raises(ValueError, match="time zone"):
        topic.read(datetime(2026, 1, 1))


@pytest.mark.slow
def test_more_than_a_page_keeps_the_order_of_each_partition(ayder: Client) -> None:
    topic = ayder.topic("pages")
    topic.create(partitions=2)
    for begin in range(0, 9000, 3000):
        topic.send_batch([Message(str(n), partition=n % 2) for n in range(begin, begin + 3000)])
    records = list(topic.read())
    for partition in (0, 1):
        assert [int(one.value) for one in records if one.partition == partition] == list(range(partition, 9000, 2))


@pytest.mark.sampled
@pytest.mark.parametrize("partitions", [1, 3])
def test_following_waits_for_new_records(ayder: Client, partitions: int) -> None:
    topic = ayder.topic(f"followed-{partitions}")
    topic.create(partitions=partitions)
    topic.send("before", partition=0)
    records = topic.read(follow=True)
    assert next(records).text == "before"
    later = threading.Timer(0.2, topic.send, ["after"])
    later.start()
    assert next(records).text == "after"
    later.join()


def test_a_group_resumes_at_its_committed_offset(ayder: Client) -> None:
    topic, group = ayder.topic("grouped"), ayder.group("billing")
    topic.create(partitions=2)
    for number in range(6):
        topic.send(str(number), partition=number % 2)
    records = {one.value: one for one in group.read("grouped")}
    records[b"2"].commit()
    assert sorted(one.value for one in group.read("grouped")) == [b"1", b"3", b"4", b"5"]
    group.commit(records[b"1"], records[b"5"], records[b"4"])
    assert list(group.read("grouped")) == []
    assert group.info()["lag"] == 0
    group.seek("grouped", "earliest")
    group.seek("grouped", 2, partition=0)
    assert sorted(one.value for one in group.read("grouped")) == [b"1", b"3", b"4", b"5"]


def test_a_group_can_be_deleted(ayder: Client) -> None:
    group = ayder.group("forgotten")
    ayder.topic("forgetful").send("v")
    for record in group.read("forgetful"):
        record.commit()
    assert group.info()["lag"] == 0
    group.delete()
    with pytest.raises(NotFound):
        group.info()


def test_a_topic_can_be_described_and_deleted(ayder: Client) -> None:
    topic = ayder.topic("short-lived")
    assert topic.create(partitions=2)
    assert not topic.create()
    assert topic.info()["partition_count"] == 2
    topic.delete()
    with pytest.raises(NotFound, match="topic_not_found"):
        list(topic.read())


@pytest.mark.slow
def test_a_producer_stores_everything_in_order(ayder: Client) -> None:
    topic = ayder.topic("produced")
    with topic.producer(linger=0.01) as producer:
        for number in range(25_000):
            producer.send(str(number), partition=0)
            if number == 10:
                producer.flush()
                assert len(list(topic.read())) == 11
    assert [int(one.value) for one in topic.read()] == list(range(25_000))
    assert producer.unsent == []


def test_a_failed_producer_raises_and_keeps_unsent_records(ayder: Client) -> None:
    ayder.topic("refusing").create(partitions=1)
    with pytest.raises(NotFound, match="partition"), ayder.topic("refusing").producer() as producer:  # noqa: PT012
        producer.send("good")
        producer.flush()
        producer.send("no such partition", partition=7)
        producer.flush()
    assert [one.value for one in producer.unsent] == ["no such partition"]
    assert [one.value for one in ayder.topic("refusing").read()] == [b"good"]


def test_an_exception_in_a_producer_block_propagates(ayder: Client) -> None:
    with pytest.raises(KeyError), ayder.topic("interrupted").producer() as producer:  # noqa: PT012
        producer.send("kept")
        raise KeyError
    assert [one.value for one in ayder.topic("interrupted").read()] == [b"kept"]
