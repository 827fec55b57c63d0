"""Retention by size and age at every scope, and garbage collection that frees disk space without losing records."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any

import attrs
import msgspec
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from ayder.broker.state.checkpoint import StateImage, decode_image
from ayder.model.commands import Retention, SetRetention, TrimPartitions, encode_command
from ayder.model.records import Record
from ayder.supervision import Supervisor
from tests.broker.applied_log import Log, blocks, weight
from tests.broker.segmented_node import node_on_disk, write_randomly
from tests.support.clocks import Clocks
from tests.support.components import retention_of
from tests.support.drawn import drawn
from tests.support.in_process import Client
from tests.support.lives import sealed


def enforce(log: Log, now_ms: int) -> list[Any]:
    """Run one retention check without waiting for the log."""
    retention = retention_of(log.broker, lambda: now_ms, Supervisor())
    trims = retention._plan(retention._due(trio.run(retention._limited), now_ms))
    if trims:
        log.block(encode_command(TrimPartitions(tuple(trims))))
    return trims


def retained(log: Log) -> list[Record]:
    return [record for record, _ in log.records[log.partition.log_start_offset :]]


def bytes_of(records: list[Record]) -> int:
    return sum(len(record.value) + len(record.key) for record in records)


@pytest.mark.slow
@drawn(150)
@given(
    blocks,
    st.integers(1, 60),
    st.just(0) | st.sampled_from([0, 0, 3000, 8001]),
    st.sampled_from(["*", "t", "partition"]),
    st.integers(0, 9),
)
def test_retention_keeps_the_longest_suffix_that_the_policy_allows(
    given_blocks: list[Any], max_bytes: int, ttl_ms: int, scope: str, first_trim: int
) -> None:
    log = Log(tail_bytes=0, read_bytes=0)
    for records, kind in given_blocks:
        log.take(records, kind)
    log.trim(first_trim)
    policy = SetRetention("*" if scope == "*" else "t", 0 if scope == "partition" else None, Retention(ttl_ms, max_bytes))
    log.block(encode_command(policy))
    start, now_ms = log.partition.log_start_offset, 14_000
    enforce(log, now_ms)
    kept, gone = retained(log), log.records[start : log.partition.log_start_offset]
    assert log.partition.retained_bytes == bytes_of(kept) <= max_bytes
    in_time = [record for record, time_ms in log.records if not ttl_ms or time_ms >= now_ms - ttl_ms]
    assert len(kept) <= len(in_time)
    weighty = [i for i, (record, _) in enumerate(gone) if record.value or record.key]
    last = gone[weighty[-1]] if weighty else None
    if last is not None and (not ttl_ms or last[1] >= now_ms - ttl_ms):
        assert bytes_of([record for record, _ in gone[weighty[-1] :]]) + bytes_of(kept) > max_bytes, "one more would have fit"
    assert enforce(log, now_ms) == [], "a second turn finds nothing to do"


def test_age_retention_works_per_run_and_zero_means_unlimited() -> None:
    log = Log(tail_bytes=0, read_bytes=0)
    for n in range(5):  # blocks at 2000, 3000 … 6000 ms
        log.take([Record(b"%d" % n), Record(b"-")], "values")
    log.block(encode_command(SetRetention("*", None, Retention(2000, None))))
    enforce(log, 5000)
    assert log.partition.log_start_offset == 2
    log.block(encode_command(SetRetention("t", None, Retention(0, None))))
    enforce(log, 10**9)
    assert log.partition.log_start_offset == 2
    log.block(encode_command(SetRetention("t", 0, Retention(1, None))))
    enforce(log, 10**9)
    assert log.partition.log_start_offset == log.partition.next_offset == 10
    assert log.broker.state.catalogue.by_name["t"].partitions[1].log_start_offset == 2


def test_the_oldest_run_lookup_is_cached_until_it_may_matter() -> None:
    log = Log(tail_bytes=0, read_bytes=0)
    log.take([Record(b"x")], "values")
    log.block(encode_command(SetRetention("t", 0, Retention(5000, None))))
    retention = retention_of(log.broker, lambda: 0, Supervisor())
    assert retention._plan(retention._due(trio.run(retention._limited), 6000)) == []
    assert retention._due(trio.run(retention._limited), 6500) == []
    assert [trim.log_start_offset for trim in retention._plan(retention._due(trio.run(retention._limited), 7001))] == [1]


def test_weight_counts_the_bytes_that_a_page_returns() -> None:
    assert weight(Record(b"ab", b"c", (("h", b"v"),))) == 3 + 5


# -- a whole node, across restarts --------------------------------------------------------------------------------


async def readable_records(client: Client) -> dict[tuple[str, int], list[tuple[int, bytes]]]:
    """Every record a client can read, by name and partition."""
    found = {}
    for name in "ab":
        for number in range(2):
            page = await client.get(f"/broker/topics/{name}/{number}/records?encoding=b64&limit=10000&max_bytes=16000000")
            assert not page["truncated"]
            found[name, number] = [(m["offset"], base64.b64decode(m["value_b64"])) for m in page["messages"]]
    return found


def state_of(client: Client) -> StateImage:
    """Return topics, partitions, windows and groups, omitting values that depend on the newest log entry."""
    image = decode_image(client.node.broker.state.capture())
    image.sections.pop("term_ends", None)
    return msgspec.structs.replace(image, applied_index=0, applied_term=0, state_hash=b"", log_time_ms=0)


@attrs.frozen
class Life:
    state: StateImage
    records: dict[tuple[str, int], list[tuple[int, bytes]]]


async def one_life(path: Path, seed: int, requests: int = 60) -> Life:
    async with node_on_disk(path) as client:
        for half in (seed, seed + 1000):  # on a slow disk one checkpoint may cover many segments, so let the cleaner catch up
            await write_randomly(client, half, requests // 2)
            await sealed(client)
        return Life(state_of(client), await readable_records(client))


async def assert_same_after_restart(path: Path, before: Life) -> None:
    async with node_on_disk(path) as client:
        assert state_of(client) == before.state
        assert await readable_records(client) == before.records


def checkpoints(path: Path) -> list[Path]:
    return sorted((path / "checkpoints").iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("harm", ["none", "newest deleted", "newest flipped", "newest cut", "all deleted"])
@pytest.mark.parametrize("seed", [1, 2])
async def test_restarting_from_a_checkpoint_and_the_log_restores_the_state(tmp_path: Path, harm: str, seed: int) -> None:
    """``newest deleted`` is a kill between sealing and the checkpoint."""
    before = await one_life(tmp_path, seed)
    files = checkpoints(tmp_path)
    assert len(files) == 2
    if harm == "newest deleted":
        files[-1].unlink()
    elif harm == "newest flipped":
        data = bytearray(files[-1].read_bytes())
        data[len(data) // 2] ^= 4
        files[-1].write_bytes(data)
    elif harm == "newest cut":
        files[-1].write_bytes(files[-1].read_bytes()[:-9])
    elif harm == "all deleted":
        for file in files:
            file.unlink()
    await assert_same_after_restart(tmp_path, before)
    await assert_same_after_restart(tmp_path, before)


@pytest.mark.slow
@pytest.mark.parametrize("harm", [False, True])
async def test_collection_keeps_retained_records_and_everything_a_restart_needs(tmp_path: Path, harm: bool) -> None:
    async with node_on_disk(tmp_path) as client:
        await write_randomly(client, 3, 150)
        for name in "ab":
            for number in range(2):
                end = client.node.broker.topic(name).partitions[number].next_offset
                await client.post("/broker/delete-before", {"topic": name, "partition": number, "before_offset": end * 2 // 3})
        await write_randomly(client, 4, 40)
        await sealed(client)
        records = await readable_records(client)
        used = sum(file.stat().st_size for file in (tmp_path / "log").iterdir())
        assert await client.node.cleaner.collect() > 0
        assert sum(file.stat().st_size for file in (tmp_path / "log").iterdir()) < used
        assert await client.node.cleaner.collect() == 0
        assert await readable_records(client) == records
        before = Life(state_of(client), records)
        await sealed(client)
    if harm:
        newest = checkpoints(tmp_path)[-1]
        newest.write_bytes(b"rot" + newest.read_bytes()[3:])
    await assert_same_after_restart(tmp_path, before)


@pytest.mark.slow
async def test_timestamps_follow_a_clock_that_went_back_between_restarts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clocks = Clocks().use(monkeypatch)
    for clocks.wall_ms in (2_000_000, 1_000_000, 1_500_000):
        async with node_on_disk(tmp_path) as client:
            for _ in range(3):
                await client.post("/broker/topics/a/produce?partition=0", b"x")
    async with node_on_disk(tmp_path) as client:
        stamps = [m["timestamp_ms"] for m in (await client.get("/broker/topics/a/0/records"))["messages"]]
    assert stamps == [2_000_000] * 3 + [1_000_000] * 3 + [1_500_000] * 3


@pytest.mark.slow
async def test_size_limits_hold_while_producing(tmp_path: Path) -> None:
    """Exact to one block."""
    async with node_on_disk(tmp_path) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await client.post("/broker/retention", {"topic": "t", "max_bytes": 1000})
        for n in range(60):
            await client.post("/broker/topics/t/produce", b"%099d" % n)
        partition = client.node.broker.topic("t").partitions[0]
        with trio.fail_after(20):
            while partition.retained_bytes > 1000:
                await trio.sleep(0.002)
        page = await client.get("/broker/topics/t/0/records")
        assert [int(m["value"]) for m in page["messages"]] == list(range(60 - 10, 60))
