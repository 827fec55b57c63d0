"""A log and a KV store that exceed the memory limit can be written, read after a restart, backed up and restored.

The limit is ``RLIMIT_DATA``, which covers the heap and all private writable memory. It excludes the LMDB map and other
file-backed pages, whereas ``RLIMIT_AS`` would count the whole map.
"""

from __future__ import annotations

import http.client
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.server import Server
from tests.support.waiting import HANG_S
from tests.system.chaos.http_client import Blocking

pytestmark = [pytest.mark.chaos, pytest.mark.slow, pytest.mark.soak, pytest.mark.xdist_group("more than memory")]

LIMIT_BYTES = 192 << 20
STACK_BYTES = 1 << 20
LOG_BYTES = 9 * LIMIT_BYTES // 8  # the KV store gets the same amount; the interpreter alone uses a third of the limit
VALUE_BYTES = 256 << 10
BATCH = 12
LIMITED = ["prlimit", f"--data={LIMIT_BYTES}", f"--stack={STACK_BYTES}", sys.executable, "-m", "ayder"]


def value_of(number: int) -> bytes:
    return (b"%08d " % number).ljust(VALUE_BYTES, b"v")


def produce(client: Blocking, count: int) -> None:
    """Produce ``count`` records in batches."""
    client.post("/broker/topics", {"name": "t", "partitions": 1})
    for first in range(0, count, BATCH):
        values = b"\n".join(value_of(number) for number in range(first, min(count, first + BATCH)))
        reply = client.request("POST", "/broker/topics/t/produce-ndjson?partition=0", values)
        assert reply.status == 200, reply


def put(client: Blocking, count: int) -> None:
    for number in range(count):
        reply = client.request("PUT", f"/kv/ns/{number}", value_of(number))
        while reply.status == 503:  # backpressure while the KV store flushes
            reply = client.request("PUT", f"/kv/ns/{number}", value_of(number))
        assert reply.status == 200, reply


def check(client: Blocking, count: int) -> None:
    """Verify the first ``count`` records and keys."""
    offset = 0
    while offset < count:
        page = client.get(f"/broker/topics/t/0/records?offset={offset}&limit=100&max_bytes=1000000")
        for message in page["messages"]:
            assert message["offset"] == offset and message["value"].encode() == value_of(offset)
            offset += 1
    for number in range(count):
        reply = client.request("GET", f"/kv/ns/{number}", headers={"Accept": "application/octet-stream"})
        assert reply.status == 200 and reply.body == value_of(number), number


def download(url: str, path: Path) -> None:
    with closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=300)) as connection, path.open("wb") as file:
        connection.request("GET", "/admin/backup", headers={"Authorization": "Bearer dev"})
        answer = connection.getresponse()
        assert answer.status == 200, answer.read()
        while piece := answer.read(1 << 20):
            file.write(piece)


def limited(directory: Path, **settings: object) -> Server:
    return Server(
        directory,
        storage__segment_bytes=16 << 20,
        storage__segment_blocks=10_000,
        storage__preallocate_bytes=1 << 20,
        storage__tail_cache_bytes=16 << 20,
        http__max_bodies_in_flight_bytes=16 << 20,
        kv__map_bytes=2 << 30,
        kv__max_overlay_bytes=16 << 20,
        logging__level="info",
        **settings,  # type: ignore[arg-type]
    )


COUNT = LOG_BYTES // VALUE_BYTES


@pytest.fixture(scope="module")
def filled(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """Provide a stopped node whose log and KV store were written under the memory limit."""
    with limited(tmp_path_factory.mktemp("large")) as server:
        client = client_of(server.start(command=LIMITED))
        produce(client, COUNT)
        put(client, COUNT)
        assert server.terminate() == 0
        yield server


@pytest.fixture(scope="module")
def archive(filled: Server) -> Path:
    """Restart the node, check all its data, and provide a backup of it."""
    url, path = filled.start(command=LIMITED), filled.data.parent / "b.tar"
    check(client_of(url), COUNT)
    download(url, path)
    check(client_of(url), 20)
    assert filled.terminate() == 0
    return path


def test_all_data_is_readable_after_a_restart_and_can_be_backed_up(archive: Path) -> None:
    assert archive.stat().st_size > 2 * LOG_BYTES


def test_the_backup_is_restored_and_read(filled: Server, archive: Path) -> None:
    target = filled.data.parent / "r"
    command = [*LIMITED, "restore", str(archive), "--data", str(target / "data"), "--set", f"raft.node_id={filled.node_id}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    with limited(target, raft__node_id=filled.node_id) as copy:
        check(client_of(copy.start(command=LIMITED)), COUNT)


def client_of(url: str) -> Blocking:
    return Blocking(int(url.rpartition(":")[2]))


def test_the_memory_limit_is_enforced() -> None:
    """A process that holds the whole log in memory fails, so the other tests would fail if the node did so."""
    words = [*LIMITED[:-2], "-c", f"kept = bytearray({LOG_BYTES})"]
    done = subprocess.run(words, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode != 0 and "MemoryError" in done.stderr
