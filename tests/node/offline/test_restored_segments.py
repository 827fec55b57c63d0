"""A restored segment, whose header names the old cluster, may lose its trailer. Another cluster's file is not served (R-19)."""

import itertools
import json
import os
import shutil
from contextlib import closing
from types import SimpleNamespace

import pytest

from ayder.config.loading import load_config
from ayder.model.erasure import Mask
from ayder.model.records import partition_uid
from ayder.node.offline.restore import restore
from ayder.storage.aof import AofLogStore, AofOptions
from ayder.storage.aof.stopped_directory import open_stopped_log
from ayder.storage.interface import Packing
from ayder.storage.segments.footer import TRAILER_BYTES
from ayder.storage.segments.segment import segment_name
from tests.storage.repairs import copies_for
from tests.support.archiving import archived, archiving, command
from tests.support.backups import download, restored
from tests.support.lives import node_on_disk, put
from tests.support.stored_bytes import revealed

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]
FORMS = ["plain", "packed"]
SEGMENTS = 3
STARTS = {partition_uid(1, 0): 0}


def values_of(owner, segment):
    return [f"{owner} record {segment}.{number}" for number in range(3)]


OWN_VALUES = [value for segment in range(SEGMENTS) for value in values_of("native", segment)]


def node(directory):
    return node_on_disk(directory, storage__segment_blocks=1000)


async def write_segment(client, owner, segment, form):
    await put(client, b"key %d" % segment, f"{owner} value".encode())
    for value in values_of(owner, segment):
        await client.produce("t", value.encode())
    await client.node.cleaner.sealer.seal_until(client.node.broker.applied_index)
    if form == "packed":
        store = client.node.broker.store
        newest = [info for info in store.segments() if info.sealed][-1]
        store.set_packing(Packing(is_on=True))
        store.rewrite_segment(newest.segment_id, STARTS)


async def write_log(directory, owner, form):
    """Write three sealed segments, and return a backup of them."""
    async with node(directory) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        for segment in range(SEGMENTS):
            await write_segment(client, owner, segment, form)
        return await download(client, directory.with_suffix(".tar"))


async def new_cluster(tmp_path, form, source="old.tar"):
    await write_log(tmp_path / "old", "native", form)
    return restored(tmp_path / source, tmp_path / "new", new_cluster=True)


def segment_path(directory, segment_id):
    return directory / "log" / segment_name(segment_id)


def destroy_trailer(path):
    path.write_bytes(path.read_bytes()[:-TRAILER_BYTES] + bytes(TRAILER_BYTES))


def truncate(path):
    os.truncate(path, path.stat().st_size // 2)


def salvage(source, target):
    config = load_config({"storage.data_dir": str(target)}, {}, "")
    return "\n".join(restore(str(source), config, new_cluster=True, incarnation=78, skip_damaged=True).report)


async def readable_values(directory):
    values = []
    async with node(directory) as client:
        for offset in range(len(OWN_VALUES)):
            response = await client.ask("GET", f"/broker/topics/t/0/records?offset={offset}&limit=1")
            if response.status == 200:
                values += [message["value"] for message in json.loads(response.body)["messages"] if message.get("value")]
    return values


def without_segment(segment_id):
    return [value for value in OWN_VALUES if value not in values_of("native", segment_id - 1)]


def holds(directory, text):
    return any(text in revealed(path.read_bytes()) for path in directory.rglob("*") if path.is_file())


@pytest.mark.parametrize("source", ["old.tar", "old"])
@pytest.mark.parametrize("form", FORMS)
async def test_a_member_keeps_its_log_and_its_vote(tmp_path, form, source):
    intact = await new_cluster(tmp_path, form, source)
    with open_stopped_log(str(intact)) as log:
        identity = {"node_id": log.meta.node_id, "cluster_id": log.meta.cluster_id, "incarnation": 100}
        last_index = log.recovered.last_index

    for segment_id, harm in itertools.product((1, 2, 3), (destroy_trailer, truncate)):
        data = shutil.copytree(intact, tmp_path / f"{segment_id}-{harm.__name__}")
        path = segment_path(data, segment_id)
        harm(path)
        with closing(AofLogStore.open(data / "log", AofOptions(reserve_bytes=0), monotonic_ns=lambda: 0, **identity)) as store:
            assert not store.damaged, store.report.warnings
            assert store.last_index == last_index
            assert list(store.known_damage.segments()) == [segment_id]

            store.repair_segment(segment_id, STARTS, Mask(), await copies_from(tmp_path / "old", store, segment_id))
            assert store.verify() == []
        assert await readable_values(data) == OWN_VALUES


async def copies_from(directory, store, segment_id):
    async with node(directory) as client:
        peer = SimpleNamespace(store=client.node.broker.store)
        return copies_for(SimpleNamespace(store=store, starts=STARTS), segment_id, peer)


async def test_a_packed_segment_needs_no_copy_even_after_a_second_restore(tmp_path):
    data = restored(await new_cluster(tmp_path, "packed"), tmp_path / "newer", new_cluster=True)
    destroy_trailer(segment_path(data, 2))
    assert await readable_values(data) == OWN_VALUES


async def test_a_segment_that_was_restored_from_an_archive_may_lose_its_trailer(tmp_path):
    pytest.importorskip("obstore")
    await write_log(tmp_path / "old", "native", "packed")
    async with archiving(tmp_path / "old") as client:
        await archived(client)
    assert command(tmp_path, "new", "--new-cluster") == 0
    destroy_trailer(segment_path(tmp_path / "new", 2))
    assert await readable_values(tmp_path / "new") == OWN_VALUES


@pytest.mark.parametrize("segment_id", [2, SEGMENTS])
@pytest.mark.parametrize("form", FORMS)
async def test_the_records_of_a_restored_segment_are_salvaged(tmp_path, form, segment_id):
    data = await new_cluster(tmp_path, form)
    destroy_trailer(segment_path(data, segment_id))
    report = salvage(data, tmp_path / "salvaged")
    assert "lost:" not in report
    assert await readable_values(tmp_path / "salvaged") == OWN_VALUES


@pytest.mark.parametrize("segment_id", [1, 2, 3])
@pytest.mark.parametrize("form", FORMS)
async def test_another_clusters_file_without_a_trailer_is_not_served(tmp_path, form, segment_id):
    data = await new_cluster(tmp_path, form)
    await write_log(tmp_path / "other", "alien!", form)
    destroy_trailer(shutil.copy(segment_path(tmp_path / "other", segment_id), segment_path(data, segment_id)))
    assert await readable_values(data) == without_segment(segment_id)


@pytest.mark.parametrize(("form", "has_trailer"), [("plain", True), ("plain", False), ("packed", True)])
async def test_what_the_old_cluster_wrote_after_the_backup_is_not_salvaged(tmp_path, form, has_trailer):
    """This file continues the checksum chain, and its header has the same ID as those of the restored segments.

    Packed and without a trailer, it cannot be told from the newest restored segment, which must be salvaged.
    """
    data = await new_cluster(tmp_path, form)
    async with node(tmp_path / "old") as client:
        await write_segment(client, "alien!", SEGMENTS, form)
    path = shutil.copy(segment_path(tmp_path / "old", SEGMENTS + 1), segment_path(data, SEGMENTS + 1))
    assert b"alien!" in revealed(path.read_bytes())
    if not has_trailer:
        destroy_trailer(path)

    assert path.name in salvage(data, tmp_path / "salvaged")
    assert not holds(tmp_path / "salvaged", b"alien!")
    assert all(holds(tmp_path / "salvaged", value.encode()) for value in OWN_VALUES)


async def test_without_meta_the_cluster_id_comes_from_a_trailer_if_there_is_one(tmp_path):
    data = await new_cluster(tmp_path, "packed")
    for path in (data / "log/meta", *sorted(data.glob("log/seg-*"))[SEGMENTS:]):
        path.unlink()
    assert "the file is segment" not in salvage(data, tmp_path / "salvaged")
    assert all(holds(tmp_path / "salvaged", value.encode()) for value in OWN_VALUES)
