"""If ``verify`` or ``restore`` succeeds, a node starts. ``--skip-damaged`` saves what is readable and lists the rest."""

import itertools
import json
import os
import random
import re
import shutil
from contextlib import suppress

import pytest
import trio

from ayder.config.loading import load_config
from ayder.model.errors import CorruptLog
from ayder.node.offline.restore import restore
from ayder.node.offline.restore_counters import VERSION_JUMP
from ayder.node.offline.verify import verify
from tests.support.archiving import archived, archiving, command
from tests.support.backups import download
from tests.support.in_process import started
from tests.support.lives import SETTINGS, AtLeast, delete, kv_contents, node_on_disk, put, remove_lmdb
from tests.support.lost_files import BLOCK, HARMS, age, zero_block
from tests.support.packed_logs import cover
from tests.support.soak import in_soak
from tests.support.stored_bytes import revealed
from tests.support.three_nodes import name_of, three_nodes

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]
ONE_SEGMENT = {"storage__segment_blocks": 1000, "storage__segment_bytes": 4 << 20}
VALUES = [random.Random(number).randbytes(15_000).hex() for number in range(10)]


def recover(source, target, *, skip_damaged=True):
    before = {path: path.read_bytes() for path in source.rglob("*") if path.is_file()}
    config = load_config({"storage.data_dir": str(target)}, {}, "")
    report = restore(str(source), config, new_cluster=True, incarnation=77, skip_damaged=skip_damaged).report
    assert {path: path.read_bytes() for path in source.rglob("*") if path.is_file()} == before
    assert verify(str(target)).damages == []
    return "\n".join(report)


def keys(client):
    return {key: value for key, value, _ in kv_contents(client).listed}


async def values(client, topic="t"):
    page = await client.get(f"/broker/topics/{topic}/0/records?limit=1000")
    return [message.get("value", "") for message in page["messages"]]


def place_of(data, text):
    path = next(path for path in sorted(data.glob("log/seg-*.log"), reverse=True) if text in path.read_bytes())
    return path, path.read_bytes().rindex(text)


def destroy_entry(data, text):
    """Overwrite the header of the newest log entry that contains ``text``."""
    path, position = place_of(data, text)
    with path.open("r+b") as file:
        file.seek(file.read().rindex(b"AYFR", 0, position))
        file.write(bytes(48))


def zero_pages_with(path, text):
    """Overwrite the LMDB pages that store ``text``, but not those that merely have an old copy of it in their unused space."""
    content = path.read_bytes()
    for start in range(0, len(content), BLOCK):
        page = content[start : start + BLOCK]
        nodes_start = int.from_bytes(page[14:16], "little")
        if text in page[nodes_start:]:
            zero_block(path, start)


def listed_offsets(report):
    ranges = re.findall(r"lost: topic 't', partition 0, offsets (\d+) to (\d+)", report)
    return [offset for first, last in ranges for offset in range(int(first), int(last) + 1)]


async def checkpoint(client):
    await client.node.cleaner.sealer.seal_until(client.node.broker.applied_index)


async def produce_values(client, *, is_idempotent=False):
    await client.post("/broker/topics", {"name": "t", "partitions": 1})
    await put(client, b"key", b"old")
    for number, value in enumerate(VALUES):
        for _ in range(2 if is_idempotent else 1):
            await client.post("/broker/topics/t/produce" + f"?idempotency_key={number}" * is_idempotent, value.encode())
    await put(client, b"key", b"new")


# -- derived files --
LOSSES = {
    "lmdb": lambda data: [data / "kv/data.mdb"],
    "newest export": lambda data: [max(data.glob("checkpoints/*.kvx"))],
    "older export": lambda data: [min(data.glob("checkpoints/*.kvx"))],
    "newest checkpoint": lambda data: [max(data.glob("checkpoints/*.ckp"))],
    "older checkpoint": lambda data: [min(data.glob("checkpoints/*.ckp"))],
}


@pytest.mark.parametrize("harm", [name if name == "deleted" else in_soak(name) for name in HARMS])
async def test_every_pair_of_lost_derived_files(tmp_path, harm):
    async with node_on_disk(tmp_path / "intact") as client:
        await age(client)
        before = kv_contents(client)
        all_keys = keys(client)
        records = await values(client)
    for number, pair in enumerate(itertools.combinations(LOSSES, 2)):
        data = shutil.copytree(tmp_path / "intact", tmp_path / f"damaged-{number}")
        target = tmp_path / f"restored-{number}"
        for path in [path for name in pair for path in LOSSES[name](data)]:
            HARMS[harm](path)
        has_lost_topics = pair == ("newest checkpoint", "older checkpoint")
        has_lost_keys = pair == ("lmdb", "newest export") and harm not in ("middle block", "last block")  # free pages

        is_whole = not verify(str(data)).damages
        assert not (is_whole and (has_lost_topics or "newest export" in pair)), pair
        if has_lost_topics or has_lost_keys:
            with pytest.raises(CorruptLog, match="--skip-damaged"):
                recover(data, target, skip_damaged=False)
        report = recover(data, target, skip_damaged=has_lost_topics or has_lost_keys)
        async with node_on_disk(target) as client:
            assert await values(client, "topic-1.recovered" if has_lost_topics else "t") == records, pair
            if has_lost_keys:
                assert "lost: KV changes" in report
                assert {b"key 0", b"recent"} <= keys(client).keys() and keys(client).items() < all_keys.items()
            else:
                assert keys(client) == all_keys, pair
                assert has_lost_topics or kv_contents(client) == before.in_new_cluster(), pair
        if not (has_lost_topics or has_lost_keys):
            async with node_on_disk(data) as client:
                assert kv_contents(client) == before, pair


@pytest.mark.parametrize("was_started", [False, True])
async def test_the_readable_pages_of_the_only_copy_are_saved(tmp_path, was_started):
    data = tmp_path / "a"
    async with node_on_disk(data) as client:
        await age(client)
        before = keys(client)
    for path in data.glob("checkpoints/*.kvx"):
        path.unlink()
    zero_pages_with(data / "kv/data.mdb", b"value 07 ")
    if was_started:
        (data / "kv.aside").mkdir()
        (data / "kv/condemned").touch()
        for _ in range(4):
            with pytest.raises(CorruptLog, match="--skip-damaged"):
                async with node_on_disk(data):
                    pass
    lost = int(re.search(r"(\d+) of its \d+ keys", recover(data, tmp_path / "b"))[1])
    async with node_on_disk(tmp_path / "b") as client:
        assert keys(client).items() < before.items()
        assert len(before) - len(keys(client)) == lost <= 5


@pytest.mark.parametrize("source", ["backup", "archive"])
async def test_a_copy_that_lacks_its_export_is_not_reported_as_whole(tmp_path, monkeypatch, source):
    pytest.importorskip("obstore")
    async with node_on_disk(tmp_path / "a") as client:
        await age(client)
        records = await values(client)
    monkeypatch.setattr("ayder.kv.persistence.snapshots.KvSnapshots.names", lambda *_: [])
    async with archiving(tmp_path / "a") as client:
        await archived(client)
        backup = await download(client, tmp_path / "a.tar")
    if source == "archive":
        assert command(tmp_path, "b") == 1
        assert command(tmp_path, "b", "--skip-damaged") == 0
    else:
        assert verify(str(backup)).damages
        with pytest.raises(CorruptLog, match="--skip-damaged"):
            recover(backup, tmp_path / "b", skip_damaged=False)
        recover(backup, tmp_path / "b")
    async with node_on_disk(tmp_path / "b") as client:
        assert await values(client) == records
        assert keys(client) == {b"recent": b"value"}


async def test_the_older_checkpoint_is_enough_even_if_its_segment_was_removed(tmp_path):
    async with node_on_disk(tmp_path / "a") as client:
        await produce_values(client)
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": len(VALUES)})
        await client.post("/admin/snapshot")
        await client.produce("t", b"kept")
        await checkpoint(client)
        await client.node.cleaner.collect()
    max(tmp_path.glob("a/checkpoints/*.ckp")).unlink()
    assert "rewrote" in recover(tmp_path / "a", tmp_path / "b", skip_damaged=False)
    async with node_on_disk(tmp_path / "b") as client:
        assert await values(client) == ["kept"]


@pytest.mark.parametrize("patterns", [["checkpoints/*.ckp"], ["checkpoints/*.kvx", "kv/data.mdb"]], ids=["checkpoints", "keys"])
async def test_a_member_that_has_set_its_log_aside_can_be_restored(tmp_path, patterns):
    async with three_nodes(tmp_path, **SETTINGS) as cluster:
        await age(cluster.leader)
        name = name_of(cluster.leader)
        records = await values(cluster.leader)
        config = cluster.config(name)
    for pattern in patterns:
        for path in (tmp_path / name).glob(pattern):
            path.unlink()
    for _ in range(5):
        with suppress(CorruptLog):
            async with started(config, wait_ready=False):
                await trio.sleep(3)
    report = recover(tmp_path / name, tmp_path / "restored")
    async with node_on_disk(tmp_path / "restored") as client:
        has_lost_keys = "kv/data.mdb" in patterns
        assert await values(client, "t" if has_lost_keys else "topic-1.recovered") == records
        assert len(keys(client)) == (1 if has_lost_keys else 22)
        assert ("lost: KV changes" in report) == has_lost_keys


# -- segments --
@pytest.mark.parametrize("has_lmdb", [False, True])
@pytest.mark.parametrize("is_checkpointed", [False, True])
async def test_a_bad_block_in_a_record_costs_only_that_record(tmp_path, is_checkpointed, has_lmdb):
    async with node_on_disk(tmp_path / "a", **ONE_SEGMENT) as client:
        await produce_values(client)
        if is_checkpointed:
            await checkpoint(client)
        before = kv_contents(client)
    zero_block(*place_of(tmp_path / "a", VALUES[4][5000:5040].encode()))
    if not has_lmdb:
        remove_lmdb(tmp_path / "a")
    assert listed_offsets(recover(tmp_path / "a", tmp_path / "b")) == [4]
    async with node_on_disk(tmp_path / "b") as client:
        assert await values(client) == [*VALUES[:4], "", *VALUES[5:]]
        assert kv_contents(client) == before.in_new_cluster()


@pytest.mark.parametrize("form", ["plain", "idempotent", "packed"])
@pytest.mark.parametrize(("kept_share", "saved"), [(0, 0), (0.65, 6), (0.9995, 10)])
async def test_a_truncated_segment_keeps_its_leading_records(tmp_path, form, kept_share, saved):
    async with node_on_disk(tmp_path / "a", **ONE_SEGMENT) as client:
        await produce_values(client, is_idempotent=form == "idempotent")
        await cover(client)
        if form == "packed":
            await client.post("/admin/compact")
    path = max(tmp_path.glob("a/log/seg-*.log"), key=os.path.getsize)
    os.truncate(path, int(kept_share * path.stat().st_size))
    lost = listed_offsets(recover(tmp_path / "a", tmp_path / "b"))
    async with node_on_disk(tmp_path / "b") as client:
        assert await values(client) == ["" if offset in lost else value for offset, value in enumerate(VALUES)]
        assert keys(client) == {b"key": b"new"}
    has_uncertain_offsets = form == "idempotent" and saved < len(VALUES)
    assert len(VALUES) - len(lost) == (0 if has_uncertain_offsets else saved)


@pytest.mark.parametrize("has_lmdb", [False, True])
@pytest.mark.parametrize("hole", [b"the hole", b"first entry"])
async def test_the_entries_after_a_hole_are_saved_without_erased_data(tmp_path, hole, has_lmdb):
    async with node_on_disk(tmp_path / "a", **ONE_SEGMENT) as client:
        await put(client, b"first entry", b"1")
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        for key in (b"changed", b"deleted"):
            await put(client, key, b"old")
        await put(client, b"ann", b"secret")
        await client.post("/broker/topics/t/produce?key=ann", b"secret")
        await client.produce("t", b"the hole")
        await client.post("/broker/topics/t/produce?key=ann", b"secret")
        await client.produce("t", b"after")
        await put(client, b"changed", b"new", ttl_ms=3_600_000)
        await delete(client, b"deleted")
        await client.post("/broker/erase", {"keys": ["ann"], "topics": "*", "stored": [{"namespace": "ns", "key": "ann"}]})
        await client.post("/broker/topics/t/produce?key=ann", b"written again")
        before = keys(client)
    destroy_entry(tmp_path / "a", hole)
    if not has_lmdb:
        remove_lmdb(tmp_path / "a")
        before.pop(hole, None)
    report = recover(tmp_path / "a", tmp_path / "b")
    assert "lost: entries" in report and "may have held an erasure" in report
    async with node_on_disk(tmp_path / "b") as client:
        assert keys(client) == before
        if hole == b"the hole":
            assert await values(client) == [""]
            assert await values(client, "t.recovered") == ["after", "written again"]
        else:
            assert await values(client, "topic-1.recovered") == ["the hole", "after", "written again"]
        await trio.sleep(30)
    assert not [path for path in tmp_path.glob("b/**/*") if path.is_file() and b"secret" in revealed(path.read_bytes())]


async def test_an_erased_key_stays_erased_if_its_deletion_is_lost(tmp_path):
    async with node_on_disk(tmp_path / "a", **ONE_SEGMENT) as client:
        await put(client, b"annabel", b"secret")
        await put(client, b"bob", b"kept")
        await client.post("/broker/erase", {"stored": [{"namespace": "ns", "key": "annabel"}]})
        await checkpoint(client)
    destroy_entry(tmp_path / "a", b"annabel")
    remove_lmdb(tmp_path / "a")
    assert "lost: KV changes" in recover(tmp_path / "a", tmp_path / "b")
    async with node_on_disk(tmp_path / "b") as client:
        assert keys(client) == {b"bob": b"kept"}


async def test_a_node_starts_without_the_state_of_its_queries(tmp_path):
    async with node_on_disk(tmp_path / "a") as client:
        await client.post("/broker/topics", {"name": "orders", "partitions": 1})
        query = {"source": {"topic": "orders"}, "aggregate": {"group_by": ["shop"]}, "into": {"kv": "totals"}}
        await client.call("PUT", "/streams/totals", json.dumps(query).encode())
        await client.produce("orders", b'{"shop": "a"}')
        await trio.sleep(2)
        await age(client)
        await client.produce("orders", b'{"shop": "a"}')
        await trio.sleep(2)
    remove_lmdb(tmp_path / "a")
    for path in tmp_path.glob("a/checkpoints/*.kvx"):
        path.unlink()
    assert "continuous query 'totals'" in recover(tmp_path / "a", tmp_path / "b")
    async with node_on_disk(tmp_path / "b") as client:
        await trio.sleep(5)
        assert client.node.broker.state.streams.by_name["totals"].state == "failed"


async def test_a_key_that_is_saved_after_a_gap_gets_a_version_that_was_never_given_out(tmp_path):
    async with node_on_disk(tmp_path / "a", **ONE_SEGMENT) as client:
        kept = await put(client, b"kept", b"before the gap")
        await put(client, b"price", b"in the gap")
        newest = await put(client, b"price", b"after the gap")
    destroy_entry(tmp_path / "a", b"in the gap")
    recover(tmp_path / "a", tmp_path / "b")
    async with node_on_disk(tmp_path / "b") as client:
        versions = {key: version for key, _, version in kv_contents(client).listed}
    assert versions == {b"kept": kept.version, b"price": AtLeast(newest.version + VERSION_JUMP + 1)}
