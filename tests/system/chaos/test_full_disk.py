"""Real processes on a full disk, using small file systems and a file size limit.

S-9: writes are rejected as not applied, reads and ``/health`` keep working, ``/ready`` gives the reason, and no acknowledged
record is lost. Once space is available the node accepts writes again, with or without a restart.
"""

from __future__ import annotations

import os
import resource
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.ports import free_ports
from tests.support.server import Server
from tests.support.small_disks import mounted, resize
from tests.support.soak import in_soak
from tests.support.waiting import wait_for
from tests.system.chaos.http_client import Blocking, Reply
from tests.system.cluster.calls import create
from tests.system.cluster.local import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

PATIENCE_S = 30.0


def value(n: int, size: int = 2000) -> bytes:
    return f"{n} ".encode() + b"x" * size


def fill(client: Blocking, acknowledged: list[bytes], *, size: int = 2000, most: int = 3000) -> None:
    """Produce until a write is rejected because the disk is full."""
    for n in range(len(acknowledged), most):
        reply = client.request("POST", "/broker/topics/t/produce?partition=0", value(n, size))
        if reply.status != 200:
            assert (reply.status, reply.json["error"], reply.json["outcome"]) == (503, "storage_full", "not_applied"), reply
            assert "retry-after" in reply.headers
            return
        assert reply.json["offset"] == n
        acknowledged.append(value(n, size))
    raise AssertionError(f"{most} records found room")


def check_refusing(client: Blocking, acknowledged: list[bytes], *, size: int = 2000) -> None:
    """Assert that a full node is healthy, readable and ready with a warning, and that rejected writes have no effect.

    ``size`` must be the one given to ``fill``. A second after a rejection, the node accepts a smaller record if it fits.
    """

    def check_rejected(path: str, body: bytes) -> None:
        reply = client.request("POST", f"/broker/topics/t/{path}", body)
        assert (reply.status, reply.json["outcome"]) == (503, "not_applied"), reply

    def warns_after_a_rejection() -> bool:
        """Under a file size limit, the disk has free space, so the warning lasts for only a second."""
        check_rejected("produce?partition=0", value(len(acknowledged), size))
        return any("full" in warning for warning in client.get("/ready")["warnings"])

    assert client.get("/health") == {"ok": 1}
    wait_for(warns_after_a_rejection, "/ready has no warning")
    check_rejected("produce-ndjson?partition=0", b"\n".join(value(n, size) for n in range(20)))
    assert client.get("/health") == {"ok": 1}
    check_kept(client, acknowledged)


def check_kept(client: Blocking, acknowledged: list[bytes], start: int = 0) -> None:
    """Assert that the partition holds exactly the acknowledged records, in order."""
    found: list[str] = []
    offset = start
    while True:
        page = client.get(f"/broker/topics/t/0/records?offset={offset}&limit=1000")
        found += [message["value"] for message in page["messages"]]
        offset = page["next_offset"]
        if offset >= page["high_watermark"]:
            break
    assert [one.encode() for one in found] == acknowledged[start:]


def wait_writable(client: Blocking, acknowledged: list[bytes]) -> None:
    """Retry a write until it is accepted."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        n = len(acknowledged)
        reply = client.request("POST", "/broker/topics/t/produce?partition=0&idempotency_key=after", value(n))
        if reply.status == 200:
            assert reply.json["offset"] == n and not reply.json["duplicate"], reply
            acknowledged.append(value(n))
            return
        assert (reply.status, reply.json["outcome"]) == (503, "not_applied"), reply
        assert time.monotonic() < deadline, reply
        time.sleep(0.1)


def test_a_full_disk_rejects_writes_until_space_is_available(small_disk: Path, tmp_path: Path) -> None:
    acknowledged: list[bytes] = []
    with Server(tmp_path / "node") as server:
        server.data = small_disk / "data"
        server.start()
        client = Blocking(server.port)
        fill(client, acknowledged)
        assert len(acknowledged) > 100
        check_refusing(client, acknowledged)
        assert server.running
        resize(small_disk, "4m")
        wait_writable(client, acknowledged)
        assert client.request("GET", "/ready").status == 200
        check_kept(client, acknowledged)
        server.kill()
        server.start()
        check_kept(Blocking(server.port), acknowledged)


def test_the_warning_remains_without_further_writes_until_there_is_space(small_disk: Path, tmp_path: Path) -> None:
    """The node's own tiny entry fits a second after a rejected write, which does not mean that a client's would."""

    def warns() -> bool:
        return any("the disk is full" in warning for warning in client.get("/ready").get("warnings", []))

    def admits_writes() -> bool:
        return b"\nramforge_ha_state 1" in client.request("GET", "/metrics_ha").body

    with Server(tmp_path / "node") as server:
        server.data = small_disk / "data"
        server.start()
        client = Blocking(server.port)
        fill(client, [], size=100_000)
        wait_for(admits_writes, "the node's own entry")
        assert warns()
        resize(small_disk, "4m")
        wait_for(lambda: not warns(), "the end of the warning")


def test_a_full_disk_survives_sigkill_and_restart(small_disk: Path, tmp_path: Path) -> None:
    """With no free space, the reserve still allows a new term: the node starts, serves reads and rejects writes."""
    acknowledged: list[bytes] = []
    with Server(tmp_path / "node", http__port=free_ports(1)[0]) as server:
        server.data = small_disk / "data"
        server.start()
        client = Blocking(server.port)
        fill(client, acknowledged)
        server.kill()
        (server.data / "kv" / "starts").unlink(missing_ok=True)  # as on a node that has run for more than a few seconds
        free = os.statvfs(small_disk)
        (small_disk / "somebody else's").write_bytes(bytes(free.f_bavail * free.f_bsize))
        server.start()
        check_kept(client, acknowledged)
        fill(client, acknowledged)  # use up the rest of the reserve
        assert client.get("/health") == {"ok": 1}
        ready = client.request("GET", "/ready")
        assert ready.status == 200 and any("full" in warning for warning in ready.json["warnings"]), ready
        check_kept(client, acknowledged)
        resize(small_disk, "4m")
        wait_writable(client, acknowledged)
        check_kept(client, acknowledged)


@pytest.fixture(params=["tmpfs", "ext4"])
def disk_of_30_mib(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """Mount a 30 MiB file system. ext4 delays allocation, reserves blocks and keeps those of a failed allocation."""
    disk, image = tmp_path / "disk", tmp_path / "image"
    disk.mkdir()
    if os.geteuid() != 0:
        pytest.skip("mounting a disk needs root")
    commands = [["mount", "-t", "tmpfs", "-o", "size=30m", "tmpfs", str(disk)]]
    if request.param == "ext4":
        commands = [
            ["truncate", "--size", "36M", str(image)],
            ["mkfs.ext4", "-q", str(image)],
            ["mount", "-o", "loop", str(image), str(disk)],
        ]
    for command in commands:
        try:
            subprocess.run(command, capture_output=True, check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            pytest.skip(f"no {request.param} can be mounted here: {error}")
    try:
        yield disk
    finally:
        subprocess.run(["umount", "--lazy", str(disk)], check=True)


def free_bytes(disk: Path) -> int:
    facts = os.statvfs(disk)
    return facts.f_bavail * facts.f_frsize


DEFAULTS = {"storage__segment_bytes": 64 << 20, "storage__segment_blocks": 32_768, "storage__preallocate_bytes": 8 << 20,
            "storage__reserve_bytes": 1 << 20}  # fmt: skip


@pytest.mark.parametrize("kept", [in_soak(20), 500])
def test_deleting_records_is_enough_to_recover_from_a_full_disk(disk_of_30_mib: Path, tmp_path: Path, kept: int) -> None:
    """S-9: the reserve provides space for footers and checkpoints, and writes resume without any other request."""
    acknowledged: list[bytes] = []
    with Server(tmp_path / "node", **DEFAULTS) as server:
        server.data = disk_of_30_mib / "data"
        server.start()
        client = Blocking(server.port)
        fill(client, acknowledged, size=20_000)
        check_refusing(client, acknowledged, size=20_000)
        before = len(acknowledged) - kept
        body = b'{"topic":"t","partition":0,"before_offset":%d}' % before
        assert client.request("POST", "/broker/delete-before", body).status == 200
        expected_free = before * 20_000 - (10 << 20)
        wait_for(lambda: free_bytes(disk_of_30_mib) >= expected_free, lambda: free_bytes(disk_of_30_mib))
        wait_writable(client, acknowledged)
        check_kept(client, acknowledged, start=before)
        server.kill()
        server.start()
        check_kept(Blocking(server.port), acknowledged, start=before)


@pytest.fixture
def disks_of_three(tmp_path: Path) -> Iterator[dict[str, Path]]:
    """Mount a 24 MiB file system for each of three nodes."""
    disks = {name: tmp_path / "cluster" / name / "disk" for name in ("n1", "n2", "n3")}
    with mounted(disks.values(), "24m"):
        yield disks


def test_deleting_records_is_enough_to_recover_a_cluster_of_full_disks(disks_of_three: dict[str, Path], tmp_path: Path) -> None:
    """A record that fitted on no disk cannot be withdrawn, so the deletion has to be committed after it."""
    with Cluster(tmp_path / "cluster", stable_leader=False, **DEFAULTS) as cluster:
        for name, disk in disks_of_three.items():
            cluster.nodes[name].data = disk / "data"
        cluster.start()
        create(cluster)

        def ask(path: str, body: bytes) -> Reply:
            return cluster.client(cluster.wait_leader()).request("POST", path, body)

        written = 0
        deadline = time.monotonic() + PATIENCE_S
        while True:  # an election may fail a write long before the disks are full
            reply = ask("/broker/topics/t/produce?partition=0", b"x" * 50_000)
            if reply.status == 503 and reply.json["error"] == "storage_full":
                break
            if reply.status == 200:
                written = reply.json["offset"] + 1
                deadline = time.monotonic() + PATIENCE_S
            assert time.monotonic() < deadline, reply
        body = b'{"topic":"t","partition":0,"before_offset":%d}' % (written - 10)
        while (reply := ask("/broker/delete-before", body)).status != 200:
            assert time.monotonic() < deadline + PATIENCE_S, reply
            time.sleep(0.2)
        while min(map(free_bytes, disks_of_three.values())) < 12 << 20:
            assert time.monotonic() < deadline + 2 * PATIENCE_S, [free_bytes(disk) for disk in disks_of_three.values()]
            time.sleep(0.1)
        while (reply := ask("/broker/topics/t/produce?partition=0", b"goes on")).status != 200:
            assert time.monotonic() < deadline + 3 * PATIENCE_S, reply
            time.sleep(0.1)


def test_a_file_size_limit_is_treated_as_a_full_disk(tmp_path: Path) -> None:
    """The write that reaches the limit is short, and the next one fails with EFBIG."""
    acknowledged: list[bytes] = []
    with Server(tmp_path / "node") as server:
        server.start(limit_file_bytes=40_000)
        client = Blocking(server.port)
        fill(client, acknowledged)
        assert 5 < len(acknowledged) < 20
        check_refusing(client, acknowledged)
        resource.prlimit(server.pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
        wait_writable(client, acknowledged)
        check_kept(client, acknowledged)
        server.kill()
        server.start()
        check_kept(Blocking(server.port), acknowledged)
