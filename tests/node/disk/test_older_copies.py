"""An older copy of a file hides no loss and brings no erased data back. ``tests/system/damage`` tries every kind of file."""

import shutil

import pytest
import trio

from ayder.broker.cleaning.log_cleaner import LogCleaner
from ayder.config.loading import load_config
from ayder.model.errors import CorruptLog
from ayder.node.disk import data_directory
from ayder.node.offline.restore import restore
from ayder.node.offline.verify import verify
from ayder.storage.segments.segment import segment_name
from tests.node.segment_records import SETTINGS, VALUES, checkpoint, read, repaired
from tests.support.backups import download
from tests.support.erasure import KEY, VALUE, erased, holding
from tests.support.in_process import running
from tests.support.three_nodes import name_of, three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow

FIRST_SEGMENT = f"log/{segment_name(1)}"
GAP = "offsets 2 to 5 of partition 0"


def standalone(directory, **settings):
    return running(**SETTINGS | {"storage__log": "aof", "storage__data_dir": directory} | settings)


async def write_and_merge(leader, members, path, count=6):
    """Write ``count`` records in segments of two, merge them into the first, and return the earlier contents of its ``path``."""
    await leader.post("/broker/topics", {"name": "t", "partitions": 1})
    older = None
    for number, value in enumerate(VALUES[:count]):
        await leader.post(f"/broker/topics/t/produce?key=k{number}", value)
        if number % 2 or number == count - 1:
            await checkpoint(leader, members)
            older = older or path.read_bytes()
    while VALUES[count - 1][100:140] not in path.read_bytes():
        await checkpoint(leader, members)
        for member in members:
            await member.node.cleaner.compact()
    return older


async def with_older_copy(directory, **settings):
    """Leave a stopped node that lacks offsets 2 to 5, and return the contents of the file that had them."""
    path = directory / FIRST_SEGMENT
    async with standalone(directory, **settings) as node:
        older = await write_and_merge(node, [node], path)
    current = path.read_bytes()
    path.write_bytes(older)
    return current


async def assert_restore_needs_skipping(source, target):
    config = load_config({"storage.data_dir": str(target)}, {}, "")
    assert GAP in str(verify(str(source)).damages)
    with pytest.raises(CorruptLog, match="offsets 2 to 5"):
        restore(str(source), config, new_cluster=True, incarnation=1)
    report = restore(str(source), config, new_cluster=True, incarnation=1, skip_damaged=True).report
    assert "lost: topic 't', partition 0, offsets 2 to 5" in report
    async with standalone(target) as node:
        assert [await read(node, offset) for offset in range(6)] == [*VALUES[:2], b"", b"", b"", b""]
        assert not node.node.warnings


@pytest.mark.parametrize("is_packed", [True, False])
async def test_the_loss_is_reported_until_the_right_file_is_back(tmp_path, is_packed):
    directory = tmp_path / "data"
    current = await with_older_copy(directory, storage__pack=is_packed)
    await assert_restore_needs_skipping(directory, tmp_path / "restored")
    async with standalone(directory, storage__pack=is_packed) as node:
        await node.node.cleaner.scrubber.scrub()
        await node.node.cleaner.compact()
        assert GAP in node.node.warnings[0] and "older copy" in node.node.warnings[0]
        assert "earlier backup may lack records" in node.node.warnings[1]
        assert [await read(node, offset) for offset in range(3)] == [*VALUES[:2], 500]
        await node.call("GET", "/admin/backup", ok=500)

    (directory / FIRST_SEGMENT).write_bytes(current)
    async with standalone(directory) as node:
        assert [await read(node, offset) for offset in range(6)] == VALUES[:6]
        assert not node.node.warnings


async def test_a_gap_of_one_record_is_reported(tmp_path):
    path = tmp_path / FIRST_SEGMENT
    async with standalone(tmp_path) as node:
        older = await write_and_merge(node, [node], path, count=3)
    path.write_bytes(older)

    async with standalone(tmp_path) as node:
        assert "2 of partition 0" in str(node.node.warnings)
        assert [await read(node, offset) for offset in range(3)] == [*VALUES[:2], 500]


async def test_a_backup_with_a_gap_is_not_whole(tmp_path, monkeypatch):
    await with_older_copy(tmp_path / "data")
    with monkeypatch.context() as patch:
        patch.setattr(data_directory, "mark_gaps", lambda *_: {})  # as in a release that does not look for gaps
        async with standalone(tmp_path / "data", storage__pack=False, storage__segment_bytes=64 << 10) as node:
            await download(node, tmp_path / "backup.tar")
    await assert_restore_needs_skipping(tmp_path / "backup.tar", tmp_path / "restored")


async def test_an_erasure_does_not_hide_the_gap_and_deleting_the_records_ends_it(tmp_path):
    await with_older_copy(tmp_path)
    async with standalone(tmp_path) as node:
        await erased(node, (await node.post("/broker/erase", {"keys": ["k0"], "topics": ["t"]}))["id"])
        assert not holding(tmp_path, VALUES[0][:50])
        assert GAP in str(node.node.warnings)
        assert [await read(node, offset) for offset in range(3)] == [b"", VALUES[1], 500]
        await node.call("GET", "/admin/backup", ok=500)
    assert verify(str(tmp_path)).damages
    async with standalone(tmp_path) as node:
        await until(lambda: GAP in str(node.node.warnings))
        for topic in ("t", "filler"):
            await node.post("/broker/retention", {"topic": topic, "ttl_ms": 1})
        await repaired(node)


async def test_a_copy_that_is_moved_into_a_running_node_does_not_get_into_a_backup(tmp_path):
    path = tmp_path / FIRST_SEGMENT
    async with standalone(tmp_path) as node:
        (tmp_path / "copy").write_bytes(await write_and_merge(node, [node], path))
        assert await read(node, 5) == VALUES[5]  # the node keeps the file open
        (tmp_path / "copy").rename(path)
        await download(node, tmp_path / "backup.tar")
        assert VALUES[5][100:140] in (tmp_path / "backup.tar").read_bytes()


async def test_a_new_member_gets_no_snapshot_with_a_gap(tmp_path):
    async with three_nodes(tmp_path, **SETTINGS) as cluster:
        hurt, emptied, intact = map(name_of, (cluster.leader, *cluster.followers))
        older = await write_and_merge(cluster.leader, list(cluster.clients.values()), tmp_path / hurt / FIRST_SEGMENT)
        for name in (intact, emptied, hurt):
            await cluster.stop(name)
        (tmp_path / hurt / FIRST_SEGMENT).write_bytes(older)
        shutil.rmtree(tmp_path / emptied)
        await cluster.start(hurt)
        with pytest.raises(CorruptLog, match="older copy"):
            cluster.clients[hurt].node.snapshots.pin()

        for name in (emptied, intact):
            await cluster.start(name)
        await cluster.settle()
        await repaired(*cluster.clients.values())
        for member in cluster.clients.values():
            assert [await read(member, offset) for offset in range(6)] == VALUES[:6]


async def test_records_that_were_deleted_after_the_checkpoint_are_no_gap(tmp_path):
    async with standalone(tmp_path, storage__pack=False) as node:
        for topic in ("kept", "t"):
            await node.post(f"/broker/topics/{topic}/produce?partition=0", VALUES[0])
            await node.node.cleaner.sealer.seal_until(node.node.broker.applied_index)
        await node.call("DELETE", "/broker/topics/t", ok=200)
        node.node.broker.store.drop_segment(2)
    assert not verify(str(tmp_path)).damages
    async with standalone(tmp_path) as node:
        assert not node.node.broker.known_damage.found


@pytest.mark.parametrize(
    ("kind", "pattern"),
    [("record", FIRST_SEGMENT), ("KV key", FIRST_SEGMENT), ("KV key", "checkpoints/*.kvx"), ("KV key", "kv/data.mdb")],
)
async def test_a_copy_from_before_an_erasure_is_erased_again(tmp_path, pattern, kind):
    async with standalone(tmp_path) as node:
        await node.post("/broker/topics/t/produce?partition=0", bytes(100_000))
        await node.call("PUT", "/kv/app/kept", b"kept", ok=200)
        if kind == "record":
            await node.post(f"/broker/topics/t/produce?partition=0&key={KEY.decode()}", VALUE)
            request = {"keys": [KEY.decode()], "topics": ["t"]}
        else:
            await node.call("PUT", f"/kv/app/{KEY.decode()}", VALUE, ok=200)
            request = {"stored": [{"namespace": "app", "key": KEY.decode()}]}
        await node.post("/admin/snapshot", {})
        (path,) = tmp_path.glob(pattern)
        older = path.read_bytes()
        assert VALUE in older
        erasure_id = (await node.post("/broker/erase", request))["id"]
        await erased(node, erasure_id)

    async with standalone(tmp_path) as node:
        await until(lambda: not node.node.broker.erased.unconfirmed)
        assert node.node.broker.erased.replacements == 0, "an ordinary restart repeats no erasure"

    path.write_bytes(older)
    async with standalone(tmp_path) as node:
        if kind == "record":
            assert await read(node, 1) == b""
        await until(lambda: not node.node.broker.erased.unconfirmed)
        await erased(node, erasure_id)
        assert not holding(tmp_path, VALUE)


async def with_copy_from_before_an_erasure(directory):
    """Leave a stopped node whose log has the erased record at offset 1 again."""
    path = directory / FIRST_SEGMENT
    async with standalone(directory) as node:
        await node.post("/broker/topics/t/produce?partition=0", bytes(100_000))
        await node.post(f"/broker/topics/t/produce?partition=0&key={KEY.decode()}", VALUE)
        await node.post("/admin/snapshot", {})
        older = path.read_bytes()
        erasure_id = (await node.post("/broker/erase", {"keys": [KEY.decode()], "topics": ["t"]}))["id"]
        await erased(node, erasure_id)
    path.write_bytes(older)
    return erasure_id


async def never_finish(*_arguments, **_options):
    await trio.sleep_forever()


async def test_an_erased_record_is_hidden_while_the_log_is_searched_for_older_copies(tmp_path, monkeypatch):
    await with_copy_from_before_an_erasure(tmp_path)
    monkeypatch.setattr(LogCleaner, "finds_erased", never_finish)
    async with standalone(tmp_path) as node:
        assert await read(node, 1) == b""
        assert holding(tmp_path, VALUE)


async def test_an_erasure_that_is_being_repeated_is_not_done_after_a_restart(tmp_path, monkeypatch):
    erasure_id = await with_copy_from_before_an_erasure(tmp_path)
    monkeypatch.setattr(LogCleaner, "erase", never_finish)
    async with standalone(tmp_path) as node:
        await until(lambda: not node.node.broker.erased.unconfirmed)

    monkeypatch.setattr(LogCleaner, "finds_erased", never_finish)
    async with standalone(tmp_path) as node:
        assert not (await node.get(f"/broker/erase/{erasure_id}"))["done"]


@pytest.mark.parametrize(
    ("erased_topic", "deleted", "is_put_back", "warns"),
    [("other", "after", False, False), ("t", "after", False, False), ("t", "after", True, True), ("t", "before", True, False)],
)
async def test_a_deleted_topic_loses_erased_keys_without_a_false_alarm(
    tmp_path, caplog, erased_topic, deleted, is_put_back, warns
):
    async with standalone(tmp_path) as node:
        await node.post("/broker/topics/other/produce?partition=0", bytes(100_000))
        await node.post(f"/broker/topics/t/produce?partition=0&key={KEY.decode()}", VALUE)
        await node.post("/admin/snapshot", {})
        older = (tmp_path / FIRST_SEGMENT).read_bytes()
        if deleted == "before":
            await node.call("DELETE", "/broker/topics/t", ok=200)
        erasure_id = (await node.post("/broker/erase", {"keys": [KEY.decode()], "topics": [erased_topic]}))["id"]
        await erased(node, erasure_id)
        if deleted == "after":
            await node.call("DELETE", "/broker/topics/t", ok=200)
        await node.post("/admin/snapshot", {})

    if is_put_back:
        (tmp_path / FIRST_SEGMENT).write_bytes(older)
    async with standalone(tmp_path) as node:
        await until(lambda: not node.node.broker.erased.unconfirmed)
        assert ("older copy" in caplog.text) == warns
        if not warns:
            assert (await node.get(f"/broker/erase/{erasure_id}"))["done"]
        await until(lambda: not holding(tmp_path, VALUE))


async def test_a_damaged_segment_is_not_taken_for_an_older_copy(tmp_path, caplog):
    async with standalone(tmp_path, storage__pack=False) as node:
        await node.post("/broker/topics/t/produce?partition=0&key=other", b"undamaged")
        await node.post("/admin/snapshot", {})
        erasure_id = (await node.post("/broker/erase", {"keys": [KEY.decode()], "topics": ["t"]}))["id"]
        await erased(node, erasure_id)

    segment = tmp_path / FIRST_SEGMENT
    assert b"undamaged" in segment.read_bytes()
    segment.write_bytes(segment.read_bytes().replace(b"undamaged", b"corrupted"))
    async with standalone(tmp_path, storage__pack=False) as node:
        await until(lambda: not node.node.broker.erased.unconfirmed)
        assert "older copy" not in caplog.text
