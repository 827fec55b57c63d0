"""Scenario: a deposed leader may reject reads but must not return stale data (C-4, G-4, R-13).

The leader is paused and isolated from its peers. After it resumes, it considers itself the leader until its own election
timeout passes. Clients query it throughout that time.
"""

from __future__ import annotations

import json
import secrets
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import trio

from tests.support.waiting import wait_for
from tests.system.chaos.http_client import Reply
from tests.system.cluster.local import Cluster
from tests.system.cluster.proxy import open_network

QUESTIONS: dict[str, Callable[[Any], bool]] = {
    "/broker/groups/g": lambda body: body["partitions"][0]["committed_offset"] == 3,
    "/broker/groups": lambda body: len(body["groups"]) == 2,
    "/broker/topics/t": lambda body: body["partitions"][0]["high_watermark"] == 6,
    "/broker/topics": lambda body: {topic["topic"] for topic in body["topics"]} == {"t", "newer"},
    "/broker/topics/newer": lambda body: True,
    "/broker/topics/t/0/records?offset=5": lambda body: body["count"] == 1,
    "/broker/topics/newer/0/records?offset=0": lambda body: body["count"] == 0,
    "/broker/consume/t/g/0": lambda body: body["committed_offset"] == 3 and body["count"] == 2,
}


def post(cluster: Cluster, path: str, body: dict[str, object], among: list[str]) -> None:
    """Retry a write until it is acknowledged, because a busy disk may exceed the nodes' short timeout."""
    headers = {"Idempotency-Key": secrets.token_hex(6)} if "/produce" in path else {}

    def attempt() -> Reply | None:
        reply = cluster.client(cluster.wait_leader(among)).request("POST", path, json.dumps(body).encode(), headers)
        return None if reply.status in (503, 504) else reply

    reply = wait_for(attempt, f"{path} is not acknowledged")
    assert reply.status == 200, reply


def fill(cluster: Cluster, names: list[str]) -> None:
    for name in ("t",):
        post(cluster, "/broker/topics", {"name": name, "partitions": 1}, names)
    for _ in range(5):
        post(cluster, "/broker/topics/t/produce?partition=0", {}, names)
    post(cluster, "/broker/commit", {"topic": "t", "group": "g", "partition": 0, "offset": 1}, names)


def change(cluster: Cluster, others: list[str]) -> None:
    post(cluster, "/broker/commit", {"topic": "t", "group": "g", "partition": 0, "offset": 3}, others)
    post(cluster, "/broker/commit", {"topic": "t", "group": "h", "partition": 0, "offset": 0}, others)
    post(cluster, "/broker/topics/t/produce?partition=0", {}, others)
    post(cluster, "/broker/topics", {"name": "newer", "partitions": 1}, others)


def ask(cluster: Cluster, deposed: str) -> tuple[Counter[int], list[str]]:
    """Query the deposed leader until it steps down. Return the status counts and the incorrect responses."""
    statuses: Counter[int] = Counter()
    wrong = []
    deadline = time.monotonic() + 3
    while time.monotonic() < deadline and cluster.client(deposed).request("GET", "/ready").json["role"] == "leader":
        for question, right in QUESTIONS.items():
            reply = cluster.client(deposed).request("GET", question)
            statuses[reply.status] += 1
            if reply.status != 503 and not (reply.status == 200 and right(reply.json)):
                wrong.append(f"{question}: {reply.status} {reply.body.decode()[:200]}")
    return statuses, wrong


async def a_deposed_leader_serves_no_stale_reads(directory: Path) -> None:
    with Cluster(directory, http__default_produce_timeout_ms=200) as cluster:
        async with open_network(cluster.addresses, seed=1) as network:
            cluster.proxied = {names: link.port for names, link in network.links.items()}
            await trio.to_thread.run_sync(cluster.start)
            await trio.to_thread.run_sync(fill, cluster, cluster.running)
            deposed = await trio.to_thread.run_sync(cluster.wait_leader)
            others = [name for name in cluster.names if name != deposed]
            network.isolate([deposed])
            cluster.pause(deposed)
            await trio.to_thread.run_sync(change, cluster, others)
            cluster.resume(deposed)
            statuses, wrong = await trio.to_thread.run_sync(ask, cluster, deposed)
            assert wrong == []
            assert statuses[503] >= 5, f"it did not take itself for the leader long enough: {statuses}"
            network.heal()
            await trio.to_thread.run_sync(cluster.wait_agreed)
