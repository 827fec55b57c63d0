"""Rocket topics over HTTP: the guarantees RK-1 to RK-5, and how the other endpoints treat these topics."""

from __future__ import annotations

import struct
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import trio
import trio.testing

from ayder.broker.rocket.topics import RocketTopics
from ayder.broker.writing.proposals import Proposals
from ayder.config.loading import load_config
from ayder.http.messages import Response
from ayder.model.commands import CreateTopic, RequireLevel, SetIdempotencyPolicy, decode_block
from ayder.model.entries import EntryKind
from ayder.runtime.poller import Poller
from ayder.storage.interface import LogStore
from ayder.supervision import Supervisor
from tests.http.handlers.rocket_epochs import restart
from tests.support.brokers import broker_on
from tests.support.event_streams import parse_events
from tests.support.in_process import Client, running
from tests.support.waiting import until

TYPED = {b"content-type": b"application/vnd.ayder.records+ndjson"}
CLAIMS = {"batch_id": 0, "sealed": False, "durable": False, "mode": "rocket", "synced": None}


async def rocket(client: Client, name: str = "r", partitions: int = 1, **more: object) -> str:
    """Create a rocket topic and return its epoch."""
    await client.post("/broker/topics", {"name": name, "partitions": partitions, "storage": "rocket", **more})
    return str((await client.get(f"/broker/topics/{name}"))["epoch"])


async def append(client: Client, value: bytes = b"v", query: str = "partition=0", *, ok: int = 200, **headers: str) -> Any:
    named = {name.replace("_", "-").encode(): value.encode() for name, value in headers.items()}
    return (await client.call("POST", f"/broker/topics/r/produce?{query}", value, headers=named, ok=ok)).json()


# -- produce responses ------------------------------------------------------------------------------------------
async def test_rk3_every_response_reports_that_nothing_is_durable() -> None:
    async with running() as client:
        epoch = await rocket(client, partitions=2)
        one = await append(client)
        assert one == {"ok": True, "offset": 0, "partition": 0, **CLAIMS, "epoch": epoch, "duplicate": False}
        keyed = await append(client, b"w", "partition=0&key=k")
        assert keyed == one | {"offset": 1}
        lines = await client.post("/broker/topics/r/produce-ndjson?partition=0", b'{"a":1}\n{"a":2}\n')
        assert lines == {
            "ok": True, "first_offset": 2, "count": 2, "partition": 0, **CLAIMS, "epoch": epoch, "duplicate": False,
        }  # fmt: skip
        body = b'{"value":"x","partition":0}\n{"value":"y","partition":1}\n'
        typed = (await client.call("POST", "/broker/topics/r/produce-ndjson", body, headers=TYPED, ok=200)).json()
        assert typed.pop("results") == [
            {"partition": 0, "first_offset": 4, "count": 1, "duplicate": False},
            {"partition": 1, "first_offset": 0, "count": 1, "duplicate": False},
        ]
        assert typed == lines | {"first_offset": 4}


async def test_a_response_includes_the_requested_optional_fields() -> None:
    async with running() as client:
        await rocket(client)
        body = await append(client, query="partition=0&timing=1&receipt=1")
        assert body["ack"] == {"level": "memory", "durable": False, "copies": 1}
        assert body["sync_wait_us"] == 0 and body["server_us"] >= 0


@pytest.mark.sampled
@pytest.mark.parametrize("level", ["leader", "majority", "all"])
@pytest.mark.parametrize("path", ["produce", "produce-ndjson"])
async def test_rk3_a_durable_ack_level_is_rejected(path: str, level: str) -> None:
    async with running() as client:
        await rocket(client)
        refused = await client.post(f"/broker/topics/r/{path}?ack={level}", b"v", ok=400)
        assert (refused["error"], refused["parameter"], refused["outcome"]) == ("not_supported", "ack", "not_applied")
        assert (await client.get("/broker/topics/r"))["partitions"][0]["high_watermark"] == 0


async def test_warnings_are_reported_as_for_sealed_topics() -> None:
    async with running() as client:
        await rocket(client)
        for topic in ("sealed", "r"):
            reply = await client.call(
                "POST", f"/broker/topics/{topic}/produce-ndjson", b"a,b", headers={b"content-type": b"text/csv"}
            )
            assert "format=csv" in reply.json()["warning"]


@pytest.mark.slow
async def test_partitions_are_chosen_as_for_sealed_topics() -> None:
    async with running() as client:
        await rocket(client, "r", 8)
        await client.post("/broker/topics", {"name": "s", "partitions": 8})
        for query in ("key=apple", "key=pear", "idempotency_key=abc"):
            chosen = [await client.post(f"/broker/topics/{topic}/produce?{query}", b"v") for topic in ("r", "s")]
            assert chosen[0]["partition"] == chosen[1]["partition"]
        spread = {(await append(client, query=""))["partition"] for _ in range(256 * 8)}
        assert spread == set(range(8))
        wrong = await append(client, query="partition=8", ok=404)
        assert wrong["error"] == "partition_not_found"


# -- reading ------------------------------------------------------------------------------------------------------
async def test_pages_include_the_epoch_in_every_format() -> None:
    async with running() as client:
        epoch = await rocket(client)
        await append(client, b"one", "partition=0&key=k", ayder_header_h="1")
        await append(client, b"\xff\x00")
        for value in (b"three", b"four"):
            await append(client, value)
        where = "/broker/topics/r/0/records"
        page = await client.get(where)
        assert [m.get("value", m.get("value_b64")) for m in page["messages"]] == ["one", "/wA=", "three", "four"]
        assert (page["messages"][0]["key"], page["messages"][0]["headers"]) == ("k", {"h": "1"})
        assert (page["epoch"], page["next_offset"], page["high_watermark"], page["truncated"]) == (epoch, 4, 4, False)
        assert (await client.get(where + "?offset=1&limit=2"))["next_offset"] == 3
        assert (await client.get(where + "?from=tail:1&encoding=b64"))["messages"][0]["value_b64"] == "Zm91cg=="
        lines = await client.call("GET", where, headers={b"accept": b"application/x-ndjson"}, ok=200)
        assert lines.headers[b"ayder-epoch"] == epoch.encode() and lines.body.count(b"\n") == 4
        frames = await client.call("GET", where, headers={b"accept": b"application/octet-stream"}, ok=200)
        assert frames.headers[b"ayder-epoch"] == epoch.encode()
        assert binary_values(frames.body) == [b"one", b"\xff\x00", b"three", b"four"]


def binary_values(body: bytes) -> list[bytes]:
    """Decode the values of binary frames without headers or timestamps, following docs/reference/http/reading.md."""
    values, at = [], 0
    while at < len(body):
        length, _, _, _, count, flags, gap, _, start, _, _ = struct.unpack_from("<IIQqIBBHIII", body, at)
        ends = struct.unpack_from(f"<{count}I", body, at + 44)
        blob_at = at + 4 + length - (ends[-1] - start)
        begin = start
        for end in ends:
            values.append(body[blob_at + begin - start : blob_at + end - start])
            begin = end + gap
        assert flags < 8
        at += 4 + length
    return values


async def test_a_reader_starts_at_a_timestamp() -> None:
    async with running() as client:
        await rocket(client)
        await append(client)
        assert (await client.get("/broker/topics/r/0/records?from=time:2020-01-01T00:00:00Z"))["count"] == 1
        assert (await client.get("/broker/topics/r/0/records?from=time:2100-01-01T00:00:00Z"))["count"] == 0


async def test_a_long_poll_returns_when_a_record_arrives(nursery: trio.Nursery) -> None:
    async with running() as client:
        epoch = await rocket(client)
        seen: list[Any] = []

        async def poll() -> None:
            seen.append(await client.get(f"/broker/topics/r/0/records?offset=0&wait_ms=20000&epoch={epoch}"))

        nursery.start_soon(poll)
        await trio.testing.wait_all_tasks_blocked()
        assert not seen
        await append(client, b"news")
        await until(lambda: seen)
        assert seen[0]["messages"][0]["value"] == "news"


class Stream:
    """A tail, read event by event."""

    def __init__(self, nursery: trio.Nursery, response: Response) -> None:
        self.data = b""
        self.ended = False
        nursery.start_soon(self._run, response)

    async def _run(self, response: Response) -> None:
        async def send(data: bytes) -> None:
            await trio.lowlevel.checkpoint()
            self.data += data

        assert response.stream is not None
        await response.stream(send)
        self.ended = True

    @property
    def events(self) -> list[tuple[str, str, dict[str, Any]]]:
        """Return ``(event, id, data)`` for each event."""
        events = [event for event in parse_events(self.data) if "data" in event]
        return [(event.get("event", ""), event.get("id", ""), msgspec.json.decode(event["data"])) for event in events]


async def tail(client: Client, nursery: trio.Nursery, last_event_id: str = "", query: str = "") -> Stream:
    headers = {b"accept": b"text/event-stream", **({b"last-event-id": last_event_id.encode()} if last_event_id else {})}
    response = await client.ask("GET", f"/broker/topics/r/0/records?{query}", headers=headers)
    assert response.status == 200, response.body
    return Stream(nursery, response)


async def test_rk2_tail_event_ids_include_the_epoch_and_resume_only_within_it(nursery: trio.Nursery) -> None:
    async with running() as client:
        epoch = await rocket(client)
        for value in (b"a", b"b"):
            await append(client, value)
        first = await tail(client, nursery)
        await until(lambda: len(first.events) == 2)
        assert [(event[1], event[2]["value"]) for event in first.events] == [(f"{epoch}:0", "a"), (f"{epoch}:1", "b")]
        again = await tail(client, nursery, f"{epoch}:0")
        await until(lambda: again.events)
        assert again.events[0][2]["value"] == "b"
        restart(client)
        await append(client, b"other")  # the new epoch's offset 0
        await until(lambda: first.ended and again.ended)
        assert first.events[-1][::2] == ("end", {"reason": "epoch_changed"})
        assert [event[2].get("value") for event in first.events] == ["a", "b", None], "nothing of the new epoch"
        fresh = await tail(client, nursery)
        await until(lambda: fresh.events)
        assert fresh.events[0][2]["value"] == "other", "though the old epoch had another record at this offset, encoded before"
        for stale in (f"{epoch}:1", "1"):
            headers = {b"accept": b"text/event-stream", b"last-event-id": stale.encode()}
            refused = await client.call("GET", "/broker/topics/r/0/records", headers=headers, ok=409)
            assert refused.json()["error"] == "epoch_changed"
        nursery.cancel_scope.cancel()


# -- epochs -------------------------------------------------------------------------------------------------------
async def test_rk2_a_new_epoch_begins_empty_and_the_old_one_is_rejected() -> None:
    async with running() as client:
        old = await rocket(client)
        await append(client, query=f"partition=0&epoch={old}")
        await client.post("/broker/commit", {"topic": "r", "group": "g", "partition": 0, "offset": 0})
        restart(client)
        now = (await client.get("/broker/topics/r"))["epoch"]
        assert now != old and len(now) == 16
        for target in (f"/broker/topics/r/0/records?epoch={old}", f"/broker/consume/r/g/0?epoch={old}"):
            refused = await client.get(target, ok=409)
            assert (refused["error"], refused["outcome"], refused["epoch"]) == ("epoch_changed", "not_applied", now)
        assert (await append(client, query=f"partition=0&epoch={old}", ok=409))["error"] == "epoch_changed"
        commit = {"topic": "r", "group": "g", "partition": 0, "offset": 0}
        assert (await client.post("/broker/commit", commit | {"epoch": old}, ok=409))["error"] == "epoch_changed"
        assert (await client.post("/broker/commit", commit | {"offset": 1}, ok=409))["error"] == "offset_out_of_range"
        page = await client.get(f"/broker/consume/r/g/0?epoch={now}")
        assert (page["count"], page["committed_offset"], page["high_watermark"]) == (0, None, 0)
        assert (await append(client, b"new"))["offset"] == 0
        assert client.node.rocket.epochs == 2


async def test_rk2_a_poll_that_outlives_its_epoch_gets_an_error(nursery: trio.Nursery) -> None:
    async with running() as client:
        await rocket(client)
        seen: list[Any] = []

        async def poll() -> None:
            seen.append(await client.get("/broker/topics/r/0/records?offset=0&wait_ms=20000", ok=409))

        nursery.start_soon(poll)
        await trio.testing.wait_all_tasks_blocked()
        restart(client)
        await append(client, b"of another epoch")
        await until(lambda: seen)
        assert seen[0]["error"] == "epoch_changed"


async def test_rk2_a_recreated_topic_has_a_new_epoch() -> None:
    async with running() as client:
        old = await rocket(client)
        await append(client)
        await client.call("DELETE", "/broker/topics/r", ok=200)
        assert await rocket(client) != old
        assert client.node.rocket.memory.used_bytes == 0
        await client.post("/broker/topics", {"name": "s", "partitions": 1})
        assert (await client.get(f"/broker/topics/s/0/records?epoch={old}", ok=409))["epoch"] is None
        assert (await client.post(f"/broker/topics/s/produce?epoch={old}", b"v", ok=409))["error"] == "epoch_changed"


@pytest.mark.slow
async def test_rk2_two_nodes_never_generate_the_same_epoch() -> None:
    names = set()
    for _ in range(3):
        async with running() as client:
            names.add(await rocket(client))
    assert len(names) == 3


# -- the log ----------------------------------------------------------------------------------------------------
async def test_rk1_only_topic_metadata_is_logged() -> None:
    async with running() as client:
        await rocket(client)
        before = client.node.broker.store.last_index
        state = client.node.broker.state.state_hash
        await append(client, query="partition=0&idempotency_key=k")
        await client.produce("r", b"a", b"b")
        await client.post("/broker/commit", {"topic": "r", "group": "g", "partition": 0, "offset": 1})
        await client.post("/broker/delete-before", {"topic": "r", "partition": 0, "before_offset": 1})
        await client.get("/broker/consume/r/g/0")
        assert client.node.broker.store.last_index == before and client.node.broker.state.state_hash == state
        tags = [
            type(command)
            for entry in client.node.broker.store.read_entries(1, before, 1 << 20)
            if entry.kind is EntryKind.BLOCK
            for *_, command in decode_block(entry.payload)
        ]
        assert tags == [SetIdempotencyPolicy, RequireLevel, RequireLevel, CreateTopic]  # the floor, then the newest level
        assert client.node.broker.state.groups.committed == {}


# -- memory -------------------------------------------------------------------------------------------------------
async def test_rk4_full_memory_is_429_and_sealed_topics_keep_working() -> None:
    async with running(topics__rocket_memory_bytes=65536) as client:
        await rocket(client)
        await client.post("/broker/topics", {"name": "s", "partitions": 1})
        taken = 0
        while (reply := await client.call("POST", "/broker/topics/r/produce", b"x" * 5000)).status == 200:
            taken += 1
        assert 8 <= taken <= 13
        assert reply.status == 429 and reply.json()["error"] == "memory_full" and reply.json()["outcome"] == "not_applied"
        assert reply.headers[b"retry-after"] == b"1"
        assert (await client.post("/broker/topics/s/produce", b"v"))["durable"] is False, "the memory store, but it is taken"
        assert (await client.get("/broker/topics/r/0/records?limit=1"))["high_watermark"] == taken
        await client.post("/broker/delete-before", {"topic": "r", "partition": 0, "before_offset": taken})
        assert (await append(client))["offset"] == taken
        too_large = await append(client, b"x" * 65536, ok=413)
        assert too_large["error"] == "payload_too_large"
        text = (await client.call("GET", "/metrics")).body.decode()
        assert "ayder_rocket_refused_total 1.0" in text and "ayder_rocket_memory_limit_bytes 65536.0" in text


async def test_a_rocket_topic_with_a_size_limit_drops_its_oldest_records() -> None:
    async with running() as client:
        await rocket(client, retention={"max_bytes": 100})
        for at in range(50):
            assert (await append(client, b"%010d" % at))["offset"] == at
        page = await client.get("/broker/topics/r/0/records")
        assert [message["offset"] for message in page["messages"]] == list(range(40, 50)) and page["log_start_offset"] == 40
        gone = await client.get("/broker/topics/r/0/records?offset=3", ok=416)
        assert (gone["log_start_offset"], gone["high_watermark"]) == (40, 50)
        await client.post("/broker/retention", {"topic": "r", "max_bytes": 30})
        client.node.rocket.sweep()
        described = (await client.get("/broker/topics/r"))["partitions"][0]
        assert (described["log_start_offset"], described["bytes"]) == (47, 30)
        assert described["retention"] == {"ttl_ms": 0, "max_bytes": 30}


async def test_a_rocket_topic_expires_old_records() -> None:
    async with running() as client:
        await rocket(client, retention={"ttl_ms": 1})
        await append(client)
        with trio.fail_after(30):
            while (await client.get("/broker/topics/r"))["partitions"][0]["log_start_offset"] == 0:
                await trio.sleep(0.02)
        assert client.node.rocket.memory.used_bytes == 0


# -- topics, groups -----------------------------------------------------------------------------------------------
async def test_rk5_a_topic_never_changes_its_storage() -> None:
    async with running() as client:
        await rocket(client)
        await client.post("/broker/topics", {"name": "s", "partitions": 1})
        for name, other in (("r", "sealed"), ("s", "rocket")):
            clash = await client.post("/broker/topics", {"name": name, "storage": other}, ok=409)
            assert clash["error"] == "topic_exists" and clash["storage"] != other
            assert (await client.post("/broker/topics", {"name": name}))["created"] is False, "unsaid, it keeps its own"
        assert (await client.get("/broker/topics/s"))["storage"] == "sealed"
        listed = (await client.get("/broker/topics"))["topics"]
        assert [(one["topic"], one["storage"]) for one in listed] == [("r", "rocket"), ("s", "sealed")]


async def test_a_rocket_topic_ignores_the_write_mode() -> None:
    async with running() as client:
        body = {"name": "r", "storage": "rocket", "write_mode": "sync-all"}
        assert (await client.post("/broker/topics", body, ok=400))["parameter"] == "write_mode"


async def test_rocket_can_be_the_default_storage() -> None:
    async with running(topics__default_storage="rocket") as client:
        first = await client.post("/broker/topics/fresh/produce", b"v")
        assert first["mode"] == "rocket" and first["offset"] == 0
        assert (await client.post("/broker/topics", {"name": "s", "storage": "sealed"}))["created"] is True
        assert (await client.post("/broker/topics/s/produce", b"v"))["mode"] == "memory"


async def test_groups_commit_in_memory_and_resume_after_the_commit() -> None:
    async with running() as client:
        epoch = await rocket(client)
        await client.produce("r", b"a", b"b", b"c")
        commit = {"topic": "r", "group": "g", "partition": 0}
        done = await client.post("/broker/commit", commit | {"offset": 1, "epoch": epoch})
        assert done == {"ok": True, "ignored": False, "batch_id": 0, "durable": False, "epoch": epoch}
        assert (await client.post("/broker/commit", commit | {"offset": 0}))["ignored"] is True
        page = await client.get("/broker/consume/r/g/0")
        assert [message["value"] for message in page["messages"]] == ["c"] and page["committed_offset"] == 1
        assert (await client.post("/broker/commit", commit | {"offset": 4}, ok=409))["error"] == "offset_out_of_range"
        await client.post("/broker/topics", {"name": "s", "partitions": 1})
        await client.post("/broker/topics/s/produce", b"v")
        mixed = [commit | {"offset": 2}, commit | {"topic": "s", "offset": 0}]
        assert (await client.post("/broker/commit", mixed, ok=400))["parameter"] == "topic"
        await client.post("/broker/commit", mixed[1])
        both = await client.post("/broker/commit", [mixed[0], mixed[0]])
        assert [each["ignored"] for each in both["results"]] == [False, False]
        described = await client.get("/broker/groups/g")
        assert [(one["topic"], one["committed_offset"], one["lag"]) for one in described["partitions"]] == [
            ("r", 2, 0),
            ("s", 0, 0),
        ]
        assert (await client.get("/broker/groups"))["groups"] == [{"group": "g", "partitions": 2}]


async def test_a_retry_with_an_idempotency_key_is_deduplicated_within_the_epoch() -> None:
    async with running() as client:
        await rocket(client)
        first = await append(client, b"v", "partition=0&idempotency_key=k")
        assert await append(client, b"v", "partition=0", idempotency_key="k") == first | {"duplicate": True}
        reused = await append(client, b"other", "partition=0&idempotency_key=k", ok=422)
        assert reused["error"] == "idempotency_key_reused"
        lines = "/broker/topics/r/produce-ndjson?partition=0&idempotency_key=batch"
        batch = await client.post(lines, b"a\nb\n")
        assert await client.post(lines, b"a\nb\n") == batch | {"duplicate": True}
        assert (await client.get("/broker/topics/r"))["partitions"][0]["high_watermark"] == 3


async def test_durable_latency_excludes_rocket_topics() -> None:
    async with running() as client:
        await rocket(client)
        await append(client)
        await client.post("/broker/topics", {"name": "s", "partitions": 1})
        await client.post("/broker/topics/s/produce", b"v")
        text = (await client.call("GET", "/metrics")).body.decode()
        assert "ayder_commit_latency_seconds_count 1.0" in text
        assert 'ayder_http_route_requests_total{route="/broker/topics/{topic}/produce (rocket)",status="200"} 1.0' in text
        assert 'ayder_topic_records_in_total{topic="r"} 1.0' in text


async def test_rk4_a_busy_log_delays_large_groups_of_responses_but_not_small_ones(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    poller, released = Poller(), list[float]()
    rocket = _idle_rocket_topics(poller)
    busy = False
    monkeypatch.setattr(Proposals, "queued_blocks", property(lambda _: int(busy)))
    async with trio.open_nursery() as nursery:
        for task in rocket.tasks():
            nursery.start_soon(task.run)
        nursery.start_soon(poller.run)
        for busy, calls in ((False, 50), (True, 5), (True, 50)):
            began = trio.current_time()
            for _ in range(calls):
                rocket.hold(SimpleNamespace(release=lambda: released.append(trio.current_time())))
            await trio.sleep(1)
            held_s = 0.001 if busy and calls > 8 else 0.0
            assert released == [pytest.approx(began + held_s)] * calls
            released.clear()
        nursery.cancel_scope.cancel()


def _idle_rocket_topics(poller: Poller) -> RocketTopics:
    config = load_config({"storage.log": "memory"}, {}, "")
    broker = broker_on(cast(LogStore, SimpleNamespace(survives_restart=False)), config)
    return RocketTopics(
        config=config,
        state=broker.state,
        proposals=broker.proposals,
        proposer=broker.proposer,
        wakeups=broker.wakeups,
        group_activity=broker.group_activity,
        produced=broker.produced,
        supervisor=Supervisor(),
        call_at_end=poller.call_at_end,
        clock_ms=lambda: 0,
        new_epoch=lambda: "e",
    )
