"""Deletions free space on a full disk while another process takes every free byte as fast as it can (S-9).

Each test waits until the node's files have shrunk while the other process is still running. That process then has all of the
freed space, so a last deletion after it has stopped must make the node writable again.
"""

from __future__ import annotations

import base64
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.server import Server
from tests.support.small_disks import resize
from tests.support.waiting import wait_for
from tests.system.chaos.http_client import Blocking
from tests.system.cluster.local import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow, pytest.mark.soak]

MIB = 1 << 20
RECORD = b"x" * 100_000
BEYOND_FULL = 5
"""Records that the other members accept while one is full. It must store them in its reserve before it reaches a deletion."""
DEFAULTS = {
    "storage__segment_bytes": 64 * MIB,
    "storage__segment_blocks": 32_768,
    "storage__preallocate_bytes": 8 * MIB,
    "storage__reserve_bytes": MIB,
}
COMPETITOR = """
import os, sys, time
fd = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
data = bytes(65536)
while True:
    try:
        os.write(fd, data)
    except OSError:
        if pause_s := float(sys.argv[2]):
            time.sleep(pause_s)
"""


@pytest.fixture
def disk(small_disk: Path) -> Path:
    resize(small_disk, "48m")
    return small_disk


@contextmanager
def competitor(disk: Path, *, pause_s: float = 0) -> Iterator[None]:
    with subprocess.Popen([sys.executable, "-c", COMPETITOR, str(disk / "other"), str(pause_s)]) as process:
        try:
            wait_for(lambda: not os.statvfs(disk).f_bavail, "the disk fills up")
            yield
        finally:
            process.kill()


def segment_bytes(disk: Path) -> int:
    with suppress(FileNotFoundError):  # a segment was removed while they were listed
        return sum(path.stat().st_size for path in disk.glob("data/log/seg-*.log"))
    return segment_bytes(disk)


def produce(client: Blocking, topic: str, value: bytes = RECORD) -> int:
    return client.request("POST", f"/broker/topics/{topic}/produce?partition=0", value).status


def write_three_topics(client: Blocking, disk: Path, *, interleaved: bool = False) -> None:
    """Write 8 MB to each of three topics."""
    for number in range(240):
        assert produce(client, "abc"[number % 3 if interleaved else number // 80]) == 200
    wait_for_reserve(disk)


def wait_for_reserve(disk: Path) -> None:
    """Wait until the reserve has its full size. It is resized only every few seconds, and a smaller one may not suffice."""
    log = disk / "data/log"

    def largest_segment_bytes() -> int:
        # A segment's file includes preallocated space until it is sealed, and the newest segment is never sealed.
        return max(path.stat().st_size for path in sorted(log.glob("seg-*.log"))[:-1])

    wait_for(lambda: (log / "reserve").stat().st_size > largest_segment_bytes(), "the reserve grows with the segments")


def first_segment(disk: Path) -> Path:
    """Return the only segment that deleting topic ``a`` can free while the other process runs.

    The rest of that topic shares a segment with ``b``, and compaction waits until the other process has stopped.
    """
    path = min(disk.glob("data/log/seg-*.log"))
    assert path.stat().st_size > 2 * MIB
    return path


def use_up_preallocated_space(client: Blocking) -> None:
    for size in (100_000, 2000, 100):
        while produce(client, "c", RECORD[:size]) == 200:
            pass


def delete(client: Blocking, topic: str, how: str = "topic") -> None:
    if how == "topic":
        reply = client.request("DELETE", f"/broker/topics/{topic}")
    else:
        reply = client.request("POST", "/broker/retention", json.dumps({"topic": topic, "max_bytes": 1}).encode())
    assert reply.status == 200, reply


def check_third_topic(client: Blocking) -> None:
    for offset in range(80):
        (message,) = client.get(f"/broker/topics/c/0/records?offset={offset}&limit=1")["messages"]
        assert (message["offset"], message["value"]) == (offset, RECORD.decode())


@pytest.mark.parametrize("case", ["topic", "retention", "interleaved", "restart", "few keys", "many keys"])
def test_deleted_records_free_their_space(disk: Path, tmp_path: Path, case: str) -> None:
    # The keys cannot be flushed, and must be exported before any segment is removed. Twenty exceed an eighth of the reserve.
    keys = {"few keys": 4, "many keys": 20}.get(case, 0)
    needs_large_copy = case in ("interleaved", "many keys")  # which waits until the other process has stopped
    with Server(tmp_path / "node", **DEFAULTS) as server:
        server.data = disk / "data"
        server.start()
        client = Blocking(server.port)
        write_three_topics(client, disk, interleaved=case == "interleaved")
        with competitor(disk):
            for number in range(keys):
                reply = client.request("PUT", f"/kv/n/{number}", RECORD[:30_000])
                # Writes are rejected once a flush has failed, and there is nothing to flush before the first key.
                assert reply.status == 200 or (reply.status == 503 and number > 0), reply
            use_up_preallocated_space(client)
            time.sleep(3)  # the log cleaner sees the full disk and has nothing to free yet
            before, first = segment_bytes(disk), first_segment(disk)
            delete(client, "a", "retention" if case == "retention" else "topic")
            for _ in range(3 if case == "restart" else 0):
                server.kill()
                server.start()
                client = Blocking(server.port)
                produce(client, "c")
            if not needs_large_copy:
                wait_for(lambda: not first.exists(), "the first segment is removed")
            time.sleep(6)
        wait_for(lambda: segment_bytes(disk) < before - 6 * MIB, "the segments shrink")
        delete(client, "b")
        wait_for(lambda: produce(client, "c") == 200, "writes are accepted again")
        check_third_topic(client)
        if keys:
            assert base64.b64decode(client.get("/kv/n/0")["value"]) == RECORD[:30_000]


def test_deleted_keys_free_their_part_of_the_log(disk: Path, tmp_path: Path) -> None:
    with Server(tmp_path / "node", kv__history_bytes=MIB, **DEFAULTS) as server:
        server.data = disk / "data"
        server.start()
        client = Blocking(server.port)
        assert produce(client, "c") == 200
        for number in range(100):
            assert client.request("PUT", f"/kv/n/{number}", RECORD).status == 200
        resize(disk, "96m")  # the KV files vary in size, and the reserve takes at most half of the space that they leave
        time.sleep(3)
        assert produce(client, "c") == 200  # an idle node does not resize its reserve
        wait_for_reserve(disk)
        with competitor(disk):
            use_up_preallocated_space(client)
            time.sleep(3)
            before = segment_bytes(disk)
            for number in range(1, 100):
                assert client.request("DELETE", f"/kv/n/{number}").status == 200
            wait_for(lambda: segment_bytes(disk) < before - 6 * MIB, "the segments shrink")
        server.kill()
        server.start()
        assert [Blocking(server.port).request("GET", f"/kv/n/{number}").status for number in (0, 1)] == [200, 404]


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_cluster_member_frees_its_disk(disk: Path, tmp_path: Path, role: str) -> None:
    with Cluster(tmp_path / "cluster", **DEFAULTS) as cluster:
        cluster.nodes["n1"].data = disk / "data"
        cluster.start()

        def on_leader() -> Blocking:
            return cluster.client(cluster.wait_leader())

        def has_role() -> bool:
            if (cluster.wait_leader() == "n1") == (role == "leader"):
                return True
            on_leader().request("POST", "/ha/transfer", json.dumps({"node_id": "n1" if role == "leader" else "n2"}).encode())
            return False

        def warnings() -> list[str]:
            return cluster.client("n1").request("GET", "/ready").json.get("warnings")

        wait_for(has_role, f"n1 becomes the {role}")
        write_three_topics(on_leader(), disk)
        with competitor(disk, pause_s=0.005):  # without a pause, it can take the reserve that the member needs to catch up
            wait_for(lambda: produce(on_leader(), "c") and warnings(), "the member's preallocated space is used up")
            for _ in range(BEYOND_FULL):
                produce(on_leader(), "c")
            time.sleep(3)
            first = first_segment(disk)  # the total size proves nothing, because the member catches up in the freed space
            wait_for(lambda: on_leader().request("DELETE", "/broker/topics/a").status == 200, "the deletion is accepted")
            wait_for(lambda: not first.exists(), "the first segment is removed")
        delete(on_leader(), "b")
        wait_for(lambda: produce(on_leader(), "c") == 200, "writes are accepted")
        wait_for(lambda: not warnings(), "the member has space again")
