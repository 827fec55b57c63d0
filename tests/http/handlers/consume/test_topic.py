"""Consuming all partitions of a topic with one cursor: pages, long polls, streams and commits."""

from __future__ import annotations

import base64
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from ayder.broker.state.partition import IdempotencyWindow, Partition
from ayder.http.encoding.pages import binary_parts
from ayder.model.records import partition_uid
from tests.http.event_collector import EVENT_STREAM
from tests.http.handlers.rocket_epochs import restart
from tests.http.tails import Subscriber, tails
from tests.support.in_process import Client, running, scoped_tokens
from tests.support.three_nodes import hand_over, three_nodes
from tests.support.waiting import settled, until

RECORDS = "/broker/topics/t/records"


async def filled(client: Client, *counts: int, storage: str = "sealed") -> None:
    """Create a topic with the given record count per partition. Each value names its partition and offset."""
    await client.post("/broker/topics", {"name": "t", "partitions": len(counts), "storage": storage})
    for partition, count in enumerate(counts):
        if count:
            await client.produce("t", *(b"%d/%d" % (partition, offset) for offset in range(count)), partition=partition)


def values(page: dict[str, Any]) -> list[str]:
    return [message["value"] for message in page["messages"]]


async def commit(client: Client, cursor: str, *, ok: int = 200, **more: object) -> Any:
    return await client.post("/broker/commit", {"topic": "t", "group": "g", "cursor": cursor, **more}, ok=ok)


# -- pages --------------------------------------------------------------------------------------------------------
async def test_page_contents() -> None:
    async with running() as client:
        await filled(client, 1, 0, 2)
        page = await client.get(f"{RECORDS}?limit=2")
        cursor = page.pop("next_cursor")
        assert [message.pop("timestamp_ms") > 1_700_000_000_000 for message in page["messages"]] == [True, True]
        assert page == {
            "messages": [
                {"offset": 0, "partition": 0, "key": "", "value": "0/0"},
                {"offset": 0, "partition": 2, "key": "", "value": "2/0"},
            ],
            "count": 2, "truncated": True,
        }  # fmt: skip
        rest = await client.get(f"{RECORDS}?cursor={cursor}")
        assert (values(rest), rest["truncated"]) == (["2/1"], False)
        end = await client.get(f"{RECORDS}?cursor={rest['next_cursor']}")
        assert (end["messages"], end["count"], end["next_cursor"]) == ([], 0, rest["next_cursor"])


async def test_records_produced_without_a_partition_are_returned_by_one_read() -> None:
    async with running() as client:
        for number in range(20):
            await client.post("/broker/topics/t/produce", b"%d" % number)
        page = await client.get(RECORDS)
        assert sorted(map(int, values(page))) == list(range(20)) and not page["truncated"]
        assert len({message["partition"] for message in page["messages"]}) > 1


async def test_a_loop_that_begins_with_an_empty_cursor_reads_everything_once() -> None:
    async with running() as client:
        await filled(client, 50, 3, 0, 11)
        cursor, seen = "", list[str]()
        while (page := await client.get(f"{RECORDS}?limit=7&max_bytes=20&cursor={cursor}"))["count"]:
            cursor, seen = page["next_cursor"], seen + values(page)
        assert len(seen) == len(set(seen)) == 64


async def test_every_format_has_the_records_and_the_cursor() -> None:
    async with running() as client:
        await filled(client, 2, 1)
        expected = await client.get(RECORDS)
        lines = await client.call("GET", RECORDS, headers={b"accept": b"application/x-ndjson"}, ok=200)
        assert [msgspec.json.decode(line) for line in lines.body.splitlines()] == expected["messages"]
        assert lines.headers == {
            b"ayder-count": b"3", b"ayder-truncated": b"false", b"ayder-next-cursor": expected["next_cursor"].encode(),
        }  # fmt: skip
        binary = await client.call("GET", RECORDS, headers={b"accept": b"application/octet-stream"}, ok=200)
        fetcher = client.application._context.fetcher
        partitions = client.node.broker.state.catalogue.by_name["t"].partitions
        pages = [fetcher.from_memory(partition, 0, 9, 999) for partition in partitions]
        assert binary.body == b"".join(part for page in pages if page is not None for part in binary_parts(page.slices))
        encoded = await client.get(f"{RECORDS}?encoding=b64")
        assert [base64.b64decode(message["value_b64"]).decode() for message in encoded["messages"]] == values(expected)
        assert (await client.call("GET", RECORDS, headers={b"accept": b"text/html"})).status == 406


async def test_a_page_encoded_in_a_worker_thread_is_identical(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as client:
        await filled(client, 150, 40, 1)
        forms = ({}, {b"accept": b"application/x-ndjson"}, {b"accept": b"application/octet-stream"})
        quick = [(await client.call("GET", f"{RECORDS}?limit=999", headers=accept)).body for accept in forms]
        for limit in ("_MANY_HEADER_BYTES", "_MANY_RECORD_BYTES", "_MANY_BINARY_BYTES"):
            monkeypatch.setattr(f"ayder.http.encoding.large_pages.{limit}", 100)
        slow = [(await client.call("GET", f"{RECORDS}?limit=999", headers=accept)).body for accept in forms]
        assert slow == quick and quick[1].count(b"\n") == 191


async def test_start_positions() -> None:
    async with running() as client:
        await filled(client, 3, 2)
        assert (await client.get(f"{RECORDS}?from=latest"))["count"] == 0
        assert values(await client.get(f"{RECORDS}?from=tail:1")) == ["0/2", "1/1"]
        assert (await client.get(f"{RECORDS}?from=earliest"))["count"] == 5
        assert (await client.get(f"{RECORDS}?from=time:2020-01-01T00:00:00Z"))["count"] == 5
        assert (await client.get(f"{RECORDS}?from=time:2100-01-01T00:00:00Z"))["count"] == 0
        local = await client.get(f"{RECORDS}?consistency=local")
        assert local["count"] == 5 and local["as_of_index"] == client.node.broker.applied_index


async def test_errors_name_the_invalid_parameter() -> None:
    async with running() as client:
        await filled(client, 1, 1)
        cursor = (await client.get(RECORDS))["next_cursor"]
        for query, parameter in (
            ("offset=0", "offset"),
            (f"from=latest&cursor={cursor}", "from"),
            ("cursor=x", "cursor"),
            (f"curser={cursor}", "curser"),
            ("from=now", "from"),
            ("group=a%20b", "group"),
            ("limit=x", "limit"),
            ("epoch=0123456789abcdef", None),
        ):
            reply = await client.call("GET", f"{RECORDS}?{query}")
            assert (reply.status, reply.json().get("parameter")) == (409 if parameter is None else 400, parameter), query
        assert (await client.call("GET", "/broker/topics/none/records")).json()["error"] == "topic_not_found"


@pytest.mark.slow
async def test_a_cursor_of_a_recreated_topic_is_rejected() -> None:
    async with running() as client:
        await filled(client, 2)
        cursor = (await client.get(RECORDS))["next_cursor"]
        await client.call("DELETE", "/broker/topics/t", ok=200)
        await filled(client, 5)
        refused = await client.get(f"{RECORDS}?cursor={cursor}", ok=400)
        assert "created again" in refused["message"]
        assert refused["topic_id"] == (await client.get("/broker/topics/t"))["topic_id"]
        assert (await commit(client, cursor, ok=400))["parameter"] == "cursor"


async def test_a_cursor_beyond_the_end_is_rejected_without_waiting() -> None:
    """This happens after a restore from an older backup."""
    async with running() as client:
        await filled(client, 1, 3)
        cursor = (await client.get(RECORDS))["next_cursor"]
        client.node.broker.state.catalogue.by_name["t"].partitions[1].next_offset = 2
        refused = await client.get(f"{RECORDS}?cursor={cursor}", ok=409)
        assert (refused["error"], refused["partition"], refused["high_watermark"]) == ("offset_out_of_range", 1, 2)
        assert (await client.get(f"{RECORDS}?consistency=local&cursor={cursor}"))["count"] == 0, "a node that lags catches up"


async def test_records_deleted_by_retention_are_reported_once() -> None:
    async with running() as client:
        await filled(client, 5, 5)
        cursor = (await client.get(f"{RECORDS}?limit=2"))["next_cursor"]
        await client.post("/broker/delete-before", {"topic": "t", "partition": 1, "before_offset": 4})
        page = await client.get(f"{RECORDS}?cursor={cursor}")
        assert page["skipped"] == [{"partition": 1, "from": 1, "log_start_offset": 4}]
        assert values(page) == ["0/1", "0/2", "0/3", "0/4", "1/4"]
        assert "skipped" not in await client.get(f"{RECORDS}?cursor={page['next_cursor']}")
        assert "skipped" not in await client.get(RECORDS), "nobody was there to read them"
        lines = await client.call("GET", f"{RECORDS}?cursor={cursor}", headers={b"accept": b"application/x-ndjson"})
        assert msgspec.json.decode(lines.headers[b"ayder-skipped"]) == page["skipped"]


async def test_partitions_that_were_added_are_read_from_their_start() -> None:
    async with running() as client:
        await filled(client, 2, 2)
        cursor = (await client.get(RECORDS))["next_cursor"]
        topic = client.node.broker.state.catalogue.by_name["t"]
        topic.partitions.append(Partition(partition_uid(topic.topic_id, 2), IdempotencyWindow(9, 9)))
        await client.produce("t", b"new", partition=2)
        page = await client.get(f"{RECORDS}?cursor={cursor}")
        assert values(page) == ["new"]
        assert (await client.get(f"{RECORDS}?cursor={page['next_cursor']}"))["count"] == 0


async def test_reading_needs_the_topic_scope() -> None:
    async with running(scoped_tokens(own="consume:t", other="consume:u")) as client:
        await filled(client, 1)
        assert (await client.holding("own").call("GET", RECORDS)).status == 200
        assert (await client.holding("other").call("GET", RECORDS)).status == 403


# -- groups -------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("storage", ["sealed", "rocket"])
async def test_a_group_commits_all_partitions_in_one_request(storage: str) -> None:
    async with running() as client:
        await filled(client, 4, 0, 3, storage=storage)
        page = await client.get(f"{RECORDS}?group=g&limit=5")
        done = await commit(client, page["next_cursor"])
        assert (done["ok"], done["ignored"], done.get("durable", True)) == (True, False, storage == "sealed")
        rest = await client.get(f"{RECORDS}?group=g")
        assert sorted(values(page) + values(rest)) == ["0/0", "0/1", "0/2", "0/3", "2/0", "2/1", "2/2"]
        await commit(client, rest["next_cursor"])
        assert (await client.get("/broker/groups/g"))["lag"] == 0
        assert (await client.get(f"{RECORDS}?group=g"))["count"] == 0
        assert (await client.get("/broker/consume/t/g/0"))["committed_offset"] == 3
        early = (await client.get(f"{RECORDS}?limit=2"))["next_cursor"]
        assert (await commit(client, early))["ignored"] is True, "it would go back"
        assert (await client.get(f"{RECORDS}?group=g&from=earliest"))["count"] == 7
        assert (await commit(client, page["next_cursor"], reset=True))["ignored"] is False
        assert values(await client.get(f"{RECORDS}?group=g")) == values(rest)


async def test_committing_a_cursor_never_moves_an_offset_backwards() -> None:
    """With two consumers in one group, neither undoes the other's commit."""
    async with running() as client:
        await filled(client, 4, 4)
        early = (await client.get(f"{RECORDS}?limit=4"))["next_cursor"]
        await client.post("/broker/commit", {"topic": "t", "group": "g", "partition": 0, "offset": 3})
        both = await client.post(
            "/broker/commit",
            [{"topic": "t", "group": "g", "cursor": early}, {"topic": "t", "group": "g", "partition": 0, "next_offset": 1}],
        )
        assert [one["ignored"] for one in both["results"]] == [False, True]
        offsets = [one["committed_offset"] for one in (await client.get("/broker/groups/g"))["partitions"]]
        assert offsets == [3, 1]


async def test_the_cursor_of_an_empty_topic_moves_no_offset_but_creates_the_group() -> None:
    async with running() as client:
        await filled(client, 0, 0)
        assert (await commit(client, (await client.get(RECORDS))["next_cursor"]))["ignored"] is True
        assert [group["group"] for group in (await client.get("/broker/groups"))["groups"]] == ["g"]


async def test_a_commit_takes_either_a_cursor_or_a_partition() -> None:
    async with running() as client:
        await filled(client, 1)
        cursor = (await client.get(RECORDS))["next_cursor"]
        assert (await commit(client, cursor, partition=-1))["ok"], "-1 is none"
        for more in ({"partition": 0}, {"offset": 0}, {"next_offset": 1}, {"epoch": "a"}):
            assert (await commit(client, cursor, ok=400, **more))["parameter"] == "cursor"
        for body, error in (({"offset": 0}, "missing_fields"), ({"offset": 0, "partition": -1}, "invalid_request")):
            refused = await client.post("/broker/commit", {"topic": "t", "group": "g", **body}, ok=400)
            assert (refused["error"], refused["parameter"]) == (error, "partition")


# -- long polls -------------------------------------------------------------------------------------------------
@pytest.mark.slow
async def test_a_long_poll_wakes_for_any_partition_and_times_out_on_schedule() -> None:
    async with running() as client:
        await filled(client, 1, 1, 1)
        cursor = (await client.get(RECORDS))["next_cursor"]
        before = trio.current_time()
        assert (await client.get(f"{RECORDS}?wait_ms=5000&cursor={cursor}"))["count"] == 0
        assert 5 <= round(trio.current_time() - before, 6) < 6
        async with trio.open_nursery() as nursery:

            async def wait() -> None:
                page = await client.get(f"{RECORDS}?wait_ms=20000&cursor={cursor}")
                assert values(page) == ["late"] and trio.current_time() - before < 8

            nursery.start_soon(wait)
            await trio.sleep(2)
            await client.produce("t", b"late", partition=2)
        assert not client.node.broker.wakeups.events


async def test_deleting_the_topic_ends_a_long_poll(mock_clock: trio.testing.MockClock) -> None:
    """The clock is frozen, so only the deletion can end the poll."""
    async with running() as client, trio.open_nursery() as nursery:
        await filled(client, 0, 0)

        async def wait() -> None:
            assert (await client.get(f"{RECORDS}?wait_ms=20000"))["count"] == 0

        nursery.start_soon(wait)
        await settled()
        assert nursery.child_tasks
        await client.call("DELETE", "/broker/topics/t", ok=200)
        await until(lambda: not nursery.child_tasks)


# -- streams ------------------------------------------------------------------------------------------------------
def received(subscriber: Subscriber) -> list[tuple[str, str]]:
    """Return the event ID and value of each record."""
    return [
        (event["id"], msgspec.json.decode(event["data"])["value"]) for event in subscriber.events if set(event) == {"id", "data"}
    ]


async def test_a_stream_covers_all_partitions_and_resumes_after_any_event(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        await t.client.produce("t", b"a", b"b", b"c")
        await t.client.produce("t", b"x", b"y", partition=1)
        first = await t.subscribe(RECORDS)
        await t.client.produce("t", b"z", partition=1)
        await t.after(0.5)
        await t.produce(b"d")
        events = received(first)
        assert [value for _, value in events] == ["a", "b", "c", "x", "y", "z", "d"]
        for number, (event_id, _) in enumerate(events):
            again = await t.subscribe(RECORDS, last_event_id=event_id.encode())
            assert sorted(value for _, value in received(again)) == sorted(value for _, value in events[number + 1 :])
            page = await t.client.get(f"{RECORDS}?cursor={event_id}")
            assert sorted(values(page)) == sorted(value for _, value in events[number + 1 :])
            again.scope.cancel()


async def test_a_stream_starts_at_the_same_position_as_a_page(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        await t.client.produce("t", b"a", b"b")
        await t.client.post("/broker/commit", {"topic": "t", "group": "g", "partition": 0, "offset": 0})
        for query, expected in (("?from=latest", []), ("?group=g", ["b"]), ("?from=tail:1", ["b"]), ("", ["a", "b"])):
            assert [value for _, value in received(await t.subscribe(RECORDS + query))] == expected
        refused = await t.client.call("GET", RECORDS, headers={**EVENT_STREAM, b"last-event-id": b"12"})
        assert (refused.status, refused.json()["parameter"]) == (400, "Last-Event-ID")


@pytest.mark.slow
async def test_topic_subscribers_share_encodings_and_an_idle_one_does_no_work(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        readers = [await t.subscribe(RECORDS) for _ in range(20)]
        other = await t.subscribe("/broker/topics/t/1/records")
        await t.produce(b"a", b"b")
        assert all(reader.sent[1] is readers[0].sent[1] for reader in readers)
        assert [value for _, value in received(readers[7])] == ["a", "b"] and len(other.sent) == 1
        reads = []
        fetcher = t.client.application._context.fetcher
        real = fetcher.from_memory
        fetcher.from_memory = lambda *arguments: reads.append(arguments) or real(*arguments)  # type: ignore[method-assign,func-returns-value]
        await t.after(60)
        assert reads == [] and 4 <= readers[0].heartbeats <= 7


async def test_a_stream_reports_records_deleted_by_retention(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        await t.client.produce("t", *(b"%d" % number for number in range(5)), partition=1)
        cursor = (await t.client.get(f"{RECORDS}?limit=1"))["next_cursor"]
        await t.client.post("/broker/delete-before", {"topic": "t", "partition": 1, "before_offset": 3})
        late = await t.subscribe(RECORDS, last_event_id=cursor.encode())
        skipped = late.events[1]
        assert (skipped["event"], skipped["data"]) == ("skipped", '{"partition":1,"from":1,"log_start_offset":3}')
        assert [value for _, value in received(late)] == ["3", "4"]
        again = await t.subscribe(RECORDS, last_event_id=skipped["id"].encode())
        assert len(again.events) == 3


async def test_deleting_the_topic_ends_a_stream(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        reader = await t.subscribe(RECORDS)
        await t.client.call("DELETE", "/broker/topics/t", ok=200)
        await t.after(0.5)
        assert reader.ended and reader.events[-1] == {"event": "end", "data": '{"reason":"topic_deleted"}'}


# -- rocket topics ------------------------------------------------------------------------------------------------
async def test_a_rocket_topic_cursor_is_valid_only_in_its_epoch(mock_clock: trio.testing.MockClock) -> None:
    async with tails(mock_clock) as t:
        client = t.client
        await client.post("/broker/topics", {"name": "r", "partitions": 3, "storage": "rocket"})
        await client.produce("r", b"a", b"b", partition=2)
        page = await client.get("/broker/topics/r/records?limit=1")
        reader = await t.subscribe("/broker/topics/r/records")
        assert page["epoch"] == (await client.get("/broker/topics/r"))["epoch"]
        assert values(await client.get(f"/broker/topics/r/records?cursor={page['next_cursor']}")) == ["b"]
        restart(client)
        await client.produce("r", b"c", partition=2)
        await t.after(2)
        assert reader.events[-1]["data"] == '{"reason":"epoch_changed"}'
        refused = await client.get(f"/broker/topics/r/records?cursor={page['next_cursor']}", ok=409)
        assert refused["error"] == "epoch_changed"
        body = {"topic": "r", "group": "g", "cursor": page["next_cursor"]}
        assert (await client.post("/broker/commit", body, ok=409))["error"] == "epoch_changed"


# -- clusters -----------------------------------------------------------------------------------------------------
@pytest.mark.slow
async def test_a_cursor_is_valid_on_every_node_and_after_a_leader_change() -> None:
    async with three_nodes(cluster__forward=False) as cluster:
        await filled(cluster.leader, 3, 3)
        await cluster.settle()
        page = await cluster.leader.get(f"{RECORDS}?limit=2")
        rest = f"{RECORDS}?cursor={page['next_cursor']}"
        for follower in cluster.followers:
            assert (await follower.get(rest, ok=503))["error"] == "not_leader"
            assert (await follower.get(f"{rest}&consistency=local"))["count"] == 4
            stream = await follower.call("GET", f"{RECORDS}?consistency=local", headers=EVENT_STREAM)
            assert stream.status == 503, "only the leader serves streams"
        leader = await hand_over(cluster)
        assert (await leader.get(rest))["count"] == 4
        assert (await commit(leader, page["next_cursor"]))["ignored"] is False
