"""An erasure removes the key from a continuous query's state and table, both in memory and on disk."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import trio

from ayder.model.erasure import Erasure
from ayder.model.owners import digest_of
from ayder.schemas.decoding import Decode, JsonCodec
from ayder.streams.aggregation.aggregates import accumulator
from ayder.streams.continuous.erasing.query_state import StateEraser
from ayder.streams.continuous.erasing.values import ErasedKeys, clean_accumulator
from ayder.streams.continuous.plan import build_query
from ayder.streams.continuous.spec import StreamQuery, read_stream
from ayder.streams.continuous.state_codec import unpack
from ayder.streams.machine import Batch
from ayder.streams.spec import Measure
from tests.streams.erased_keys import (
    ANN,
    SETTINGS,
    WHERE,
    erase,
    frequent_polling,  # noqa: F401 - a fixture
    produce_keyed,
)
from tests.streams.stream_requests import DECLARED_COUNT, JOIN, produce, put, records, table, until_read
from tests.support.erasure import erased, holding
from tests.support.in_process import Client, running
from tests.support.three_nodes import three_nodes


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[Client]:
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        yield client


async def clicks(client: Client, *users: str, at: int) -> None:
    for user in users:
        await produce_keyed(client, "clicks", user, {"user": user, "at": at, "home": WHERE if user == ANN else "-"})


@pytest.mark.slow
async def test_erasure_deletes_only_the_groups_and_rows_of_the_erased_key(client: Client, tmp_path: Path) -> None:
    await clicks(client, ANN, "bob", at=10)
    await put(client, "c", DECLARED_COUNT)
    await clicks(client, ANN, "bob", "bob", at=120)  # the first window is closed, the second one open
    await until_read(client, "c", lambda status: status["rows_out"] == 2)
    assert f"user={ANN}@100" in await table(client, "counts") and holding(tmp_path, ANN.encode())
    number = await erase(client, "clicks")
    assert [row for row in await records(client, "counts") if ANN in row["key"]] == []
    await erased(client, number)
    assert holding(tmp_path, ANN.encode(), WHERE.encode()) == []
    assert {key: row["count"] for key, row in (await table(client, "counts")).items()} == {"user=bob@0": 1, "user=bob@100": 2}
    await clicks(client, "bob", at=130)
    await clicks(client, ANN, "bob", at=300)  # she comes back
    await until_read(client, "c", lambda status: status["rows_out"] == 3)
    found = [(row["key"], row["count"], row["window"]["start_ms"]) for row in await records(client, "counts")]
    assert found == [("user=bob", 1, 0), ("user=bob", 3, 100)]
    assert (await table(client, "counts"))[f"user={ANN}@300"]["count"] == 1


@pytest.mark.sampled
@pytest.mark.parametrize("state", ["paused", "failed"])
async def test_erasure_applies_to_a_query_that_is_not_running(client: Client, tmp_path: Path, state: str) -> None:
    await clicks(client, ANN, "bob", at=10)
    await put(client, "c", DECLARED_COUNT)
    await until_read(client, "c")
    if state == "paused":
        await client.post("/streams/c/pause")
    else:
        await client.call("DELETE", "/broker/topics/counts", ok=200)
        await clicks(client, "bob", at=11)
    with trio.fail_after(30):
        while (await client.get("/streams/c"))["state"] != state:
            await trio.sleep(0.02)
    await erased(client, await erase(client, "clicks"))
    assert holding(tmp_path, ANN.encode(), WHERE.encode()) == []
    assert (await client.get("/streams/c"))["state"] == state
    if state == "paused":
        await client.post("/streams/c/resume")
        await clicks(client, "bob", at=300)
        await until_read(client, "c", lambda status: status["rows_out"] == 1)
        assert [(row["key"], row["count"]) for row in await records(client, "counts")] == [("user=bob", 1)]


async def test_join_events_are_erased_by_their_record_key(client: Client, tmp_path: Path) -> None:
    await produce_keyed(client, "l", ANN, {"k": 1, "n": WHERE, "at": 0})
    await produce_keyed(client, "l", "bob", {"k": 2, "n": "b", "at": 0})
    await produce_keyed(client, "l", "eve", {"k": ANN, "n": "e", "at": 0})  # this field is not the record key
    await produce(client, "r", {"k": 9, "at": 0})
    await put(client, "j", {**JOIN, "join": {"type": "inner"}, "into": {"topic": "joined", "kv": "joined"}})
    await until_read(client, "j")
    await erase(client, "l")
    await produce(client, "r", {"k": 1, "n": 1, "at": 1}, {"k": 2, "n": 2, "at": 1}, {"k": "customer-4711-key", "n": 3, "at": 1})
    await until_read(client, "j", lambda status: status["rows_out"] == 2)
    assert sorted((row["key"], row["left"]["n"]) for row in await records(client, "joined")) == [("2", "b"), (ANN, "e")]
    assert WHERE.encode() not in b"".join(
        entry.value for entry in client.node.broker.state.kv.page(b"", b"", 1000, 1 << 30).entries
    )


@pytest.mark.slow
@pytest.mark.parametrize("erased_topic", ["l", "r"])
async def test_pairing_resumes_at_the_right_partner_after_an_erasure(
    client: Client, monkeypatch: pytest.MonkeyPatch, erased_topic: str
) -> None:
    """The record has more partners than fit in a step. It, or some of them, paired or not, are erased between steps."""
    monkeypatch.setattr("ayder.streams.continuous.erasing.query_state.MAX_STEP_CHANGES", 3)
    monkeypatch.setattr("ayder.streams.continuous.join.MAX_STEP_CHANGES", 4)
    monkeypatch.setattr("ayder.streams.continuous.runner.MAX_STEP_CHANGES", 4)
    names = [ANN if number % 3 == 0 else f"u{number}" for number in range(30)]
    for number, name in enumerate(names):
        await produce_keyed(client, "l", name, {"k": 1, "n": number, "at": number})
    await produce(client, "r", {"k": 9, "at": 0})
    await put(client, "j", {**JOIN, "join": {"type": "inner"}})
    await until_read(client, "j")
    step, steps_left, stuck = client.node.broker.proposer.step, [3], trio.Event()

    async def three_steps(*given: Any, **options: Any) -> bool:
        if not steps_left[0]:
            stuck.set()
            await trio.sleep_forever()
        steps_left[0] -= 1
        return await step(*given, **options)

    monkeypatch.setattr(client.node.broker.proposer, "step", three_steps)
    await produce_keyed(client, "r", "eve", {"k": 1, "n": "partner", "at": 0})
    with trio.fail_after(30):
        await stuck.wait()
    before = [row["left"]["n"] for row in await records(client, "joined")]
    assert 4 <= len(before) < 20
    monkeypatch.setattr(client.node.broker.proposer, "step", step)
    if erased_topic == "l":
        await erase(client, "l")
        expected = [number for number, name in enumerate(names) if name != ANN]
    else:
        await erased(client, (await client.post("/broker/erase", {"keys": ["eve"], "topics": ["r"]}))["id"])
        _, _, _, *paired = unpack(client.node.broker.state.streams.by_name["j"].metadata)
        assert paired == []
        await produce(client, "r", {"k": 1, "at": 0})
        expected = list(range(30))
    with trio.fail_after(30):
        while len(found := [row["left"]["n"] for row in await records(client, "joined")]) < len(expected):
            await trio.sleep(0.02)
    assert found == expected


@pytest.mark.slow
async def test_erasure_reaches_every_member(tmp_path: Path) -> None:
    async with three_nodes(tmp_path, storage__preallocate_bytes=0) as cluster:
        leader = await cluster.settle()
        await clicks(leader, ANN, "bob", at=10)
        await put(leader, "c", DECLARED_COUNT)
        await until_read(leader, "c")
        await erased(leader, await erase(leader, "clicks"))
        assert holding(tmp_path, ANN.encode(), WHERE.encode()) == []
        await cluster.settle()
        states = [client.node.broker.state for client in cluster.clients.values()]
        assert len({(state.applied_index, state.state_hash, state.kv.state_hash) for state in states}) == 1


@pytest.mark.slow
async def test_a_pending_erasure_is_applied_after_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node stops between the erasure and the state scan, and restores the unmodified query from its checkpoint."""
    with monkeypatch.context() as patched:
        async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
            await clicks(client, ANN, "bob", at=10)
            await put(client, "c", DECLARED_COUNT)
            await until_read(client, "c")
            await client.post("/admin/snapshot")
            patched.setattr(StateEraser, "run", lambda _self: trio.sleep_forever())
            number = await erase(client, "clicks")
            assert f"user={ANN}@0" in await table(client, "counts")
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await erased(client, number)
        assert holding(tmp_path, ANN.encode(), WHERE.encode()) == []
        await clicks(client, "bob", at=300)
        await until_read(client, "c", lambda status: status["rows_out"] == 1)
        assert [(row["key"], row["count"]) for row in await records(client, "counts")] == [("user=bob", 1)]


@pytest.mark.parametrize("op", ["distinct", "approx_distinct"])
def test_a_key_that_is_a_time_is_erased_from_a_distinct_count(op):
    salt, erased = b"s" * 16, "2026-03-01T11:00:00.000+01:00"
    first, restored, merged = (accumulator(Measure(op=op, field="v")) for _ in range(3))
    first.add(erased, 0, 0)
    restored.load(first.dump())
    merged.merge(restored)
    for value in ("2026-03-01T10:00:00Z", "2026-03-02T10:00:00Z"):
        merged.add(value, 0, 0)
    assert merged.result() == 2
    keys = ErasedKeys([Erasure(1, 1, salt, (digest_of(salt, erased.encode()),), {})])
    assert clean_accumulator(op, merged.dump(), keys) == ("2026-03-02T10:00:00Z",)


def test_values_equal_to_an_erased_key_are_removed_from_other_groups() -> None:
    salt, ops = b"s" * 16, ("count", "sum", "distinct", "first", "last", "min", "max", "p50")
    measures = [{"op": op, "field": "v"} for op in ops]
    body = {"source": {"topic": "t", "partition": 0}, "aggregate": {"group_by": ["g"], "measures": measures}}
    spec = read_stream({**body, "into": {"topic": "o"}})
    assert isinstance(spec, StreamQuery)

    def state_after(*values: Any) -> Any:
        machine = build_query(spec, JsonCodec(Decode()))
        machine.feed(Batch(0, 0, 0, [json.dumps({"g": 1, "v": value}).encode() for value in values], [*range(len(values))]))
        return unpack(next(filter(None, machine.take().state.values())))[-1]

    names = ErasedKeys([Erasure(1, 1, salt, (digest_of(salt, b"ann"), digest_of(salt, b"7")), {})])
    left = {op: clean_accumulator(op, state, names) for op, state in zip(ops, state_after("ann", 3, "bob", True, 7), strict=True)}
    assert left["distinct"] == (3, "bob", (True,)) and left["count"] == 5 and left["sum"] == (2, 10, None)
    assert left["first"] == left["last"] == (None, None)
    assert left["min"] == (3, 3, None) and left["max"] == (None, None, "bob")
