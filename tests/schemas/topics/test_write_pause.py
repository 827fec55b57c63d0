"""A write that races with a change of its topic's schema is validated, encoded and decoded with the same schema."""

import contextlib
from functools import partial
from unittest import mock

import pytest
import trio
import trio.testing

from ayder.schemas import registry
from tests.schemas.evolving_topic import ORDER, PRICED, SWAPPED, create, exported, send
from tests.schemas.orders import put as register
from tests.schemas.orders import record
from tests.streams.stream_requests import produce, put, until_read
from tests.support.in_process import running
from tests.support.waiting import until

AVRO_ORDER = b"\x06\x9e\x1f"
ENCODED = {"produce": {"topic": "t", "json": ORDER, "encode": True}}


@pytest.fixture
async def client():
    async with running() as client:
        await create(client, PRICED)
        await register(client, "swapped", SWAPPED)
        await register(client, "one", record(("qty", "long")))
        await client.post("/broker/topics", {"name": "in", "partitions": 1})
        with mock.patch.object(registry, "ambiguity", return_value=None):  # only an ambiguous version reveals a race
            yield client


@contextlib.contextmanager
def stalled(client, *, only_with=b""):
    """Keep commands out of the log, from the first one that contains ``only_with``. Yield whether that has been submitted."""
    proposals = client.node.broker.proposals
    take_block = proposals.take_block

    def is_stalled():
        return not only_with or any(only_with in block.encode() for block in proposals._pending if block)

    proposals.take_block = lambda: None if is_stalled() else take_block()
    try:
        yield is_stalled
    finally:
        del proposals.take_block
        proposals.driver.poke()


# -- changes ----------------------------------------------------------------------------------------------------------
async def set_schema(client, name="swapped", ok=200):
    await client.call("PUT", "/broker/topics/t/schema", {"name": name, "encoding": "binary"}, ok=ok)


async def create_again(client):
    await client.post("/broker/topics", {"name": "t", "partitions": 1, "schema": {"name": "swapped", "encoding": "binary"}})


async def add_version(client):
    await register(client, "s", SWAPPED)


CHANGES = {set_schema: b"settings/", create_again: b"settings/", add_version: b"directory"}
"""With a part of the command that makes each change."""


# -- writes -----------------------------------------------------------------------------------------------------------
async def by_request(client):
    await send(client, AVRO_ORDER)


async def by_transaction(client):
    response = await client.call("POST", "/broker/transaction", {"operations": [ENCODED]})
    if response.status != 200:
        assert response.json()["error"] == "condition_failed"
        await client.post("/broker/transaction", {"operations": [ENCODED]})


async def until_held(client, write, nursery):
    """Start a write, and return when it is queued or waits for the change."""
    proposals = client.node.broker.proposals
    before = proposals.queued_bytes
    nursery.start_soon(write, client)
    await until(lambda: proposals.queued_bytes > before or has_waiting_write(client))


def has_waiting_write(client):
    return any(pause.statistics().tasks_waiting for pause in client.node.broker.proposer.pauses.active.values())


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("write", [by_request, by_transaction])
async def test_a_queued_write_keeps_the_old_schema(client, write, change):
    proposals = client.node.broker.proposals
    await write(client)
    async with trio.open_nursery() as nursery:
        with stalled(client):
            await until_held(client, write, nursery)
            before = proposals.queued_bytes
            nursery.start_soon(change, client)
            await until(lambda: proposals.queued_bytes > before or client.node.broker.proposer.pauses.active)
    assert await exported(client) == [ORDER, ORDER]


@pytest.mark.parametrize("change", CHANGES)
async def test_a_transaction_behind_a_change_is_encoded_with_the_new_schema(client, change):
    await by_transaction(client)
    async with trio.open_nursery() as nursery:
        with stalled(client, only_with=CHANGES[change]) as is_stalled:
            nursery.start_soon(change, client)
            await until(is_stalled)
            await until_held(client, by_transaction, nursery)
    assert await exported(client) == [ORDER, ORDER]


async def use_json(client):
    await client.call("PUT", "/broker/topics/t/schema", {"name": "s", "encoding": "json"}, ok=200)


@pytest.mark.slow
@pytest.mark.parametrize("change", [*CHANGES, use_json])
async def test_a_query_encodes_its_rows_again_after_a_change(client, change, monkeypatch):
    row_check = type(client.node.streams.row_check)
    stored_form = row_check.stored_form

    async def encode_then_change(self, spec, rows, *originals):
        result = await stored_form(self, spec, rows, *originals)
        if rows:
            monkeypatch.undo()
            await change(client)
        return result

    monkeypatch.setattr(row_check, "stored_form", encode_then_change)
    await produce(client, "in", ORDER)
    await put(client, "copy", {"source": {"topic": "in"}, "into": {"topic": "t"}})
    await until(lambda: client.node.broker.topic("t").partitions[0].next_offset)
    await until_read(client, "copy")
    assert await exported(client) == [ORDER]


async def rejected(client):
    response = await client.call("POST", "/broker/topics/t/produce", AVRO_ORDER)
    assert response.json().get("error") == "schema_mismatch"


@pytest.mark.parametrize("has_timed_out", [False, True])
async def test_a_record_behind_a_change_is_validated_with_the_new_schema(client, has_timed_out):
    await by_request(client)  # with its validator built, the next record needs no task
    async with trio.open_nursery() as nursery:
        with stalled(client, only_with=b"settings/") as is_stalled:
            nursery.start_soon(set_schema, client, "one", 504 if has_timed_out else 200)
            await until(is_stalled)
            if has_timed_out:
                client.node.broker.proposals.expire(2**62)
                await until(lambda: not nursery.child_tasks)
            await until_held(client, rejected, nursery)
    assert client.node.broker.topic("t").partitions[0].next_offset == 1


async def test_a_record_behind_a_new_version_is_validated_with_that_version(client):
    await by_request(client)
    async with trio.open_nursery() as nursery:
        with stalled(client, only_with=b"directory") as is_stalled:
            nursery.start_soon(partial(register, client, "s", record(("note", "string")), compatibility="none"))
            await until(is_stalled)
            await until_held(client, rejected, nursery)
    assert client.node.broker.topic("t").partitions[0].next_offset == 1


async def test_a_pause_affects_only_its_schema_and_waits_are_bounded(client, monkeypatch):
    pause = client.node.broker.proposer.pauses
    async with pause.changing_schema("swapped"):
        await by_request(client)

    monkeypatch.setattr(pause, "timeout_s", 0)
    async with pause.changing_schema("s"):
        await client.call("POST", "/broker/topics/t/produce", AVRO_ORDER, ok=503)
    assert await exported(client) == [ORDER]


async def test_a_change_that_cannot_start_has_no_effect(client, monkeypatch):
    async with trio.open_nursery() as nursery:
        with stalled(client), monkeypatch.context() as patch:
            await until_held(client, by_request, nursery)
            patch.setattr(client.node.broker.proposer.pauses, "timeout_s", 0)
            await set_schema(client, ok=503)
    await by_request(client)
    assert await exported(client) == [ORDER, ORDER]
