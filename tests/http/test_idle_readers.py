"""Tasks that wait for records or KV changes are not woken by unrelated writes. The tests count task steps."""

from __future__ import annotations

from collections import Counter

import msgspec
import pytest
import trio
import trio.testing

from tests.support.in_process import Client, running
from tests.support.task_meter import metered

STREAM = {b"accept": b"text/event-stream"}
QUIET_POLLS = (
    "/kv/quiet?watch=1&wait_ms=60000",
    "/kv/busy?watch=1&wait_ms=60000&prefix=9/",
    "/kv/busy/9?watch=1&wait_ms=60000",
    "/broker/topics/busy/1/records?offset=0&wait_ms=60000",
    "/broker/topics/quiet/0/records?offset=0&wait_ms=60000",
    "/broker/consume/busy/quiet/1?wait_ms=60000",
)
QUIET_STREAMS = (
    "/kv/quiet?watch=1",
    "/kv/busy?watch=1&prefix=9/",
    "/kv/busy/9?watch=1",
    "/broker/topics/busy/1/records?offset=0",
    "/broker/topics/quiet/0/records?offset=0",
    "/broker/consume/busy/quiet/1",
)


async def be_busy(client: Client) -> None:
    """Write unrelated keys, records and commits."""
    for number in range(5):
        await client.call("PUT", f"/kv/busy/{number}", b"v", ok=200)
        await client.post("/broker/topics/busy/produce?partition=0", b"r")
        await client.post("/broker/commit", {"topic": "busy", "group": "busy", "partition": 0, "offset": number})
        await trio.testing.wait_all_tasks_blocked()


async def follow(client: Client, target: str, sent: list[bytes]) -> None:
    response = await client.ask("GET", target, headers=STREAM)
    assert response.stream is not None, response

    async def send(piece: bytes) -> None:
        sent.append(piece)
        await trio.lowlevel.checkpoint()

    await response.stream(send)


@pytest.fixture
async def frozen(mock_clock: trio.testing.MockClock) -> None:
    """The clock is frozen, so no heartbeat is due."""


@pytest.mark.sampled
@pytest.mark.usefixtures("frozen")
@pytest.mark.parametrize("target", QUIET_POLLS)
async def test_a_long_poll_is_not_woken_by_unrelated_writes(target: str) -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "busy", "partitions": 2})
        await client.post("/broker/topics", {"name": "quiet", "partitions": 1})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.get, target, name="the quiet one")
            await trio.testing.wait_all_tasks_blocked()
            with metered() as work:
                await be_busy(client)
            assert work.steps["the quiet one"] == 0 < sum(work.steps.values())
            nursery.cancel_scope.cancel()


@pytest.mark.sampled
@pytest.mark.usefixtures("frozen")
@pytest.mark.parametrize("target", QUIET_STREAMS)
async def test_a_stream_is_not_woken_by_unrelated_writes(target: str) -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "busy", "partitions": 2})
        await client.post("/broker/topics", {"name": "quiet", "partitions": 1})
        sent: list[bytes] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow, client, target, sent, name="the quiet one")
            await trio.testing.wait_all_tasks_blocked()
            with metered() as work:
                await be_busy(client)
            assert len(sent) == 1 and sent[0].startswith(b"retry: 1000\n")
            assert work.steps["the quiet one"] == 0 < sum(work.steps.values())
            nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_continuous_query_is_not_woken_by_unrelated_records(mock_clock: trio.testing.MockClock) -> None:
    def its_steps(steps: Counter[str]) -> int:
        return sum(count for name, count in steps.items() if "streams.continuous" in name)

    async with running() as client:
        for topic, partitions in (("busy", 2), ("quiet", 1), ("out", 1)):
            await client.post("/broker/topics", {"name": topic, "partitions": partitions})
        query = msgspec.json.encode({"source": {"topic": "quiet", "partition": 0}, "into": {"topic": "out"}})
        await client.call("PUT", "/streams/q", query, ok=200)
        for _ in range(3):
            await trio.testing.wait_all_tasks_blocked(0.01)
            mock_clock.jump(0.2)
        await trio.testing.wait_all_tasks_blocked(0.01)
        with metered() as work:
            await be_busy(client)
        assert its_steps(work.steps) == 0
        with metered() as work:
            await client.post("/broker/topics/quiet/produce", b"{}")
            await trio.testing.wait_all_tasks_blocked(0.01)
        assert its_steps(work.steps) > 0


async def test_a_late_change_is_found_without_scanning_earlier_ones(mock_clock: trio.testing.MockClock) -> None:
    """The watch does not rescan the unrelated changes made while it was idle, which the history no longer holds."""
    async with running(kv__history_revisions=10, kv__history_memory_bytes=0) as client:
        pages: list[dict[str, object]] = []
        sent: list[bytes] = []

        async def poll() -> None:
            pages.append(await client.get("/kv/busy/9?watch=1&wait_ms=60000"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(poll)
            nursery.start_soon(follow, client, "/kv/busy/9?watch=1", sent)
            await trio.testing.wait_all_tasks_blocked()
            for number in range(60):
                await client.call("PUT", f"/kv/busy/{100 + number}", b"v" * 1000, ok=200)
            await client.node.kv_flusher.flush()
            await client.call("PUT", "/kv/busy/9", b"v", ok=200)
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(0.5)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        assert [(page["count"], page["next_since"]) for page in pages] == [(1, 61)]
        assert b'"revision":61' in b"".join(sent)
