"""What large state costs one node in memory and CPU time. The kinds of state are those of the size test."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

import trio

from bench import timed_node
from bench.node import Node, fresh_directory
from tests.support.waiting import wait_for
from tests.system.size import kinds
from tests.system.size.api import Api, checkpoint_bytes

STATES = {
    "partitions with full idempotency windows": (kinds.FullWindows, 640),
    "topics, each with a group and a queue": (kinds.Topics, 9990),
    "consumer groups": (kinds.Groups, 99_000),
    "packed records": (kinds.PackedRecords, 500_000),
    "delayed jobs": (kinds.DelayedJobs, 300_000),
    "dead letters": (kinds.DeadLetters, 100_000),
    "KV keys": (kinds.KvKeys, 200_000),
    "groups of a continuous query": (kinds.QueryGroups, 200_000),
    "records waiting in a join": (kinds.JoinRecords, 500_000),
}
TTL_S = 4


class Size(NamedTuple):
    running_mb: float
    checkpoint_mb: float
    start_mb: float
    start_s: float
    turn_s: float
    collection_s: float


@contextmanager
def _new_node(root: Path) -> Iterator[tuple[Node, Api]]:
    with fresh_directory(root) as directory, Node(directory, program=timed_node.PROGRAM) as node:
        yield node, Api.in_threads(lambda *request: node.call(*request)[0])


def _cpu_s(node: Node, operation: Callable[..., Awaitable[object]], *arguments: object) -> float:
    before = node.cpu_s()
    trio.run(operation, *arguments)
    return node.cpu_s() - before


def measure(root: Path, kind: type[kinds.Kind], count: int) -> Size:
    """Fill a node, restart it and use it. Stalls count whenever the node is ready."""
    with _new_node(root) as (node, api):
        state = kind(api, count)
        timed_node.take_stalls(node.data)
        trio.run(state.fill)
        running_mb = node.rss_mb()
        trio.run(api.checkpoint)
        checkpoint_mb = checkpoint_bytes(node.data) / 1e6
        while_filling = timed_node.take_stalls(node.data)

        node.kill()
        node.start()
        timed_node.take_stalls(node.data)
        trio.run(state.check)
        start_s, start_mb = node.cpu_s(), node.peak_rss_mb()

        for operation in (state.scrape, state.write_elsewhere, state.erasure_elsewhere):
            trio.run(operation)
        if isinstance(state, kinds.DeadLetters):
            trio.run(state.redrive_listed, 1000)
        stalls = map(max, while_filling, timed_node.take_stalls(node.data))
        return Size(running_mb, checkpoint_mb, start_mb, start_s, *stalls)


def scrapes(root: Path, topics: int) -> tuple[float, float]:
    """Return the CPU seconds of a repeated scrape after packing, and before it."""
    with _new_node(root) as (node, api):
        trio.run(kinds.Topics(api, topics).fill_unpacked)
        before_s = median(_cpu_s(node, api.scrape) for _ in range(7))
        trio.run(api.pack)
        node.kill()  # the cache still has the unpacked records
        node.start()
        return median(_cpu_s(node, api.scrape) for _ in range(7)), before_s


def kv_expiry(root: Path, keys: int) -> tuple[float, float]:
    """Return the elapsed seconds that this many keys take to expire, and to be put. CPU time would hide any waiting."""
    with _new_node(root) as (node, api):
        began = time.perf_counter()
        trio.run(kinds.KvKeys(api, keys).fill, 1000 * TTL_S)
        put_s = time.perf_counter() - began

        remaining = node.metric("ayder_kv_ttl_keys")
        os.kill(node.pid, signal.SIGSTOP)  # so that all are due at once
        time.sleep(TTL_S)
        os.kill(node.pid, signal.SIGCONT)
        began = time.perf_counter()
        wait_for(lambda: not node.metric("ayder_kv_ttl_keys"), "the keys do not expire", 120, interval=0.05)
        return (time.perf_counter() - began) * keys / remaining, put_s


OPERATIONS = {scrapes: 1000, kv_expiry: 50_000}
"""Each function, and the size of its state."""
