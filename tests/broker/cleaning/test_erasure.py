"""Erased records are hidden immediately, and their keys and values are then removed from every member's files."""

from __future__ import annotations

import json
import random
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import trio

from ayder.broker.cleaning import erasure
from ayder.broker.cleaning.eligibility import Eligibility
from ayder.broker.state import erasure as erasure_state
from ayder.broker.state.topics import TopicCatalogue
from ayder.http.fan_out.records import PartitionHub
from ayder.kv.persistence.flusher import KvFlusher
from ayder.model.commands import Erase
from ayder.model.entries import EntryKind, LogEntry
from ayder.model.erasure import Mask
from ayder.model.errors import AyderError, ErrorCode
from ayder.raft.snapshot_receiver import SnapshotReceiver
from ayder.storage.aof import AofLogStore
from ayder.storage.interface import SegmentInfo
from tests.broker.segmented_node import node_on_disk as segmented
from tests.support.backups import download, restored
from tests.support.erasure import KEY, SHOWN, VALUE, erased, fill, holding, values
from tests.support.in_process import Client, running
from tests.support.stored_bytes import revealed
from tests.support.three_nodes import name_of, three_nodes
from tests.support.waiting import until

SETTINGS: dict[str, Any] = {"storage__log": "aof", "storage__preallocate_bytes": 0}


@pytest.fixture(autouse=True)
def looks_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasure, "_POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(erasure, "_RETRY_S", 0.1)


@pytest.mark.slow
async def test_an_erased_record_is_gone_at_once_and_then_from_every_file(tmp_path: Path) -> None:
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await fill(client)
        assert holding(tmp_path, KEY, VALUE)
        begun = await client.post("/broker/erase", {"keys": [KEY.decode()], "topics": ["t"]})
        assert await values(client) == SHOWN
        await client.call("POST", f"/broker/topics/t/produce?partition=0&key={KEY.decode()}", b"a later one", ok=200)
        await erased(client, begun["id"])
        assert holding(tmp_path, VALUE) == []
        later = [*SHOWN, (KEY.decode(), "a later one")]
        assert await values(client) == later
        page = await client.get("/broker/topics/t/0/records")
        assert [one.get("headers") for one in page["messages"]] == [None, {"ayder-erased": ""}, None, {"ayder-erased": ""}, None]
        assert [one["timestamp_ms"] for one in page["messages"][:3]] == [1000, 1001, 1002]
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        assert await values(client) == later
        await erased(client, begun["id"])


@pytest.mark.slow
async def test_an_erased_key_is_removed_from_the_kv_store_its_history_and_its_exports(tmp_path: Path) -> None:
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await client.call("PUT", "/kv/flags/first", b"seen", ok=200)
        await client.call("PUT", "/kv/app/other", b"stays", ok=200)
        for value in (b"before", VALUE, VALUE + b"-2"):
            await client.call("PUT", f"/kv/app/{KEY.decode()}", value, ok=200)
        await client.post("/admin/snapshot")
        assert len(holding(tmp_path, KEY, VALUE)) >= 3, "log, store and export"
        begun = await client.post("/broker/erase", {"stored": [{"namespace": "app", "key": KEY.decode()}]})
        assert (await client.call("GET", f"/kv/app/{KEY.decode()}")).status == 404
        assert (await client.call("GET", "/kv/app?watch=1&since=0")).status == 410, "the history names the key"
        await client.call("PUT", "/kv/app/later", b"comes", ok=200)
        await erased(client, begun["id"])
        assert holding(tmp_path, KEY, VALUE) == []
        await client.call("PUT", "/kv/flags/second", b"new", ok=200)
        assert [one["key"] for one in (await client.get("/kv/flags?watch=1&since=1"))["changes"]] == ["second"]
        assert (await client.call("GET", "/kv/flags?watch=1&since=0")).status == 410, "it has missed a hidden change"
        revision = (await client.get("/kv/app?values=1"))["revision"]
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        listing = await client.get("/kv/app?values=1")
        assert [one["key"] for one in listing["items"]] == ["later", "other"] and listing["revision"] == revision
        assert (await client.get(f"/broker/erase/{begun['id']}"))["done"]


@pytest.mark.slow
async def test_an_export_made_after_the_erasure_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its history still contains the key, and it has the same log index as the export that replaces it."""
    rewrite_files = KvFlusher.rewrite_files

    async def after_an_export(flusher: KvFlusher) -> int:
        await flusher.export(None)
        return await rewrite_files(flusher)

    monkeypatch.setattr(KvFlusher, "rewrite_files", after_an_export)
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await client.call("PUT", "/kv/app/other", b"stays", ok=200)
        await client.call("PUT", f"/kv/app/{KEY.decode()}", VALUE, ok=200)
        begun = await client.post("/broker/erase", {"stored": [{"namespace": "app", "key": KEY.decode()}]})
        await erased(client, begun["id"])
        assert holding(tmp_path, KEY, VALUE) == []


@pytest.mark.slow
async def test_no_snapshot_is_installed_while_the_kv_store_is_rewritten(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rewrite_files, installed_meanwhile = KvFlusher.rewrite_files, list[bool]()

    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:

        async def install() -> None:
            assert client.node.snapshots is not None
            with trio.move_on_after(0.05) as waiting:
                async with client.node.snapshots.exclusive():
                    pass
            installed_meanwhile.append(not waiting.cancelled_caught)

        async def beside_an_installation(flusher: KvFlusher) -> int:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(install)
            return await rewrite_files(flusher)

        monkeypatch.setattr(KvFlusher, "rewrite_files", beside_an_installation)
        await client.call("PUT", f"/kv/app/{KEY.decode()}", VALUE, ok=200)
        begun = await client.post("/broker/erase", {"stored": [{"namespace": "app", "key": KEY.decode()}]})
        await erased(client, begun["id"])
        assert installed_meanwhile == [False]


async def test_segments_are_rechecked_if_the_log_is_replaced_during_erasure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new segments reuse the ids of old ones, which were known to precede the checkpoints."""
    done: list[str] = []
    released, holds_erased, erase_records = Eligibility.released, AofLogStore.holds_erased, AofLogStore.erase_records

    async def replacing(eligibility: Eligibility, segments: list[SegmentInfo]) -> list[SegmentInfo]:
        found = await released(eligibility, segments)
        if "looked at" in done and "replaced" not in done:
            client.node.broker.erased.reach(0)  # as the installation of a snapshot does
            done.append("replaced")
        return found

    def looking(store: AofLogStore, segment_id: int, mask: Mask) -> bool:
        done.append("looked at")
        return holds_erased(store, segment_id, mask)

    def writing(store: AofLogStore, segment_id: int, log_starts: Mapping[int, int], mask: Mask) -> None:
        done.append("written anew")
        erase_records(store, segment_id, log_starts, mask)

    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await fill(client)
        monkeypatch.setattr(Eligibility, "released", replacing)
        monkeypatch.setattr(AofLogStore, "holds_erased", looking)
        monkeypatch.setattr(AofLogStore, "erase_records", writing)
        begun = await client.post("/broker/erase", {"keys": [KEY.decode()], "topics": ["t"]})
        await erased(client, begun["id"])
    assert done[done.index("replaced") + 1] == "looked at" and "written anew" in done


@pytest.mark.slow
async def test_every_member_erases_and_the_leader_knows_when_all_have(tmp_path: Path) -> None:
    async with three_nodes(tmp_path, storage__preallocate_bytes=0) as cluster:
        leader = await cluster.settle()
        await fill(leader)
        await leader.call("PUT", f"/kv/app/{KEY.decode()}", VALUE, ok=200)
        body = {"keys": [KEY.decode()], "topics": "*", "stored": [{"namespace": "app", "key": KEY.decode()}]}
        begun = await leader.post("/broker/erase", body)
        await cluster.settle()
        for client in cluster.clients.values():
            assert await values(client) == SHOWN
        await erased(leader, begun["id"])
        assert holding(tmp_path, KEY, VALUE) == []
        name = next(name for name, client in cluster.clients.items() if client is not leader)
        await cluster.stop(name)
        await cluster.start(name)
        await cluster.settle()
        assert await values(cluster.clients[name]) == SHOWN


@pytest.mark.slow
async def test_a_partial_snapshot_counts_as_unerased_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasure, "_PARTS_CHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(erasure, "_KEPT_PARTS_S", 1.0)
    async with three_nodes(tmp_path, storage__preallocate_bytes=0) as cluster:
        leader = await cluster.settle()
        await fill(leader)
        client = next(client for client in cluster.clients.values() if client is not leader)
        part = Path(client.node.config.storage.data_dir) / "incoming/log/seg-0000000000000001.log.part"
        part.write_bytes(VALUE)
        begun = await leader.post("/broker/erase", {"keys": [KEY.decode()], "topics": "*"})
        await erased(leader, begun["id"])
        assert holding(tmp_path, KEY, VALUE) == [] and not part.exists()


@pytest.mark.slow
async def test_a_member_counts_a_snapshot_before_its_first_byte_is_written(tmp_path, monkeypatch):
    """The sender may release the snapshot and complete an erasure before the receiver's next periodic check."""
    async with three_nodes(tmp_path, storage__preallocate_bytes=0) as cluster:
        leader = await cluster.settle()
        await fill(leader)
        name = name_of(cluster.followers[0])
        await cluster.stop(name)
        begun = await leader.post("/broker/erase", {"keys": [KEY.decode()], "topics": "*"})
        await until(lambda: leader.node.broker.erased.done_index, seconds=120)
        counted, download = [], SnapshotReceiver._download

        async def observed_download(*arguments, **keywords):
            await until(lambda: name in cluster.clients)
            counted.append(cluster.clients[name].node.broker.erased.has_partial_snapshot)
            return await download(*arguments, **keywords)

        monkeypatch.setattr(SnapshotReceiver, "_download", observed_download)
        await cluster.start(name)
        await erased(leader, begun["id"])
        assert counted and all(counted)


@pytest.mark.slow
async def test_a_backup_taken_before_the_rewrite_is_cleaned_after_restore(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(erasure, "_POLL_INTERVAL_S", 1e6)
        async with running(**SETTINGS, storage__data_dir=str(tmp_path / "first")) as client:
            await fill(client)
            begun = await client.post("/broker/erase", {"keys": [KEY.decode()], "topics": "*"})
            archive = await download(client, tmp_path / "backup.tar")
    assert VALUE in revealed(archive.read_bytes())
    place = restored(archive, tmp_path / "second")
    async with running(**SETTINGS, storage__data_dir=str(place)) as client:
        assert await values(client) == SHOWN
        await erased(client, begun["id"])
        assert holding(place, KEY, VALUE) == []


async def test_a_queue_skips_the_erased_records(tmp_path: Path) -> None:
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        for _ in range(4):
            await client.call("POST", f"/broker/topics/t/produce?partition=0&key={KEY.decode()}", VALUE, ok=200)
        first = await client.post("/broker/queue/t/g/receive?limit=1")
        assert first["messages"][0]["value"] == VALUE.decode()
        await client.post("/broker/erase", {"keys": [KEY.decode()], "topics": ["t"]})
        rest = await client.post("/broker/queue/t/g/receive?limit=9")
        assert rest["messages"] == []


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({}, 400), ({"keys": ["a"]}, 400), ({"topics": "*"}, 400), ({"keys": [""], "topics": "*"}, 400),
        ({"keys": ["a"], "topics": ["absent"]}, 404),
        ({"keys": ["a"] * 101, "topics": "*"}, 400), ({"stored": [{"namespace": "", "key": "a"}]}, 400),
        ({"stored": [{"namespace": "n", "key": ""}]}, 400),
    ],
)  # fmt: skip
async def test_an_invalid_erase_request_changes_nothing(body: Any, status: int, refusing: Client) -> None:
    before = refusing.node.broker.applied_index
    assert (await refusing.call("POST", "/broker/erase", body)).status == status
    assert refusing.node.broker.state.erasures.known == () and refusing.node.broker.applied_index == before


async def test_an_unknown_erasure_is_not_found(refusing: Client) -> None:
    for name in ("7", "x", "9" * 30):
        assert (await refusing.call("GET", f"/broker/erase/{name}")).json()["error"] == "not_found"


@pytest.fixture
async def refusing() -> Any:
    async with running() as client:
        yield client


def test_the_erasure_list_is_bounded_and_never_drops_one_in_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasure_state, "MAX_ERASURES", 2)
    table, catalogue = erasure_state.Erasures(), TopicCatalogue()

    def begin(index: int, forget_until: int) -> object:
        entry = LogEntry(index, 1, index, EntryKind.BLOCK, b"")
        return table.begin(Erase((1,), b"s" * 16, (), False, forget_until), catalogue, entry)

    for index in (1, 2):
        assert isinstance(begin(index, 0), erasure_state.ErasureBegun)
    refused = begin(3, 0)
    assert isinstance(refused, AyderError) and refused.code is ErrorCode.OVERLOADED
    assert [one.index for one in table.known] == [1, 2]
    assert isinstance(begin(4, 1), erasure_state.ErasureBegun)
    assert [one.index for one in table.known] == [2, 4]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
async def test_erasure_across_many_segments_keeps_all_other_records(tmp_path: Path, seed: int) -> None:
    """Tiny segments, small caches, records with and without keys, trims, and several erasures: every page is as expected."""
    rng = random.Random(seed)
    held: dict[int, list[tuple[str, str]]] = {0: [], 1: []}
    starts = {0: 0, 1: 0}
    async with segmented(tmp_path) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        for turn in range(80):
            number = rng.randrange(2)
            lines = [
                (rng.choice(["", "ann", "bob", "eve"]), f"{turn}-{n}" + "." * rng.randrange(50))
                for n in range(rng.randrange(1, 6))
            ]
            body = b"\n".join(json.dumps({"key": key, "value": value}).encode() for key, value in lines)
            target = f"/broker/topics/t/produce-ndjson?partition={number}"
            await client.call("POST", target, body, headers={b"content-type": b"application/vnd.ayder.records+ndjson"}, ok=200)
            held[number] += lines
            if turn in (30, 60):
                name = rng.choice(["ann", "bob"])
                await client.post("/broker/erase", {"keys": [name], "topics": "*"})
                held = {one: [("", "") if key == name else (key, value) for key, value in all_] for one, all_ in held.items()}
            if turn == 45:
                starts[0] = len(held[0]) // 3
                await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": starts[0]})
        last = client.node.broker.state.erasures.known[-1].index

        async def check() -> None:
            for number, expected in held.items():
                for first in (starts[number], len(expected) // 2):
                    page = await client.get(f"/broker/topics/t/{number}/records?offset={first}&limit=1000")
                    assert [(one["key"], one["value"]) for one in page["messages"]] == expected[first:]

        await check()
        await erased(client, last)
        await check()
    async with segmented(tmp_path) as client:
        await check()


async def test_cached_encodings_are_dropped(tmp_path: Path) -> None:
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await fill(client)
        await client.call("PUT", f"/kv/app/{KEY.decode()}", VALUE, ok=200)
        context = client.application._context
        partition = context.broker.topic("t").partitions[0]
        hub = context.fan_out.join(PartitionHub(context.broker.driver, context.fetcher, partition))
        watched = context.watchers.join("app", b"", one_key=False)
        assert VALUE in (await context.fan_out.batch(hub, 0, 1 << 16, b64=False)).data
        assert KEY in context.watchers.batch(watched, 0).data
        body = {"keys": [KEY.decode()], "topics": "*", "stored": [{"namespace": "app", "key": KEY.decode()}]}
        await client.post("/broker/erase", body)
        piece = await context.fan_out.batch(hub, 0, 1 << 16, b64=False)
        assert piece.count == 4 and VALUE not in piece.data and KEY not in piece.data
        with pytest.raises(AyderError, match="changes before revision"):
            context.watchers.batch(watched, 0)
