"""A file whose reads hang is reported, and holds up neither ``/metrics`` nor the reads of other files."""

import os
import threading
from contextlib import asynccontextmanager, contextmanager

import pytest
import trio

from ayder.storage.filesystem import hanging_reads
from ayder.storage.filesystem.files import RealFiles
from tests.support.in_process import running
from tests.support.machine import needs_proc
from tests.support.waiting import wait_for

SEGMENTS = 7
MIDDLE = SEGMENTS // 2
"""Every binary search for an offset begins with this segment."""


@asynccontextmanager
async def node_with_cold_segments(directory):
    """Run a node that has the record at offset N in segment N, and has cached nothing about it."""
    settings = {"storage__log": "aof", "storage__data_dir": directory, "storage__segment_bytes": 64 << 10}
    settings |= {"storage__tail_cache_bytes": 0, "storage__read_cache_bytes": 0, "storage__scrub_interval_hours": 0}
    async with running(**settings) as client:
        for _ in range(SEGMENTS):
            await client.produce("t", b"x" * 40_000)
            await client.node.cleaner.sealer.seal_until(client.node.broker.applied_index)
        await client.post("/broker/commit", {"topic": "t", "group": "g", "partition": 0, "offset": MIDDLE})
    async with running(**settings) as client:
        yield client


@contextmanager
def hanging(paths, call, virtual_time):
    """Block ``os.open`` or ``os.pread`` on some files, and yield the list of blocked calls. Each takes five seconds at once."""
    real, released, blocked = getattr(os, call), threading.Event(), []
    inodes = {path.stat().st_ino for path in paths}
    token = trio.lowlevel.current_trio_token()

    def hang(file, *args):
        if os.path.exists(file) and os.stat(file).st_ino in inodes:
            blocked.append(file)
            thread = threading.get_ident()
            hanging_reads._calls[thread] = hanging_reads._calls[thread]._replace(started=-5)
            token.run_sync_soon(virtual_time.jump, 1)
            released.wait()
        return real(file, *args)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, call, hang)
        patch.setattr(hanging_reads, "monotonic", lambda: 0)
        try:
            yield blocked
        finally:
            released.set()
            wait_for(lambda: not hanging_reads.hanging_files())


async def read(client, offset, status):
    await client.call("GET", f"/broker/topics/t/0/records?offset={offset}&limit=1", ok=status)


@pytest.mark.slow
@pytest.mark.parametrize("call", ["pread", "open"])
async def test_one_hanging_file_affects_only_its_own_records(tmp_path, virtual_time, call):
    async with node_with_cold_segments(tmp_path) as client:
        path = sorted(tmp_path.glob("log/seg-*.log"))[MIDDLE]
        with hanging([path], call, virtual_time) as blocked:
            async with trio.open_nursery() as nursery:
                for _ in range(50):
                    nursery.start_soon(read, client, MIDDLE, 503)
            assert (await client.get("/ready"))["warnings"] == [f"access to {path} has been hanging for 5 s; check the disk"]
            await client.call("GET", "/metrics", ok=200)
            for offset in set(range(SEGMENTS)) - {MIDDLE}:
                await read(client, offset, 200)
            await client.produce("t", b"x")
            assert len(blocked) <= 2
        assert client.node.warnings == []
        await read(client, MIDDLE, 200)


@pytest.mark.slow
async def test_metrics_respond_if_their_own_read_is_the_first_to_hang(tmp_path, virtual_time):
    async with node_with_cold_segments(tmp_path) as client:
        with hanging(list(tmp_path.glob("log/seg-*.log")), "pread", virtual_time) as blocked:
            await client.call("GET", "/metrics", ok=200)
            assert len(blocked) == hanging_reads.MAX_HANGING_FILES


@needs_proc
async def test_a_checkpoint_whose_sync_hangs_is_reported(tmp_path, monkeypatch):
    real_fsync = RealFiles.fsync
    warnings = []

    def fsync(fd):
        if ".ckp" in os.readlink(f"/proc/self/fd/{fd}"):
            with monkeypatch.context() as patch:
                now = hanging_reads.monotonic()
                patch.setattr(hanging_reads, "monotonic", lambda: now + 5)
                warnings.extend(client.node.directory_watch.warnings())
        real_fsync(fd)

    async with running(storage__log="aof", storage__data_dir=tmp_path) as client:
        await client.produce("t", b"x")
        monkeypatch.setattr(RealFiles, "fsync", staticmethod(fsync))
        await client.node.cleaner.sealer.seal_until(client.node.broker.applied_index)
        assert any(".ckp.tmp has been hanging" in warning for warning in warnings)
        assert client.node.warnings == []
