"""``done`` and ``archive_done`` also cover whatever a killed process was writing.

A scenario runs once, while its directories are copied before each change to a file. Each copy is what a kill at that step would
leave behind. Nodes are then started on it and asked to erase the data, after which no file may contain it.
"""

import os
import re
import shutil
import sys
import threading
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest
import trio

pytest.importorskip("obstore", reason="the libraries of the extra `archive` are not installed")

from ayder.storage.filesystem.files import REAL_FILES
from tests.archive.erased_objects import BODY
from tests.support.archiving import archived
from tests.support.backups import download
from tests.support.erasure import KEY, VALUE, fill, holding
from tests.support.in_process import flags_of
from tests.support.in_process_cluster import Cluster, node_names, peer_ports
from tests.support.lives import SETTINGS, remove_lmdb
from tests.support.packed_logs import cover
from tests.support.soak import in_soak
from tests.support.three_nodes import name_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

CHANGING_CALLS = ("pwrite", "pwritev", "ftruncate", "fsync", "fsync_dir", "link", "rename", "unlink", "mkdir", "rmdir")
SLOW_TIMERS = {"raft.tick_ms": 200, "raft.heartbeat_interval_ms": 400, "raft.election_timeout_ms": 2000}


class Kills:
    """Copies ``root`` the first time that each step is reached. ``step_of`` decides which changes count as the same step."""

    def __init__(self, root, step_of):
        self.root = root
        self.copies = {}
        self._step_of = step_of
        self._lock = threading.RLock()
        self._is_copying = False

    @contextmanager
    def recording(self):
        with pytest.MonkeyPatch.context() as patch:
            for name in CHANGING_CALLS:
                if hasattr(os, name):
                    patch.setattr(os, name, self._copying_before(getattr(os, name)))
                if hasattr(REAL_FILES, name):
                    patch.setattr(type(REAL_FILES), name, staticmethod(self._copying_before(getattr(REAL_FILES, name))))
            yield

    def _copying_before(self, call):
        def change(*args, **options):
            with self._lock:  # keeps other threads from changing files during a copy
                if not self._is_copying:
                    self._copy(self._step_of(self.root))
                return call(*args, **options)

        return change

    def _copy(self, step):
        if step not in self.copies:
            self._is_copying = True
            self.copies[step] = shutil.copytree(self.root, self.root.with_name(f"killed-{len(self.copies)}"))
            self._is_copying = False


def call_stack(_root):
    """Distinguish every place in ayder from which a file is changed."""
    lines = []
    frame = sys._getframe()
    while frame := frame.f_back:
        if frame.f_globals.get("__name__", "").startswith("ayder."):
            lines.append(f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}")
    return tuple(lines)


def kinds_of_files(root):
    """Distinguish only the moments at which different kinds of file contain the data."""
    return frozenset(re.sub(r"[0-9a-f]{4,}|\d", "", name) for name in holding(root, VALUE))


class Nodes(Cluster):
    poll_interval_s = 0.1
    patience_s = 300
    settles_fully = True


@asynccontextmanager
async def running(root, ports):
    settings = flags_of(SETTINGS) | SLOW_TIMERS
    if (root / "archive").exists():
        settings |= {"archive.url": (root / "archive").as_uri(), "archive.interval_ms": 500}
    async with trio.open_nursery() as nursery:
        nodes = Nodes(root, ports, nursery=nursery, settings=settings)
        await nodes.start_all()
        yield nodes
        await nodes.stop_all()


async def write(client):
    await fill(client)
    await client.call("PUT", f"/kv/app/{KEY.decode()}", VALUE, ok=200)
    await client.call("PUT", "/kv/app/other", b"another value", ok=200)


async def erase(client, body):
    await finish(client, (await client.post("/broker/erase", body))["id"])


async def finish(client, erasure_id):
    progress = {"done": False}
    with trio.fail_after(600):
        while not progress["done"] or progress.get("archive_done") is False:
            await trio.sleep(0.5)
            progress = await client.get(f"/broker/erase/{erasure_id}")


async def erase_other_data(client):
    """Rewrite the files in a way that keeps ``VALUE``."""
    await erase(client, {"keys": ["a"], "topics": "*", "stored": [{"namespace": "app", "key": "other"}]})


# -- scenarios --------------------------------------------------------------------------------------------------------
async def writing_and_packing(kills, ports):
    async with running(kills.root, ports) as nodes:
        with kills.recording():
            for _ in range(2):
                await write(nodes.leader)
                await download(nodes.leader, kills.root.with_name("backup.tar"))
            await cover(nodes.leader)
            await nodes.leader.post("/admin/compact")


async def erasing_other_data(kills, ports):
    async with running(kills.root, ports) as nodes:
        await write(nodes.leader)
        with kills.recording():
            await erase_other_data(nodes.leader)


async def erasing_the_same_data(kills, ports):
    """Return the erasure's id, so that the restarted node continues it instead of beginning another."""
    (kills.root / "archive").mkdir()
    async with running(kills.root, ports) as nodes:
        await write(nodes.leader)
        await archived(nodes.leader)
        erasure = await nodes.leader.post("/broker/erase", BODY)
        with kills.recording():
            await finish(nodes.leader, erasure["id"])
    return erasure["id"]


async def rebuilding_the_kv_store(kills, ports):
    async with running(kills.root, ports) as nodes:
        await write(nodes.leader)
        await nodes.leader.post("/admin/snapshot")
        await nodes.stop_all()
        remove_lmdb(nodes.data_dir("n1"))
        with kills.recording():
            await nodes.start_all()
            nodes.leader.node.broker.state.kv.backend.mark_damaged("for a test")
            await nodes.stop_all()
            await nodes.start_all()


async def archiving(kills, ports):
    (kills.root / "archive").mkdir()
    async with running(kills.root, ports) as nodes:
        await archived(nodes.leader)
        archive = nodes.leader.node.archive
        with kills.recording():
            await write(nodes.leader)
            await archived(nodes.leader)
            await archive._uploader.upload(archive._log.cursor)
            await erase_other_data(nodes.leader)


async def repairing_a_member(kills, ports):
    """The member sets its damaged log aside, and installs a snapshot."""
    async with running(kills.root, ports) as nodes:
        await write(nodes.leader)
        await erase_other_data(nodes.leader)  # the log can no longer be replayed
        name = name_of(nodes.followers[0])
        await nodes.stop(name)
        (nodes.data_dir(name) / "log" / "meta").unlink()
        for checkpoint in nodes.data_dir(name).glob("checkpoints/*.ckp"):
            checkpoint.unlink()
        with kills.recording():
            await nodes.start_all()


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("step_of", [kinds_of_files, in_soak(call_stack)])
@pytest.mark.parametrize(
    ("scenario", "size"),
    [
        (archiving, 1),
        (writing_and_packing, 1),
        in_soak(erasing_other_data, 1),
        (erasing_the_same_data, 1),
        (rebuilding_the_kv_store, 1),
        in_soak(repairing_a_member, 3),
    ],
)
async def test_an_erasure_after_a_kill_at_any_step_leaves_nothing(tmp_path, scenario, size, step_of):
    ports = peer_ports(node_names(size))
    kills = Kills(tmp_path / "original", step_of)
    kills.root.mkdir()
    erasure_id = await scenario(kills, ports)

    with_data = {step: root for step, root in kills.copies.items() if holding(root, VALUE)}
    assert len(with_data) > 2
    for step, root in with_data.items():
        async with running(root, ports) as nodes:
            if erasure_id is None:
                await erase(nodes.leader, BODY)
            else:
                await finish(nodes.leader, erasure_id)
        assert holding(root, VALUE) == [], step
        shutil.rmtree(root)


async def test_an_interrupted_rebuild_is_removed_even_if_the_next_start_needs_none(tmp_path):
    """An operator may have put the KV store back in the meantime."""
    ports = peer_ports(node_names(1))
    async with running(tmp_path, ports) as nodes:
        await write(nodes.leader)
    shutil.copytree(tmp_path / "n1" / "kv", tmp_path / "n1" / "kv.new")
    assert "n1/kv.new/data.mdb" in holding(tmp_path, VALUE)
    async with running(tmp_path, ports) as nodes:
        await erase(nodes.leader, BODY)
    assert holding(tmp_path, VALUE) == []
