"""Continuous queries in a cluster: the leader runs them, the next leader resumes them, and each window is emitted once."""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from typing import Any

import pytest
import trio

from tests.streams.stream_requests import records
from tests.support.in_process import Client
from tests.support.three_nodes import Cluster, change_leader, three_nodes
from tests.support.waiting import until

COUNT: dict[str, Any] = {
    "source": {"topic": "clicks", "partition": 0},
    "aggregate": {"group_by": ["user"]},
    "window": {"type": "tumbling", "size_ms": 20, "time_field": "at"},
    "idle_ms": 0,
    "into": {"topic": "counts", "kv": "counts"},
}


class Producing:
    """Produces clicks to the leader in time order, retrying unanswered batches with the same idempotency key."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.at = 0
        self.stopped = False

    async def run(self) -> None:
        while not self.stopped:
            values = [{"user": "abc"[number % 3], "at": self.at + number} for number in range(10)]
            await self.send(values)
            self.at += 10
            await trio.sleep(0.005)

    async def send(self, values: list[Any]) -> None:
        body = b"\n".join(json.dumps(value).encode() for value in values)
        target = f"/broker/topics/clicks/produce-ndjson?partition=0&idempotency_key=k{values[0]['at']}"
        while True:
            reply = None
            with contextlib.suppress(KeyError), trio.move_on_after(0.4):  # a node that was stopped never answers
                reply = await self._cluster.leader.call("POST", target, body)
            if reply is not None and reply.status == 200:
                return
            await trio.sleep(0.02)


@pytest.mark.slow
async def test_each_window_is_emitted_once_across_leader_changes(tmp_path: Any) -> None:
    async with three_nodes(tmp_path) as cluster, trio.open_nursery() as nursery:
        leader = cluster.leader
        for topic in ("clicks", "counts"):
            await leader.post("/broker/topics", {"name": topic, "partitions": 2})
        await leader.call("PUT", "/streams/c", COUNT, ok=200)
        producing = Producing(cluster)
        nursery.start_soon(producing.run)
        for crash in (False, True, False, True):
            before = producing.at
            await until(lambda before=before: producing.at > before + 100)  # type: ignore[misc]
            await change_leader(cluster, crash=crash)
        before = producing.at
        await until(lambda: producing.at > before + 100)
        producing.stopped = True
        await until(lambda: not nursery.child_tasks)
        await producing.send([{"user": "end", "at": 1_000_000}])
        leader = await cluster.settle()
        await until_all_is_read(cluster)
        counts = Counter({(row["key"], row["window"]["start_ms"]): row["count"] for row in await records(leader, "counts")})
        rows = len(await records(leader, "counts"))
        expected = Counter((f"user={'abc'[at % 10 % 3]}", at // 20 * 20) for at in range(producing.at))
        assert counts == expected and rows == len(expected)
        leader = await cluster.settle()
        hashes = {client.node.broker.state.state_hash for client in cluster.clients.values()}
        hashes |= {client.node.broker.state.kv.state_hash for client in cluster.clients.values()}
        assert len(hashes) == 2, "one of the state, one of the keys"


async def until_all_is_read(cluster: Cluster) -> None:
    with trio.fail_after(20):
        while True:
            status = await cluster.leader.get("/streams/c")
            if status["lag"] == 0 and status["watermark_ms"] == 1_000_000:
                return
            await trio.sleep(0.05)


@pytest.mark.slow
async def test_only_the_leader_runs_queries_and_followers_report_progress() -> None:
    async with three_nodes(cluster__forward=False) as cluster:
        leader = cluster.leader
        await leader.post("/broker/topics", {"name": "clicks", "partitions": 1})
        await leader.call("PUT", "/streams/c", COUNT, ok=200)
        await leader.produce("clicks", b'{"user":"a","at":1}')
        await until(lambda: 1 in leader.node.broker.state.streams.by_name["c"].next_offsets.values())
        await cluster.settle()
        assert leader.node.streams.running == 1
        for follower in cluster.followers:
            assert follower.node.streams.running == 0
            assert (await follower.call("PUT", "/streams/d", COUNT)).status == 307
            local = await follower.get("/streams/c?consistency=local")
            assert (local["records_in"], local["state"], local["inputs"][0]["next_offset"]) == (1, "running", 1)


@pytest.mark.slow
async def test_a_paused_query_stays_paused_under_the_next_leader() -> None:
    async with three_nodes() as cluster:
        leader: Client = cluster.leader
        await leader.post("/broker/topics", {"name": "clicks", "partitions": 1})
        await leader.call("PUT", "/streams/c", COUNT, ok=200)
        await leader.post("/streams/c/pause")
        await change_leader(cluster, crash=False)
        leader = await cluster.settle()
        assert (await leader.get("/streams/c"))["state"] == "paused"
        assert leader.node.streams.running == 0
