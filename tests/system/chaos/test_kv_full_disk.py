"""The KV store on a full disk, with real processes and file systems: puts are rejected, but reads and deletes work.

No acknowledged write is lost. The node can start on the full disk, and accepts puts again once space is available.
"""

from __future__ import annotations

import os
import resource
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.server import Server
from tests.support.soak import in_soak
from tests.support.waiting import wait_for
from tests.system.chaos.http_client import Blocking

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

PATIENCE_S = 30.0
BALLAST_BYTES = 4 << 20
KINDS = {
    "tmpfs": ["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs"],
    "ext4": ["mount", "-o", "loop"],
}


@pytest.fixture(params=["tmpfs", in_soak("ext4")])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """Mount a 16 MiB file system, a quarter of which is taken by an unrelated file."""
    place, image = tmp_path / "disk", tmp_path / "image"
    place.mkdir()
    if os.geteuid() != 0:
        pytest.skip("mounting needs root")
    words = KINDS[request.param]
    if request.param == "ext4":
        image.write_bytes(b"")
        os.truncate(image, 16 << 20)
        words = [*words, str(image)]
        if subprocess.run(["mkfs.ext4", "-q", "-m", "0", str(image)], check=False).returncode != 0:
            pytest.skip("there is no mkfs.ext4")
    mounted = subprocess.run([*words, str(place)], capture_output=True, text=True, check=False)
    if mounted.returncode != 0:
        pytest.skip(f"{request.param} cannot be mounted here: {mounted.stderr.strip()}")
    try:
        (place / "ballast").write_bytes(bytes(BALLAST_BYTES))
        yield place
    finally:
        subprocess.run(["umount", "--lazy", str(place)], check=True)


def value(number: int) -> bytes:
    return b"%d " % number * 900


def put_until_refused(client: Blocking, kept: dict[int, bytes]) -> None:
    """Put keys and add them to ``kept`` until a put is rejected as not applied."""
    for number in range(10_000):
        if number not in kept:
            reply = client.request("PUT", f"/kv/ns/{number}", value(number))
            if reply.status != 200:
                assert (reply.status, reply.json["error"], reply.json["outcome"]) == (503, "storage_full", "not_applied"), reply
                assert "retry-after" in reply.headers
                return
            kept[number] = value(number)
    raise AssertionError("all of them found room")


def check_kept(client: Blocking, kept: dict[int, bytes]) -> None:
    for number in range(max(kept) + 3):
        reply = client.request("GET", f"/kv/ns/{number}", headers={"accept": "application/octet-stream"})
        assert (reply.status, reply.body) == (200, kept[number]) if number in kept else reply.status == 404, (number, reply)


def delete(client: Blocking, kept: dict[int, bytes], numbers: list[int]) -> None:
    for number in numbers:
        reply = client.request("DELETE", f"/kv/ns/{number}")
        assert reply.status == 200, reply
        del kept[number]


def warnings(client: Blocking) -> list[str]:
    return list(client.get("/ready")["warnings"])


def wait_writable(client: Blocking, kept: dict[int, bytes]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while (reply := client.request("PUT", "/kv/ns/0", b"again")).status != 200:
        assert reply.json["outcome"] == "not_applied" and time.monotonic() < deadline, reply
        time.sleep(0.1)
    kept[0] = b"again"


def test_the_kv_store_survives_a_full_disk(disk: Path, tmp_path: Path) -> None:
    kept: dict[int, bytes] = {}
    with Server(tmp_path / "node") as server:
        server.data = disk / "data"
        server.start()
        client = Blocking(server.port)
        put_until_refused(client, kept)
        assert len(kept) > 300
        time.sleep(2.5)  # give the latest changes time to be flushed
        put_until_refused(client, kept)
        ready = client.request("GET", "/ready")
        assert ready.status == 200 and ready.json["warnings"], ready
        check_kept(client, kept)
        delete(client, kept, list(range(1, 80)))
        check_kept(client, kept)
        server.kill()
        server.start()
        client = Blocking(server.port)
        check_kept(client, kept)
        assert client.request("GET", "/ready").status == 200
        (disk / "ballast").unlink()
        wait_writable(client, kept)
        check_kept(client, kept)
        wait_for(lambda: not warnings(client), lambda: warnings(client), interval=0.1)
        assert server.stderr.count("cannot flush the KV store") <= 2, "one line for each time"
        assert not list((disk / "data").glob("kv.aside*"))


def test_deleting_keys_frees_space_when_only_the_kv_store_is_full(tmp_path: Path) -> None:
    """The file size limit affects the LMDB file but no segment. Deleting keys is the only intervention."""
    kept: dict[int, bytes] = {}
    with Server(tmp_path / "node", kv__history_revisions=20) as server:
        server.start(limit_file_bytes=2 << 20)
        client = Blocking(server.port)
        put_until_refused(client, kept)
        wait_for(lambda: "File too large" in str(warnings(client)), "the failed flush is not reported", interval=0.1)
        check_kept(client, kept)
        delete(client, kept, list(range(0, len(kept), 2)))
        before = len(kept)
        wait_writable(client, kept)
        wait_for(lambda: not client.metric("ayder_kv_overlay_bytes"), "the deletions are not flushed", interval=0.1)
        put_until_refused(client, kept)
        assert len(kept) > before + 50
        check_kept(client, kept)
        server.kill()
        server.start(limit_file_bytes=2 << 20)
        client = Blocking(server.port)
        check_kept(client, kept)
        resource.prlimit(server.pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
        wait_writable(client, kept)
        check_kept(client, kept)
