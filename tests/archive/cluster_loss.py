"""Destroys a whole cluster while clients write, restores it from its archive, and measures the acknowledged data that was lost.

The leader is killed once beforehand, so that another node continues the archive. Each record's value is its sequence number,
which makes gaps and changes obvious.
"""

from __future__ import annotations

import random
import subprocess
import sys
import threading
import time
from pathlib import Path

import attrs

from tests.support.server import Server
from tests.support.waiting import HANG_S, wait_for
from tests.system.chaos.http_client import Blocking
from tests.system.cluster.local import Cluster, NodeStatus

__all__ = ["Burnt", "burn"]

WRITES = 60
"""Minimum number of records, half of which are written before the leader is killed."""


@attrs.frozen
class Burnt:
    """The result of one run: the records written and the records restored."""

    acknowledged: int
    restored: int
    lost_s: float
    """Age of the oldest missing acknowledged record when the cluster was destroyed; 0 if none is missing."""
    changes_of_leader: int
    archived: int
    """Records that had been acknowledged at a log index which the leader later reported as archived."""


class Writer:
    """A client that writes consecutive numbers and records when each was acknowledged."""

    def __init__(self, cluster: Cluster) -> None:
        self.acknowledged_at: list[float] = []
        self._cluster = cluster
        self._stopping = False
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        number = 0
        while not self._stopping:
            target = f"/broker/topics/t/produce?partition=0&idempotency_key={number}"
            if self._cluster.call_until_done("POST", target, b"%d" % number).status == 200:
                self.acknowledged_at.append(time.monotonic())
                number += 1

    def wait(self, count: int) -> None:
        """Wait until the given number of writes has been acknowledged."""
        while len(self.acknowledged_at) < count:
            assert self._thread.is_alive(), "nobody writes any more"
            time.sleep(0.02)

    def stop(self) -> None:
        """Stop the writer and wait for it to finish."""
        self._stopping = True
        self._thread.join()


def restore(url: str, directory: Path, *flags: str) -> str:
    """Run ``ayder restore`` as a subprocess and return its output."""
    words = [sys.executable, "-m", "ayder", "restore", url, "--data", str(directory), *flags]
    done = subprocess.run(words, capture_output=True, text=True, timeout=HANG_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def wait_archived(cluster: Cluster) -> None:
    """Wait until the archive has the entries that are applied now."""

    def leader_status() -> NodeStatus | None:
        leader = cluster.leader()
        status = cluster.status_of(leader) if leader else None
        return status if status and status.role == "leader" else None

    wanted = wait_for(leader_status, "there is no leader").applied_index

    def is_archived() -> bool:
        before = leader_status()
        if before is None:
            return False
        lag = cluster.client(before.leader).metric("ayder_archive_lag_entries")
        after = leader_status()
        has_led_throughout = after is not None and after.term == before.term  # a deposed leader reports no lag
        return has_led_throughout and before.applied_index - lag >= wanted

    wait_for(is_archived, "the archive does not catch up")


def burn(directory: Path, seed: int, seconds: float, interval_ms: int) -> Burnt:
    """Write for the given time, killing one leader along the way, then kill all nodes and restore one from the archive."""
    chance = random.Random(seed)
    archive = directory / "archive"
    archive.mkdir(parents=True)
    url = f"file://{archive}"
    settings = {"archive__url": url, "archive__interval_ms": interval_ms, "archive__copy_bytes": 1 << 20}
    with Cluster(directory, stable_leader=False, **settings) as cluster:
        cluster.start()
        cluster.call("POST", "/broker/topics", b'{"name":"t","partitions":1}')
        first = cluster.wait_leader()
        writer = Writer(cluster)
        try:
            time.sleep(seconds * chance.uniform(0.2, 0.6))
            writer.wait(WRITES // 2)
            cluster.kill(first)
            second = cluster.wait_leader()
            cluster.start(first)
            archived = len(writer.acknowledged_at)
            wait_archived(cluster)
            time.sleep(seconds * chance.uniform(0.4, 0.6))
            writer.wait(WRITES)
        finally:
            writer.stop()
        cluster.kill()
        burnt_at = time.monotonic()
    node = Server(directory / "new", raft__node_id="new")
    restore(url, node.data, "--new-cluster", "--set", "raft.node_id=new")
    with node:
        node.start()
        values = read_all(Blocking(node.port))
    assert values == [str(number) for number in range(len(values))], "a hole, or something twice"
    missing = writer.acknowledged_at[len(values) :]
    return Burnt(
        len(writer.acknowledged_at), len(values), burnt_at - missing[0] if missing else 0.0, int(first != second), archived
    )


def read_all(client: Blocking) -> list[str]:
    """Return the record values of the partition."""
    values: list[str] = []
    while True:
        page = client.get(f"/broker/topics/t/0/records?offset={len(values)}&limit=10000")
        if not page["count"]:
            return values
        values += [message["value"] for message in page["messages"]]
