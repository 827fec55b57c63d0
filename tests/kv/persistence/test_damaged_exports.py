"""Corrupt or unwritable exports: the node keeps running, retains the log, and never loses keys silently."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

import ayder.kv.persistence.flusher
from ayder.broker.cleaning.log_cleaner import LogCleaner
from ayder.kv.persistence.exports import KvExports
from ayder.kv.persistence.snapshots import KvSnapshots
from ayder.model.errors import CorruptLog
from ayder.storage.interface import SegmentInfo, StorageFull
from tests.support.in_process import Client
from tests.support.lives import (
    assert_same_after_restart,
    fill_and_trim,
    keys_of,
    kv_contents,
    node_on_disk,
    put,
    remove_lmdb,
    sealed,
    write_randomly,
)


def companion(client: Client, path: Path) -> KvSnapshots:
    node = client.node
    exports = node.kv_flusher._exports
    assert exports is not None
    store: Any = node.broker.store
    return KvSnapshots(node.config.kv, f"{path}/kv", exports, node.kv_flusher, store)


def exports(path: Path) -> list[Path]:
    return sorted((path / "checkpoints").glob("*.kvx"))


def flip(path: Path, position: int) -> None:
    data = bytearray(path.read_bytes())
    data[position] ^= 1
    path.write_bytes(data)


async def collected(client: Client) -> None:
    """All log entries covered by an export have been removed."""
    await fill_and_trim(client, 20)
    await client.node.cleaner.collect()
    await write_randomly(client, 23, 60)
    await sealed(client)
    assert await client.node.cleaner.collect() > 0 and client.node.broker.store.first_index > 1


@pytest.mark.slow
@pytest.mark.parametrize("position", [20, -1], ids=["head", "body"])
async def test_a_snapshot_never_includes_a_damaged_export_and_a_new_one_is_written(
    tmp_path: Path, position: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ayder.kv.persistence.flusher, "_EXPORT_CHECK_INTERVAL_S", 0.01)
    async with node_on_disk(tmp_path) as client:
        await collected(client)
        (bad,) = exports(tmp_path)
        flip(bad, position)
        parts = companion(client, tmp_path)
        newest = client.node.broker.store.last_index
        await put(client, b"later", b"1")
        with pytest.raises(LookupError, match="a new export will be written"):
            parts.names(newest)
        with trio.fail_after(20):
            while len(exports(tmp_path)) < 2:
                await trio.sleep(0.01)
        assert parts.names(client.node.broker.store.last_index) == [exports(tmp_path)[1].name]
        before = kv_contents(client)
    remove_lmdb(tmp_path)
    await assert_same_after_restart(tmp_path, before)


@pytest.mark.slow
@pytest.mark.parametrize("known", [False, True], ids=["found now", "known"])
async def test_a_damaged_export_does_not_allow_log_removal(tmp_path: Path, known: bool) -> None:
    async with node_on_disk(tmp_path) as client:
        await collected(client)
        (bad,) = exports(tmp_path)
        flip(bad, 20)
        if known:
            with pytest.raises(LookupError):
                companion(client, tmp_path).names(client.node.broker.store.last_index)
        flusher, store = client.node.kv_flusher, client.node.broker.store
        behind = [info for info in store.segments() if info.sealed]
        assert await flusher.release(behind, store.last_index) == []


async def test_an_empty_segment_is_not_removed_before_earlier_segments(tmp_path: Path) -> None:
    """The log starts after the last removed segment, so removing this one would hide earlier entries that no export has."""
    async with node_on_disk(tmp_path) as client:
        await put(client, b"k", b"v")
        await sealed(client)
        flusher, store = client.node.kv_flusher, client.node.broker.store
        empty = SegmentInfo(99, store.last_index + 1, 0, 4096, True, 0, 0)
        behind = [*(info for info in store.segments() if info.sealed), empty]
        assert empty.end_index == store.last_index >= 1
        assert await flusher.release(behind, store.last_index) == []
        await flusher.export(None)
        assert await flusher.release(behind, store.last_index) == behind


async def test_a_damaged_export_at_the_current_index_is_rewritten(tmp_path: Path) -> None:
    async with node_on_disk(tmp_path) as client:
        await put(client, b"k", b"v")
        flusher = client.node.kv_flusher
        index = await flusher.export(None)
        (file,) = exports(tmp_path)
        good = file.read_bytes()
        flip(file, -1)
        assert flusher._exports is not None and not flusher._exports.verifies(index)
        assert flusher._exports.is_newest_damaged()
        assert await flusher.export(None) == index
        assert file.read_bytes() == good and not flusher._exports.is_newest_damaged() and flusher._exports.verifies(index)


@pytest.mark.slow
async def test_losing_every_copy_of_the_kv_store_is_detected(tmp_path: Path) -> None:
    """LMDB, all exports and the log that they covered are gone, so replaying the remaining log would yield too few keys."""
    async with node_on_disk(tmp_path) as client:
        await put(client, b"k", b"v")
        await collected(client)
        before = kv_contents(client)
    aside = tmp_path / "aside"
    aside.mkdir()
    for path in exports(tmp_path):
        path.rename(aside / path.name)
    remove_lmdb(tmp_path)
    for _ in range(2):
        with pytest.raises(CorruptLog, match="restore a backup"):
            async with node_on_disk(tmp_path):
                pass
    for path in aside.iterdir():
        path.rename(tmp_path / "checkpoints" / path.name)
    await assert_same_after_restart(tmp_path, before)


@pytest.mark.slow
async def test_an_older_export_is_not_used_if_the_log_after_it_is_gone(tmp_path: Path) -> None:
    """The newest export is damaged, and the entries that changed keys between the two exports were removed because of it."""
    async with node_on_disk(tmp_path) as client:
        await put(client, b"k", b"old")
        old = await client.node.kv_flusher.export(None)
        await put(client, b"k", b"new")
        await collected(client)
        assert client.node.broker.store.first_index - 1 > old
        before = kv_contents(client)
    first, *_, newest = exports(tmp_path)
    assert int(first.stem[3:], 16) == old
    for path in exports(tmp_path)[1:]:
        flip(path, -1)
    remove_lmdb(tmp_path)
    with pytest.raises(CorruptLog, match="restore a backup"):
        async with node_on_disk(tmp_path):
            pass
    for path in exports(tmp_path)[1:]:
        flip(path, -1)
    assert newest.exists()
    await assert_same_after_restart(tmp_path, before)


@pytest.mark.slow
async def test_an_older_export_is_used_if_the_log_continues_from_it(tmp_path: Path) -> None:
    async with node_on_disk(tmp_path) as client:
        await put(client, b"k", b"old")
        old = await client.node.kv_flusher.export(None)
        await put(client, b"k", b"new")
        await client.node.kv_flusher.export(None)
        before = kv_contents(client)
        _, newest = exports(tmp_path)
        flip(newest, -1)
        index = client.node.broker.store.last_index
        assert companion(client, tmp_path).names(index) == [f"kv-{old:016x}.kvx"]
    remove_lmdb(tmp_path)
    await assert_same_after_restart(tmp_path, before)


@pytest.mark.slow
async def test_no_space_for_an_export_does_not_stop_the_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with node_on_disk(tmp_path) as client:
        await fill_and_trim(client, 40)
        cleaner: LogCleaner = client.node.cleaner

        def full(*_: object, **__: object) -> int:
            raise StorageFull("no room")

        with monkeypatch.context() as patch:
            patch.setattr(KvExports, "write", full)
            assert await cleaner.collect() == 0, "the log stays"
        before = kv_contents(client)
        assert await cleaner.collect() == 0 and len(exports(tmp_path)) == 1, "there is room again"
        assert kv_contents(client) == before and keys_of(client).store.keys == before.facts[1]


@pytest.mark.parametrize("has_older_export", [False, True])
async def test_the_log_is_retained_for_an_export_that_is_removed_just_before_it_is_opened(
    tmp_path, monkeypatch, has_older_export
):
    """An erasure or a newer export may remove the file that the log cleaner has just found."""
    async with node_on_disk(tmp_path) as client:
        flusher = client.node.kv_flusher
        await write_randomly(client, 1, 5)
        older = await flusher.export(None) if has_older_export else 0
        await write_randomly(client, 2, 5)
        removed = await flusher.export(None)
        await fill_and_trim(client, 5)
        await sealed(client)
        open_export = KvExports.open

        def remove_and_open(self, index):
            self.remove(removed)
            return open_export(self, index)

        monkeypatch.setattr(KvExports, "open", remove_and_open)
        monkeypatch.setattr(flusher, "_export_threshold_bytes", lambda: 1 << 60)
        segments = client.node.broker.store.segments()
        free = await flusher.release(segments, removed)
        assert free == [segment for segment in segments if segment.end_index <= older] != list(segments)
