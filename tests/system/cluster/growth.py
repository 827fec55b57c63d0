"""Helpers that grow a cluster's log and compact its beginning, so that a follower needs a snapshot."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.calls import create, produce
from tests.system.cluster.local import Cluster

SMALL_LOG: dict[str, Any] = {
    "storage__segment_bytes": 65536,
    "storage__segment_blocks": 1000,
    "storage__follower_lag_bytes": 65536,
}


class Writer:
    """Appends records until it is told to stop; ``offsets`` maps each acknowledged value to its offset."""

    def __init__(self, cluster: Cluster, size_bytes: int = 8000) -> None:
        self._cluster = cluster
        self._filling = "v" * size_bytes
        self.offsets: dict[str, int] = {}
        self._number = 0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def write(self, count: int) -> None:
        """Write ``count`` records."""
        for _ in range(count):
            self._number += 1
            value = f"{self._number} {self._filling}"
            (self.offsets[value],) = produce(self._cluster, [value])

    def _run(self) -> None:
        while not self._stop.is_set():
            self.write(1)

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Write records continuously in a background thread during the block."""
        self._thread.start()
        try:
            yield
        finally:
            self._stop.set()
            self._thread.join(HANG_S)


def trim(cluster: Cluster, offset: int) -> None:
    body = json.dumps({"topic": "t", "partition": 0, "before_offset": offset}).encode()
    reply = cluster.call_until_done("POST", "/broker/delete-before", body)
    assert reply.status == 200, reply


def collect(cluster: Cluster, name: str) -> int:
    """Compact a node's log and return the number of bytes freed."""
    reply = cluster.client(name).request("POST", "/admin/compact", b"")
    assert reply.status == 200, reply
    return int(reply.json["freed_bytes"])


def records(cluster: Cluster, name: str, offset: int) -> dict[str, int]:
    """Return the offset of each value from ``offset`` onwards, read from one node's local state."""
    found: dict[str, int] = {}
    while True:
        body = cluster.client(name).get(f"/broker/topics/t/0/records?offset={offset}&limit=500&consistency=local")
        if not body["messages"]:
            return found
        found |= {message["value"]: message["offset"] for message in body["messages"]}
        offset = body["messages"][-1]["offset"] + 1


def metric(cluster: Cluster, name: str, metric: str) -> float:
    text = cluster.client(name).request("GET", "/metrics").body.decode()
    found = re.search(rf"^{metric} (\S+)$", text, re.MULTILINE)
    assert found, f"{metric} is not among the metrics"
    return float(found[1])


def first_index(cluster: Cluster, name: str) -> int:
    return int(cluster.client(name).get("/admin/sealed/status")["first_index"])


def wait_collected(cluster: Cluster, names: list[str], index: int) -> None:
    """Compact these nodes until none has an entry up to ``index``, so that no possible leader can send one."""

    def collected() -> bool | None:
        for name in names:
            collect(cluster, name)
        return all(first_index(cluster, name) > index for name in names) or None

    wait_for(collected, lambda: f"kept: {[first_index(cluster, name) for name in names]}")


def leave_behind(cluster: Cluster, writer: Writer) -> tuple[str, list[str], int]:
    """Kill a follower, then write and compact until the entries that it lacks are gone.

    Return the follower's name, the other nodes' names and the topic's new start offset.
    """
    create(cluster)
    writer.write(15)
    lacks = cluster.wait_agreed().commit_index
    leader = cluster.wait_leader()
    away = next(name for name in cluster.names if name != leader)
    cluster.kill(away)
    writer.write(75)
    start = 62
    trim(cluster, start)
    writer.write(25)
    others = cluster.running
    wait_collected(cluster, others, lacks + 1)
    return away, others, start


def check_identical(cluster: Cluster, writer: Writer, start: int) -> None:
    cluster.wait_agreed()
    expected = {value: offset for value, offset in writer.offsets.items() if offset >= start}
    for name in cluster.names:
        assert records(cluster, name, start) == expected, name


def checkpoints(cluster: Cluster, name: str) -> list[Path]:
    """Return a node's checkpoint files, oldest first."""
    return sorted((cluster.nodes[name].data / "checkpoints").glob("checkpoint-*.ckp"))


def rot(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 16
    path.write_bytes(data)
