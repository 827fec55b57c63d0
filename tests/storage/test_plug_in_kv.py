"""Replacing the store of a KV plug-in: with an engine that depends on its path, while it is in use, and with a faulty copy."""

import os
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice

import pytest

from ayder.config.settings import KvConfig
from ayder.model.errors import CorruptLog
from ayder.storage.backends import open_kv_backend
from ayder.storage.interface import ComputedView, KvDamaged, StorageFull
from ayder.storage.testing.kv import batch
from tests.storage.sqlite_example import SqliteKv
from tests.support.erasure import KEY, VALUE, erased, holding
from tests.support.lives import kv_contents, node_on_disk, put
from tests.support.three_nodes import name_of, three_nodes
from tests.support.waiting import HANG_S, until, wait_for

pytestmark = pytest.mark.slow
open_paths = {}


class LockingKv(SqliteKv):
    """Like RocksDB, it locks its path, and needs its files to stay there."""

    def _connect(self, directory):
        assert directory not in open_paths
        open_paths[directory] = os.stat(directory)
        self._path = directory
        super()._connect(directory)

    def close(self):
        super().close()
        assert os.path.samestat(open_paths.pop(self._path), os.stat(self._path))


@pytest.fixture(autouse=True)
def installed(monkeypatch):
    monkeypatch.setattr("ayder.storage.backends.kv_backend_class", lambda _name: LockingKv)


@pytest.mark.parametrize("cause", ["erasure", "repair", "repair during a write"])
async def test_the_store_is_replaced_twice_and_keeps_its_keys(tmp_path, cause):
    async with node_on_disk(tmp_path, kv__backend="locking") as client:
        store = client.node.kv.store
        for number in range(2):
            await put(client, KEY, VALUE)
            await client.node.kv_flusher.flush()
            old = store.backend
            if cause == "erasure":
                erasure = await client.post("/broker/erase", {"stored": [{"namespace": "ns", "key": KEY.decode()}]})
                await erased(client, erasure["id"])
                assert holding(tmp_path, VALUE) == []
            else:
                store.report(KvDamaged("a test said so"))
                if cause == "repair during a write":
                    store.repair_now()
                await until(lambda: not store.damage)
            assert store.backend is not old
            await put(client, b"%d" % number, b"v")
    async with node_on_disk(tmp_path, kv__backend="locking") as client:
        assert [key for key, _, _ in kv_contents(client).listed if key != KEY] == [b"0", b"1"]


async def test_a_follower_installs_a_snapshot(tmp_path):
    async with three_nodes(tmp_path, kv__backend="locking", storage__follower_lag_bytes=1, kv__export_bytes=1 << 20) as cluster:
        absent = name_of(cluster.followers[0])
        await cluster.stop(absent)
        leader = await cluster.settle()
        await put(leader, KEY, VALUE)
        for _ in range(4):
            await leader.produce("gone", b"x" * 500_000)
        await leader.call("DELETE", "/broker/topics/gone", ok=200)
        for client in cluster.clients.values():
            for step in ("snapshot", "snapshot", "compact"):
                await leader.produce("other", b"x")
                await client.post(f"/admin/{step}")
        await cluster.start(absent)
        await cluster.settle()
        assert cluster.clients[absent].node.broker.store.first_index > 1
        assert kv_contents(cluster.clients[absent]).listed == kv_contents(leader).listed


def test_closing_interrupts_a_view_and_waits_for_its_end(tmp_path):
    store = open_kv_backend(KvConfig(backend="locking"), str(tmp_path))
    store.write(batch(1, {b"a": b"1"}))
    has_view = threading.Event()

    def export():
        with store.view() as view:
            has_view.set()
            wait_for(lambda: store._is_closed, "the store is not being closed")
            with pytest.raises(StorageFull):
                next(view.items())
            assert store.get(b"a") == b"1", "the engine is still open"

    with ThreadPoolExecutor(1) as thread:
        exporting = thread.submit(export)
        assert has_view.wait(HANG_S)
        store.release_directory()
        exporting.result()
    with pytest.raises(StorageFull):
        store.write(batch(2))


def test_a_failed_export_keeps_no_snapshot_of_the_engine(tmp_path, monkeypatch):
    snapshots = weakref.WeakSet()

    class Snapshot:
        def rows(self):
            yield from range(2)

    @contextmanager
    def view(self):
        snapshots.add(snapshot := Snapshot())
        yield ComputedView(self.stats, snapshot.rows, snapshot.rows)

    monkeypatch.setattr(LockingKv, "view", view)
    store = open_kv_backend(KvConfig(backend="locking"), str(tmp_path))
    try:
        with store.view() as kept:
            next(_unfinished := kept.items())
            assert snapshots
            raise StorageFull("full")
    except StorageFull:
        assert not snapshots
    store.close()


@contextmanager
def short_view(self):
    with SqliteKv.view(self) as view:
        yield ComputedView(view.stats, lambda: islice(view.items(), 2), view.history)


def short_write(self, batch):
    SqliteKv.write(self, batch._replace(items=dict(islice(batch.items.items(), 2))))


@pytest.mark.parametrize(("method", "faulty", "error"), [("view", short_view, StorageFull), ("write", short_write, CorruptLog)])
async def test_a_copy_that_lacks_keys_does_not_replace_the_store(tmp_path, monkeypatch, method, faulty, error):
    async with node_on_disk(tmp_path, kv__backend="locking") as client:
        for key in (b"a", b"b", b"c"):
            await put(client, key, b"v")
        await client.node.kv_flusher.flush()
        monkeypatch.setattr(LockingKv, method, faulty)
        with pytest.raises(error):
            await client.node.kv_flusher.rewrite_files()
        await until(lambda: not client.node.kv.store.damage)
        assert [key for key, _, _ in kv_contents(client).listed] == [b"a", b"b", b"c"]
