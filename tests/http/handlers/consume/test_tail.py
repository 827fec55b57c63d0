"""Tailing a partition with server-sent events, under a mock clock: events, stream termination and fan-out."""

from __future__ import annotations

import base64
from typing import Any

import pytest
import trio
import trio.testing

import ayder.http.fan_out.pacing
import ayder.http.fan_out.records
import ayder.http.handlers.consume.tail
from ayder.model.errors import AyderError, ErrorCode
from tests.http.event_collector import EVENT_STREAM
from tests.http.tails import tails


async def test_a_tail_starts_at_the_same_position_as_a_page_and_follows_new_records(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        await t.client.produce("t", b"0", b"1")
        subscriber = await t.subscribe()
        assert subscriber.response.content_type == b"text/event-stream"
        assert subscriber.events[0] == {"retry": "1000"}
        await t.produce(b"2")
        await t.produce("drei \n ü".replace("\n", "").encode())
        assert subscriber.offsets == [0, 1, 2, 3]
        assert [record["value"] for record in subscriber.records] == ["0", "1", "2", "drei  ü"]
        assert not subscriber.ended


async def test_line_breaks_and_bytes_in_values_do_not_break_events(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        values = [b"a\n\nb\r\ndata: x\n\n", b"\xff\n\n", b"", b'{"a":"\\n"}']
        for value in values:
            await t.client.call("POST", "/broker/topics/t/produce?partition=0", value, ok=200)
        subscriber = await t.subscribe("/broker/consume/t/g/0?encoding=b64")
        assert [base64.b64decode(record["value_b64"]) for record in subscriber.records] == values
        text = await t.subscribe("/broker/topics/t/0/records")
        assert text.records[0]["value"] == values[0].decode() and "value_b64" in text.records[1]


async def test_start_positions(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        await t.client.produce("t", *(b"%d" % number for number in range(5)))
        await t.client.post("/broker/commit", {"topic": "t", "group": "g", "partition": 0, "offset": 2})
        for target, expected in (
            ("/broker/consume/t/g/0", [3, 4]),
            ("/broker/consume/t/g/0?from=earliest", [0, 1, 2, 3, 4]),
            ("/broker/consume/t/g/0?from=latest", []),
            ("/broker/consume/t/g/0?offset=4", [4]),
            ("/broker/topics/t/0/records?from=tail:2", [3, 4]),
        ):
            assert (await t.subscribe(target)).offsets == expected
        resumed = await t.subscribe("/broker/consume/t/g/0?from=earliest", last_event_id=b"1")
        assert resumed.offsets == [2, 3, 4]


@pytest.mark.sampled
@pytest.mark.parametrize("raw", [b"x", b"-2", b"1.0", b"1 2", b"99999999999999999999"])
async def test_an_invalid_last_event_id_is_400(raw: bytes, mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        reply = await t.client.call("GET", "/broker/consume/t/g/0", headers={**EVENT_STREAM, b"last-event-id": raw})
        assert reply.status == 400


async def test_resuming_beyond_the_end_is_rejected_without_waiting(mock_clock: trio.testing.MockClock) -> None:
    """The topic was deleted and recreated, so waiting for the old offset would silently skip records."""
    async with tails(mock_clock) as t:
        await t.client.produce("t", b"0", b"1")
        exact = await t.subscribe(last_event_id=b"1")
        assert exact.offsets == []
        reply = await t.client.call("GET", "/broker/consume/t/g/0", headers={**EVENT_STREAM, b"last-event-id": b"2"})
        assert reply.status == 409 and reply.json()["high_watermark"] == 2


async def test_an_invalid_tail_request_gets_an_error_status(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        for target, status in (("/broker/consume/none/g/0", 404), ("/broker/consume/t/g/7", 404), ("/broker/consume/t/g/x", 400)):
            assert (await t.client.call("GET", target, headers=EVENT_STREAM)).status == status


@pytest.mark.slow
async def test_an_idle_stream_gets_heartbeats(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        subscriber = await t.subscribe()
        await t.after(8)
        assert subscriber.heartbeats == 0
        await t.after(7)
        assert subscriber.heartbeats == 1
        await t.after(60)
        assert 4 <= subscriber.heartbeats <= 7
        await t.produce(b"0")
        assert subscriber.offsets == [0]


@pytest.mark.slow
async def test_records_suppress_heartbeats(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        subscriber = await t.subscribe()
        for number in range(8):
            await t.produce(b"%d" % number)
            await t.after(4)
        assert subscriber.heartbeats == 0 and subscriber.offsets == list(range(8))


async def test_a_stream_ends_cleanly_when_the_topic_is_deleted(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        await t.client.produce("t", b"0")
        readers = [await t.subscribe() for _ in range(3)]
        await t.client.call("DELETE", "/broker/topics/t", ok=200)
        await t.after(0.5)
        for reader in readers:
            assert reader.ended and reader.events[-1] == {"event": "end", "data": '{"reason":"topic_deleted"}'}


async def test_a_stream_ends_cleanly_when_the_node_stops(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        subscriber = await t.subscribe()
        t.client.node.broker.wakeups.stop()
        await t.after(2)
        assert subscriber.ended and subscriber.events[-1]["data"] == '{"reason":"shutting_down"}'
        t.client.node.broker.wakeups.shutting_down = False


async def test_records_deleted_by_retention_are_reported_also_on_resume(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        await t.client.produce("t", *(b"%d" % number for number in range(10)))
        await t.client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 7})
        late = await t.subscribe(last_event_id=b"2")
        skipped = late.events[1]
        assert skipped == {"id": "6", "event": "skipped", "data": '{"from":3,"log_start_offset":7}'}
        assert late.offsets == [7, 8, 9]
        assert (await t.subscribe(last_event_id=skipped["id"].encode())).offsets == [7, 8, 9]


@pytest.mark.slow
async def test_a_slow_subscriber_buffers_one_chunk_and_catches_up_later(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        slow = await t.subscribe(stalled=True)
        fast = await t.subscribe()
        for number in range(50):
            await t.produce(b"%03d" % number + b"x" * 5000)
        assert fast.offsets == list(range(50))
        assert slow.sent == [b"retry: 1000\n\n"]
        slow.open.set()
        await t.after(1)
        assert slow.offsets == list(range(50))
        assert max(map(len, slow.sent)) < 2 * ayder.http.handlers.consume.tail.MAX_PIECE_BYTES


async def test_a_slow_subscriber_gets_an_event_for_the_records_it_missed(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        slow = await t.subscribe(stalled=True)
        await t.produce(*(b"%d" % number for number in range(10)))
        await t.client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 8})
        slow.open.set()
        await t.after(1)
        assert slow.offsets == [8, 9]
        assert '{"from":0,"log_start_offset":8}' in [event.get("data") for event in slow.events]


@pytest.mark.slow
async def test_caught_up_subscribers_share_every_encoding(
    mock_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = []
    module = ayder.http.fan_out.records
    real = getattr(module, "encode_messages")  # noqa: B009
    monkeypatch.setattr(module, "encode_messages", lambda page, *, b64: made.append(page) or real(page, b64=b64))  # type: ignore[func-returns-value]
    async with tails(mock_clock) as t:
        readers = [await t.subscribe() for _ in range(40)]
        for number in range(10):
            await t.produce(b"%d" % number, b"again")
        assert all(reader.offsets == list(range(20)) for reader in readers)
        assert len(made) == 10
        assert all(reader.sent[1] is readers[0].sent[1] for reader in readers)


@pytest.mark.slow
async def test_records_that_arrive_close_together_are_sent_together(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        readers = [await t.subscribe() for _ in range(100)]
        await t.produce(b"first")
        before = len(readers[0].sent)
        await t.client.produce("t", b"a")
        await t.settle()
        mock_clock.jump(0.001)
        for value in (b"b", b"c", b"d"):
            await t.client.produce("t", value)
            await t.settle()
        await t.after(0.5)
        assert readers[0].offsets == [0, 1, 2, 3, 4]
        assert len(readers[0].sent) - before <= 2


@pytest.mark.slow
async def test_a_single_subscriber_gets_records_without_delay(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        subscriber = await t.subscribe()
        await t.produce(b"0")
        await t.after(0.5)
        await t.client.produce("t", b"1")
        await t.settle()
        assert subscriber.offsets == [0, 1]


@pytest.mark.slow
async def test_subscribers_that_start_at_different_offsets_all_receive_everything(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        readers = []
        for number in range(30):
            readers.append(
                (number, await t.subscribe(f"/broker/topics/t/0/records?offset={number}&encoding={'b64' if number % 2 else ''}"))
            )
            await t.produce(b"%d" % number)
        for first, reader in readers:
            assert reader.offsets == list(range(first, 30))


async def test_a_disconnect_frees_the_subscriber_and_the_others_continue(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock, http__max_stream_subscribers=3) as t:
        first, second, third = [await t.subscribe() for _ in range(3)]
        refused = await t.client.call("GET", "/broker/consume/t/g/0", headers=EVENT_STREAM)
        assert (refused.status, refused.json()["error"]) == (503, "overloaded")
        first.scope.cancel()  # this subscriber does the pacing, so another must take over
        await t.settle()
        await t.produce(b"0")
        assert second.offsets == third.offsets == [0] and first.offsets == []
        fourth = await t.subscribe()
        assert fourth.offsets == [0]
        for each in (second, third, fourth):
            each.scope.cancel()
        await t.settle()
        gauges = (await t.client.call("GET", "/metrics")).body
        assert b"ayder_stream_subscribers 0.0" in gauges


async def test_tails_and_kv_watches_share_one_limit(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock, http__max_stream_subscribers=2) as t:
        tail = await t.subscribe()
        watching = await t.client.ask("GET", "/kv/app?watch=1", headers=EVENT_STREAM)
        assert watching.status == 200, "promised, and not begun: its place is taken"
        for target in ("/broker/consume/t/g/0", "/kv/app?watch=1", "/kv/app/k?watch=1"):
            refused = await t.client.call("GET", target, headers=EVENT_STREAM)
            assert (refused.status, refused.json()["error"]) == (503, "overloaded")
        del watching
        assert (await t.client.ask("GET", "/kv/app/k?watch=1", headers=EVENT_STREAM)).status == 200, "nobody read the first"
        tail.scope.cancel()
        await t.settle()
        assert (await t.client.ask("GET", "/broker/consume/t/g/0", headers=EVENT_STREAM)).status == 200


async def test_partitions_do_not_wake_each_other(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        zero, one = await t.subscribe("/broker/consume/t/g/0"), await t.subscribe("/broker/consume/t/g/1")
        await t.client.produce("t", b"x", partition=1)
        await t.after(0.5)
        assert (zero.offsets, one.offsets) == ([], [0]) and len(zero.sent) == 1


@pytest.mark.slow
async def test_the_encoding_cache_is_bounded(mock_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ayder.http.fan_out.pacing, "CACHE_BYTES", 20_000)
    async with tails(mock_clock) as t:
        subscriber = await t.subscribe()
        for number in range(30):
            await t.produce(b"%d" % number + b"x" * 3000)
        fan_out = t.client.application._context.fan_out
        memo = fan_out._cache
        assert 0 < memo._bytes <= 20_000 and sum(len(piece.data) for piece in memo._batches.values()) <= 20_000
        late = await t.subscribe("/broker/consume/t/g/0?from=earliest")
        assert subscriber.offsets == late.offsets == list(range(30))


async def test_old_records_are_read_from_the_disk_once_for_all(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock, storage__tail_cache_bytes=0, storage__read_cache_bytes=0) as t:
        await t.client.produce("t", *(b"%d" % number + b"x" * 100 for number in range(20)))
        await t.client.produce("t", b"newest")
        gate = trio.Event()
        fetcher = t.client.application._context.fetcher
        real = fetcher.fetch

        async def slow_disk(*arguments: Any) -> Any:
            await gate.wait()
            return await real(*arguments)

        fetcher.fetch = slow_disk  # type: ignore[method-assign,assignment]
        readers = [await t.subscribe() for _ in range(10)]
        gate.set()
        while len(readers[-1].offsets) < 21:
            await t.settle()
        await t.settle()
        assert all(reader.offsets == list(range(21)) for reader in readers)
        assert fetcher.cold_reads <= 3


@pytest.mark.slow
async def test_a_damaged_record_ends_the_stream_with_its_error(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        subscriber = await t.subscribe()
        fetcher = t.client.application._context.fetcher

        def lost(*_arguments: Any) -> Any:
            raise AyderError(ErrorCode.STORAGE_DAMAGED, "lost", offset=0)

        fetcher.from_memory = lost  # type: ignore[method-assign,assignment]
        await t.produce(b"0")
        assert subscriber.ended
        assert subscriber.events[-1] == {"event": "error", "data": '{"error":"storage_damaged","message":"lost","offset":0}'}
