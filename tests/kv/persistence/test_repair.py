"""LMDB is corrupted under a running node: intact keys are still served, and the rest are repaired without a restart."""

from __future__ import annotations

import json
import logging
import mmap
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio

from ayder.kv.commands import KvStored
from ayder.kv.persistence import repair, repair_loop
from ayder.kv.persistence.exports import KvExports, export_name
from ayder.kv.persistence.recovery import prepare_kv
from ayder.storage.interface import StorageFull
from tests.support.in_process import Client
from tests.support.lives import (
    assert_same_after_restart,
    fill_and_trim,
    keys_of,
    kv_contents,
    node_on_disk,
    put,
    sealed,
    write_randomly,
)

PAGE = mmap.PAGESIZE
VALUES = {b"%04d" % number: b"value %04d " % number * 30 for number in range(600)}


async def filled(client: Client) -> None:
    """Store ``VALUES`` in LMDB and evict them from memory."""
    async with trio.open_nursery() as nursery:
        for key, value in VALUES.items():
            nursery.start_soon(put, client, key, value)
    await client.node.kv_flusher.flush()
    await put(client, b"other", b"one")
    await client.node.kv_flusher.flush()


def pages_with(path: Path, text: bytes) -> list[int]:
    """Return the positions of the LMDB pages that contain these bytes."""
    data = (path / "kv" / "data.mdb").read_bytes()
    return [at for at in range(2 * PAGE, len(data), PAGE) if text in data[at : at + PAGE]]


def overwrite(path: Path, at: int, data: bytes) -> None:
    """Corrupt the file as a faulty disk would. LMDB's memory map shows the change immediately."""
    fd = os.open(path / "kv" / "data.mdb", os.O_WRONLY)
    os.pwrite(fd, data, at)
    os.close(fd)


def zeros(path: Path) -> None:
    for at in pages_with(path, b"value 0300"):
        overwrite(path, at, bytes(PAGE))


def noise(path: Path) -> None:
    for at in pages_with(path, b"value 0300"):
        overwrite(path, at, b"\xa5" * PAGE)


def one_byte(path: Path) -> None:
    data = (path / "kv" / "data.mdb").read_bytes()
    at = data.find(b"value 0300")
    while at >= 0:
        overwrite(path, at, b"V")
        at = data.find(b"value 0300", at + 1)


def beyond_the_end(path: Path) -> None:
    """Branch pages lead to pages that do not exist."""
    data = (path / "kv" / "data.mdb").read_bytes()
    for at in range(2 * PAGE, len(data), PAGE):
        if data[at + 10] == 1:  # a branch page
            for place in range(at + 16, at + int.from_bytes(data[at + 12 : at + 14], "little"), 2):
                node = at + int.from_bytes(data[place : place + 2], "little")
                overwrite(path, node, (1 << 24).to_bytes(4, "little"))


HARMS = [zeros, noise, one_byte, beyond_the_end]


async def whole_again(client: Client) -> None:
    with trio.fail_after(20):
        while client.node.broker.state.kv.damage:
            await trio.sleep(0.01)


async def read(client: Client, key: bytes) -> tuple[int, dict[str, object]]:
    reply = await client.ask("GET", f"/kv/ns/{key.decode()}")
    return reply.status, json.loads(reply.body)


@pytest.mark.slow
@pytest.mark.parametrize("harm", HARMS)
async def test_a_damaged_page_is_repaired_while_the_node_serves(
    tmp_path: Path, harm: Callable[[Path], None], caplog: pytest.LogCaptureFixture
) -> None:
    async with node_on_disk(tmp_path) as client:
        await filled(client)
        before = kv_contents(client)
        harm(tmp_path)
        caplog.set_level(logging.ERROR)
        for _ in range(5):
            status, body = await read(client, b"0300")
            assert (status, body["error"], body["outcome"]) == (503, "storage_damaged", "not_applied")
        ready = await client.get("/ready")
        assert ready["ready"] and "damaged" in ready["warnings"][0], ready
        await whole_again(client)
        assert [record.message for record in caplog.records if "damaged" in record.message] == [
            "the KV store is damaged; rebuilding it while the node keeps running"
        ]
        assert kv_contents(client) == before
        assert (await client.get("/ready"))["warnings"] == []
        await put(client, b"0300", b"new")
        await client.node.kv_flusher.flush()
        before = kv_contents(client)
    assert (tmp_path / "kv.aside" / "data.mdb").exists()
    await assert_same_after_restart(tmp_path, before)


@pytest.mark.slow
@pytest.mark.parametrize("harm", HARMS)
async def test_an_entry_that_needs_a_damaged_key_waits_for_it(tmp_path: Path, harm: Callable[[Path], None]) -> None:
    """The damage was unknown when the request was admitted. Its condition is evaluated against the key's true version."""
    async with node_on_disk(tmp_path) as client:
        await filled(client)
        version = keys_of(client).get("ns", b"0300").version
        harm(tmp_path)
        assert (await put(client, b"0300", b"no", expected=version + 1)).details["current"] == version
        stored = await put(client, b"0300", b"yes", expected=version)
        assert type(stored) is KvStored and not client.node.broker.state.kv.damage
        await client.node.kv_flusher.flush()
        before = kv_contents(client)
        assert dict(entry[:2] for entry in before.listed) == VALUES | {b"0300": b"yes", b"other": b"one"}
    await assert_same_after_restart(tmp_path, before)


@pytest.mark.slow
@pytest.mark.parametrize("harm", HARMS)
@pytest.mark.parametrize("finder", ["list", "export", "flush"])
async def test_any_operation_that_finds_damage_triggers_a_repair(
    tmp_path: Path, harm: Callable[[Path], None], finder: str
) -> None:
    """A cursor that moved onto such a page would abort the process."""
    async with node_on_disk(tmp_path, kv__flush_interval_ms=60_000) as client:
        await filled(client)
        before = kv_contents(client)
        flusher = client.node.kv_flusher
        if finder == "flush":
            for number in range(290, 310):
                assert type(await put(client, b"%04d" % number, b"changed")) is KvStored
            before = kv_contents(client)
        harm(tmp_path)
        if finder == "list":
            reply = await client.call("GET", "/kv/ns?limit=1000&values=1")
            assert (reply.status, reply.json()["error"]) == (503, "storage_damaged")
        elif finder == "export":
            with pytest.raises(StorageFull, match="damaged"):
                await flusher.export(None)
        else:
            with suppress(StorageFull):
                await flusher.flush()
                await flusher.export(None)  # the damage that the flush did not hit is in the history
        await whole_again(client)
        assert kv_contents(client) == before
        await flusher.flush()
        await flusher.export(None)
        assert kv_contents(client) == before
    await assert_same_after_restart(tmp_path, before)


async def keys_that_outlived_their_entries(client: Client) -> None:
    """Create keys that only an export can restore, because the start of the log has been removed."""
    await fill_and_trim(client, 20)
    await client.node.cleaner.collect()
    await write_randomly(client, 23, 60)
    await sealed(client)
    assert await client.node.cleaner.collect() > 0 and client.node.broker.store.first_index > 1
    await filled(client)


@pytest.mark.slow
async def test_keys_whose_entries_left_the_log_come_from_an_export(tmp_path: Path) -> None:
    async with node_on_disk(tmp_path) as client:
        await keys_that_outlived_their_entries(client)
        before = kv_contents(client)
        zeros(tmp_path)
        assert (await read(client, b"0300"))[0] == 503
        await whole_again(client)
        assert kv_contents(client) == before
    await assert_same_after_restart(tmp_path, before)


@pytest.mark.slow
async def test_without_an_intact_copy_the_node_serves_the_undamaged_keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It reports the problem, keeps retrying, and succeeds once the copy is restored."""
    monkeypatch.setattr(repair_loop, "_RETRY_S", 0.01)
    async with node_on_disk(tmp_path) as client:
        await keys_that_outlived_their_entries(client)
        before = kv_contents(client)
        found = {export: export.read_bytes() for export in (tmp_path / "checkpoints").glob("*.kvx")}
        for export, data in found.items():
            export.write_bytes(data[:-1] + b"?")
        zeros(tmp_path)
        assert (await read(client, b"0300"))[0] == 503
        with trio.fail_after(20):
            while "restore a backup" not in (await client.get("/ready"))["warnings"][0]:
                await trio.sleep(0.01)
        assert (await read(client, b"0000"))[0] == 200
        assert (await client.call("PUT", "/kv/ns/0000", b"still")).status == 200
        for method in ("GET", "PUT", "DELETE"):
            for key in ("0300", "nobody knows"):
                assert (await client.call(method, f"/kv/ns/{key}")).json()["outcome"] == "not_applied"
        for export, data in found.items():
            export.write_bytes(data)
        await whole_again(client)
        changed = [entry for entry in kv_contents(client).listed if entry not in before.listed]
        assert [entry[:2] for entry in changed] == [(b"0000", b"still")]


@pytest.mark.slow
async def test_a_repair_waits_for_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repair_loop, "_RETRY_S", 0.01)
    async with node_on_disk(tmp_path) as client:
        await filled(client)
        before = kv_contents(client)

        def full(*_: object, **__: object) -> None:
            raise StorageFull("no room for another store")

        with monkeypatch.context() as patched:
            patched.setattr(repair, "prepare_kv", full)
            zeros(tmp_path)
            assert (await read(client, b"0300"))[0] == 503
            with trio.fail_after(20):
                while "no room" not in (await client.get("/ready"))["warnings"][0]:
                    await trio.sleep(0.01)
            assert (await read(client, b"0000"))[0] == 200
        await whole_again(client)
        assert kv_contents(client) == before


@pytest.mark.slow
async def test_log_cleaning_during_a_repair_is_not_treated_as_data_loss(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a cluster member would discard its log, with all its records, and start empty."""
    monkeypatch.setattr(repair_loop, "_RETRY_S", 0.01)
    given_up: list[str] = []

    def collected(*_: object, **__: object) -> None:
        monkeypatch.setattr(repair, "prepare_kv", prepare_kv)
        raise LookupError("entries 1..9 are not within 5..9")

    async with node_on_disk(tmp_path) as client:
        await filled(client)
        monkeypatch.setattr(client.node.broker.store, "start_over_next", given_up.append)
        monkeypatch.setattr(repair, "prepare_kv", collected)
        zeros(tmp_path)
        assert (await read(client, b"0300"))[0] == 503
        await whole_again(client)
        assert repair.prepare_kv is prepare_kv and given_up == []


@pytest.mark.slow
@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize(("owner", "step"), [(KvExports, "verifies"), (repair, "prepare_kv")], ids=["verifying", "loading"])
async def test_a_repair_chooses_another_export_if_one_is_removed(tmp_path, monkeypatch, owner, step, is_blocking):
    """An erasure or an operator may remove the file that the repair has just found."""
    async with node_on_disk(tmp_path) as client:
        await write_randomly(client, 1, 5)
        await client.node.kv_flusher.export(None)
        await filled(client)
        removed = tmp_path / "checkpoints" / export_name(await client.node.kv_flusher.export(None))
        before = kv_contents(client)
        original_step = getattr(owner, step)

        def remove_first(*arguments, **options):
            removed.unlink(missing_ok=True)
            return original_step(*arguments, **options)

        monkeypatch.setattr(owner, step, remove_first)
        zeros(tmp_path)
        if is_blocking:
            assert (await put(client, b"0300", b"no", expected=1 << 40)).details["current"] > 0
        else:
            assert (await read(client, b"0300"))[0] == 503
        await whole_again(client)
        assert not removed.exists()
        assert kv_contents(client).listed == before.listed


@pytest.mark.slow
async def test_leadership_is_transferred_during_a_long_repair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The new leader has an intact KV store."""
    monkeypatch.setattr(repair_loop, "_RETRY_S", 0.01)
    monkeypatch.setattr(repair_loop, "_TRANSFER_LEADERSHIP_AFTER_S", 0.0)
    handed_over = trio.Event()

    async def hand_over() -> None:
        handed_over.set()
        await trio.sleep(0)

    def wait_for_that(*arguments: Any, **named: Any) -> Any:
        if not handed_over.is_set():
            raise StorageFull("not yet")
        return prepare_kv(*arguments, **named)

    monkeypatch.setattr(repair, "prepare_kv", wait_for_that)
    async with node_on_disk(tmp_path) as client:
        await filled(client)
        assert client.node.kv_flusher.repair is not None
        client.node.kv_flusher.repair.hand_over = hand_over
        zeros(tmp_path)
        assert (await read(client, b"0300"))[0] == 503
        await whole_again(client)
        assert handed_over.is_set() and (await read(client, b"0300"))[0] == 200
