"""The kinds of single-record produce requests that wrk sends, and a node with the tokens and topics for them."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from bench import wrk
from bench.node import Node, fresh_directory

TOPICS = 20
UNLIMITED, LIMITED = "unlimited-0123456789abcdef", "limited-0123456789abcdef"


class Workload(NamedTuple):
    """One kind of request. ``features`` are defined in ``load.lua``."""

    features: str = ""
    token: str = UNLIMITED
    topics: int = 1


WORKLOADS = {
    '"app"': Workload(wrk.APP, LIMITED),
    '"app" with an idempotency key': Workload(f"{wrk.APP},idempotency_key", LIMITED),
    '"app" with an idempotency key, to 20 topics': Workload(f"{wrk.APP},idempotency_key", LIMITED, TOPICS),
    "Minimal": Workload(),
}


def tokens_setting() -> str:
    """Return ``auth.tokens`` with tokens that have no limits, and one whose limits are never reached."""
    limits = {"dev": {}, UNLIMITED: {}, LIMITED: {"requests_per_second": 10**6, "daily": 10**9}}
    return json.dumps(
        [
            {"name": token.partition("-")[0], "sha256": hashlib.sha256(token.encode()).hexdigest(), "scopes": ["*"], **limit}
            for token, limit in limits.items()
        ]
    )


def create_topics(node: Node) -> None:
    for number in range(TOPICS):
        node.create_topic(f"t{number}", 4)


def record_counts(node: Node) -> list[int]:
    """Return the number of records in each partition of the benchmark's topics."""
    topics = [json.loads(node.call("GET", f"/broker/topics/t{number}")[0]) for number in range(TOPICS)]
    return [partition["high_watermark"] for topic in topics for partition in topic["partitions"]]


@contextmanager
def started_node(root: Path, workers: int = 0) -> Iterator[Node]:
    """Run a node with the benchmark's tokens and topics."""
    with fresh_directory(root) as directory, Node(directory, auth__tokens=tokens_setting(), http__workers=workers) as node:
        create_topics(node)
        yield node


def start(node: Node, workload: Workload, connections: int, seconds: int) -> wrk.Run:
    targets = [f"/broker/topics/t{number}/produce" for number in range(workload.topics)]
    request = {"METHOD": "POST", "BODY_LINE": wrk.VALUE, "TOKEN": workload.token, "FEATURES": workload.features}
    return wrk.start(node.url, targets, connections=connections, seconds=seconds, **request)


def measure(node: Node, workload: Workload, connections: int, seconds: int) -> tuple[wrk.Seen, float]:
    """Return wrk's result and the node's CPU time per request, in microseconds."""
    before = node.cpu_s()
    seen = start(node, workload, connections, seconds).result()
    if seen.failed:
        raise RuntimeError(f"{seen.failed} requests failed: {node.log}")
    return seen, 1e6 * (node.cpu_s() - before) / seen.requests
