"""Changing ``storage.log`` or ``kv.backend`` loses nothing, and what a plug-in cannot do is said plainly."""

import errno
import sqlite3
from contextlib import closing

import pytest

from ayder.__main__ import main
from ayder.config.loading import ConfigError
from ayder.storage.interface import StorageFull
from tests.storage import aof_plug_ins
from tests.storage.sqlite_example import SqliteKv, SqliteLogStore
from tests.support.erasure import KEY, SHOWN, VALUE, erased, fill, holding, values
from tests.support.lives import fill_and_trim, kv_contents, node_on_disk, put, write_randomly
from tests.support.three_nodes import three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow

WITH_AOF_FILES = ["aof", "subclass", "wrapper"]
WITH_OWN_FILES = ["sqlite", "journal", "elsewhere"]
STORES = WITH_AOF_FILES + WITH_OWN_FILES


@pytest.fixture(autouse=True)
def installed(monkeypatch):
    aof_plug_ins.install(monkeypatch)


def files_in(directory):
    return {path: path.is_file() and (path.stat().st_mtime_ns, path.read_bytes()) for path in directory.rglob("*")}


async def write_record(directory, log):
    async with node_on_disk(directory, storage__log=log) as client:
        await client.produce("t", b"kept")


async def assert_has_record(directory, log):
    async with node_on_disk(directory, storage__log=log) as client:
        assert await values(client) == [("", "kept")]


async def assert_refused(directory, log, writer):
    before = files_in(directory)
    with pytest.raises(ConfigError, match=rf"storage\.log: .* written by the log store '{writer}'"):
        await write_record(directory, log)
    assert files_in(directory) == before


# -- storage.log ------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("old", STORES)
async def test_another_store_either_serves_the_log_or_refuses_it(tmp_path, old):
    await write_record(tmp_path, old)
    for new in STORES:
        if new == old or {old, new} <= set(WITH_AOF_FILES):
            await assert_has_record(tmp_path, new)
            await assert_has_record(tmp_path, old)
        else:
            await assert_refused(tmp_path, new, writer="aof" if old == "subclass" else old)
    await assert_has_record(tmp_path, old)


@pytest.mark.parametrize("lost", ["meta", "seg-*"])
async def test_a_damaged_aof_log_is_refused_too(tmp_path, lost):
    await write_record(tmp_path, "aof")
    for path in (tmp_path / "log").glob(lost):
        path.unlink()
    await assert_refused(tmp_path, "sqlite", writer="aof")


@pytest.mark.parametrize("log", ["wrapper", "journal"])
async def test_a_directory_of_an_earlier_release_is_protected_after_one_start(tmp_path, log):
    await write_record(tmp_path, log)
    (tmp_path / "log-store").unlink()
    await assert_has_record(tmp_path, log)
    await assert_refused(tmp_path, "sqlite", writer=log)


async def test_a_node_starts_although_it_cannot_record_its_store(tmp_path, monkeypatch, caplog):
    def fail(*_):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr("ayder.storage.log_store_file.replace_file", fail)
    await write_record(tmp_path, "sqlite")
    assert "could not record storage.log" in caplog.text


@pytest.mark.parametrize("old", ["aof", "sqlite", "memory"])
async def test_a_node_in_memory_warns_of_a_log_that_it_ignores(tmp_path, caplog, old):
    await write_record(tmp_path, old)
    before = files_in(tmp_path)
    await write_record(tmp_path, "memory")
    assert ("storage.log is 'memory'" in caplog.text) == (old != "memory")
    assert files_in(tmp_path) == before


# -- verify and restore -----------------------------------------------------------------------------------------------
@pytest.mark.parametrize("log", WITH_OWN_FILES)
async def test_verify_and_restore_refuse_files_that_they_cannot_read(tmp_path, capsys, log):
    old = tmp_path / "old"
    await write_record(old, log)
    before = files_in(tmp_path)
    restore = ["restore", str(old), "--new-cluster", "--data", str(tmp_path / "new")]
    for command in (["verify", str(old)], restore, [*restore, "--skip-damaged"]):
        assert main(command) == 1
        assert f"log store '{log}'" in capsys.readouterr().err
    assert files_in(tmp_path) == before


@pytest.mark.parametrize("log", [*WITH_OWN_FILES, "memory"])
def test_nothing_is_restored_for_a_store_that_could_not_open_it(tmp_path, capsys, log):
    for source in (str(tmp_path), str(tmp_path / "backup.tar"), tmp_path.as_uri()):
        assert main(["restore", source, "--data", str(tmp_path / "new"), "--set", f"storage.log={log}"]) == 2
        assert f"log store '{log}'" in capsys.readouterr().err
    assert files_in(tmp_path) == {}


@pytest.mark.parametrize(("log", "flags"), [("subclass", ["--set", "storage.options.label=x"]), ("wrapper", [])])
async def test_a_plug_in_with_aof_files_is_verified_and_restored(tmp_path, log, flags):
    old = tmp_path / "old"
    new = tmp_path / "new"
    async with node_on_disk(old, storage__log=log, kv__backend="sqlite") as client:
        await write_randomly(client, seed=1)
        before = kv_contents(client)
    assert main(["verify", str(old)]) == 0
    assert main(["restore", str(old), "--new-cluster", "--data", str(new), "--set", f"storage.log={log}", *flags]) == 0
    async with node_on_disk(new, storage__log=log, kv__backend="sqlite") as client:
        assert kv_contents(client).listed == before.listed


# -- erasure ----------------------------------------------------------------------------------------------------------
async def begin_erasure(client):
    await fill(client)
    return await client.post("/broker/erase", {"keys": [KEY.decode()], "topics": ["t"]})


async def test_an_erasure_waits_while_the_store_fails_and_then_finishes(tmp_path, monkeypatch):
    def fail(*_):
        raise StorageFull("full")

    async with node_on_disk(tmp_path, storage__log="sqlite") as client:
        with monkeypatch.context() as patch:
            patch.setattr(SqliteLogStore, "erase_records", fail)
            number = (await begin_erasure(client))["id"]
            await until(lambda: client.node.eraser.waiting_for)
            assert "full" in (await client.get(f"/broker/erase/{number}"))["waiting_for"]
        await erased(client, number)
    assert holding(tmp_path, KEY, VALUE) == []
    async with node_on_disk(tmp_path, storage__log="sqlite") as client:
        assert await values(client) == SHOWN


async def test_a_cluster_without_snapshots_says_why_an_erasure_cannot_finish(tmp_path):
    async with three_nodes(tmp_path, log_stores=dict.fromkeys(("n1", "n2", "n3"), "sqlite")) as cluster:
        leader = await cluster.settle()
        status = await begin_erasure(leader)
        assert not status["done"]
        assert "a log store with snapshots" in status["waiting_for"]
        assert await values(leader) == SHOWN


# -- kv.backend -------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("is_trimmed", [True, False], ids=["from an export", "from the log"])
@pytest.mark.parametrize(("first", "second"), [("lmdb", "sqlite"), ("sqlite", "lmdb")])
async def test_a_node_changes_its_kv_backend_and_back_and_then_erases_a_key(tmp_path, caplog, first, second, is_trimmed):
    async with node_on_disk(tmp_path, kv__backend=first) as client:
        await put(client, KEY, VALUE)
        if is_trimmed:
            await fill_and_trim(client, seed=1)
            await client.node.kv_flusher.export(None)
            await fill_and_trim(client, seed=5)
            await client.node.cleaner.collect()
            assert client.node.broker.store.first_index > 1
        contents = kv_contents(client)

    for seed, backend in enumerate((second, first)):
        async with node_on_disk(tmp_path, kv__backend=backend) as client:
            assert kv_contents(client) == contents
            await write_randomly(client, seed, turns=20)
            contents = kv_contents(client)
    assert {name.partition("/")[0] for name in holding(tmp_path, VALUE)} >= {"kv", "kv.aside", "kv.aside-2"}

    async with node_on_disk(tmp_path, kv__backend=first) as client:
        erasure = await client.post("/broker/erase", {"stored": [{"namespace": "ns", "key": KEY.decode()}]})
        await erased(client, erasure["id"])
        assert holding(tmp_path, KEY, VALUE) == []
    async with node_on_disk(tmp_path, kv__backend=first) as client:
        assert kv_contents(client).listed == [entry for entry in contents.listed if entry[0] != KEY]
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == []


@pytest.mark.parametrize("damage", ["an item", "the file", "a marker"])
async def test_a_damaged_kv_plug_in_is_rebuilt(tmp_path, damage):
    async with node_on_disk(tmp_path, kv__backend="sqlite") as client:
        await put(client, KEY, VALUE)
        contents = kv_contents(client)
        if damage == "a marker":
            client.node.broker.state.kv.backend.mark_damaged("a test said so")
    path = tmp_path / "kv/plug-in-sqlite/keys.sqlite"
    if damage == "the file":
        path.write_bytes(b"noise" * 1000)
    elif damage == "an item":
        with closing(sqlite3.connect(path)) as db, db:
            db.execute("UPDATE items SET item = zeroblob(length(item))")

    async with node_on_disk(tmp_path, kv__backend="sqlite") as client:
        await client.call("GET", f"/kv/ns/{KEY.decode()}")
        await until((tmp_path / "kv.aside").exists)
        assert kv_contents(client) == contents


async def test_puts_are_rejected_while_a_kv_plug_in_is_out_of_space(tmp_path, monkeypatch):
    def fail(*_):
        raise StorageFull("full")

    async with node_on_disk(tmp_path, kv__backend="sqlite") as client:
        with monkeypatch.context() as patch:
            patch.setattr(SqliteKv, "write", fail)
            await client.call("PUT", "/kv/ns/a", b"1", ok=200)
            await until(client.node.kv_flusher.warnings)
            await client.call("PUT", "/kv/ns/b", b"2", ok=503)
        await until(lambda: not client.node.kv_flusher.warnings())
        await client.call("PUT", "/kv/ns/c", b"3", ok=200)
        assert [key for key, _, _ in kv_contents(client).listed] == [b"a", b"c"]
