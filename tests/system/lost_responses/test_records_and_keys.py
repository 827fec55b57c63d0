"""The rows of producers, consumers, KV and transactions, in Python and the CLI."""

import asyncio
import sys

import pytest

from ayder.client import Conflict
from tests.support.soak import in_soak
from tests.support.waiting import wait_for
from tests.system.lost_responses.cell import VALUES
from tests.system.lost_responses.table import row

BOTH = ("drop-response", "last")
ONE_OR_SEVERAL_TOPICS = pytest.mark.parametrize("suffix", ["", "*"])


@row(in_ci=BOTH)
def test_records_are_stored_once_and_in_order(cell):
    topic = cell.client.topic(cell.name)
    topic.create(2)
    assert topic.send("0", partition=1).offset == 0
    assert topic.send_batch(["1", "2"], partition=1)[0].offset == 1
    with topic.producer() as producer:
        producer.send("3", partition=1)
    assert cell.stored() == VALUES


@row(in_ci=BOTH)
def test_async_records_without_keys_are_stored_once(cell):
    async def send(client):
        topic = client.topic(cell.name)
        await topic.send("0")
        await topic.send_batch(["1", "2"])
        async with topic.producer() as producer:
            await producer.send("3")

    cell.in_asyncio(send)
    assert sorted(cell.stored()) == VALUES


@pytest.mark.parametrize("is_resumable", [False, in_soak(True)])
@row()
def test_the_produce_command_stores_each_line_once(cell, is_resumable):
    flags = ["--once", cell.name] if is_resumable else []
    cell.cli("produce", cell.name, "-k", "k", "--batch", "2", *flags, text="0\n1\n2\n3\n")
    assert cell.stored() == VALUES


@ONE_OR_SEVERAL_TOPICS
@row(in_ci=BOTH)
def test_a_group_handles_each_record_once(cell, suffix):
    cell.fill()
    for record in cell.client.group(cell.name).read(cell.name + suffix):
        cell.started.append(record.text)
        record.commit()
    assert cell.started == VALUES
    assert cell.unread() == []


@ONE_OR_SEVERAL_TOPICS
@pytest.mark.parametrize("is_async", [False, True])
@row(in_ci=BOTH)
def test_consume_commits_exactly_the_handled_records(cell, suffix, is_async):
    def handle(record):
        cell.started.append(record.text)
        if record.text == "1":
            wait_for(lambda: next(cell.direct.group(cell.name).read(cell.name)).text == "1")
        if record.text == "3":
            raise ValueError("the last record")

    def consume(client):
        handler = (lambda record: asyncio.to_thread(handle, record)) if is_async else handle
        return client.group(cell.name).consume(cell.name + suffix, handler, commit_interval=0.02)

    cell.fill()
    with pytest.raises(ValueError, match="the last record"):
        cell.in_asyncio(consume) if is_async else consume(cell.client)
    assert cell.started == VALUES
    assert cell.unread() == ["3"]


@row(only="/commit", in_ci=("silence",))
def test_a_stopping_consumer_repeats_its_last_commit(cell):
    source = """
import os, signal, sys
from ayder.client import Client
from ayder.client.requests import retry_policy
from ayder.client.workers import consumer

# Both are longer than usual, so that a stall of the machine cannot use up the time for the retry.
consumer.STOPPING_COMMIT_S = 20
retry_policy.SILENCE_S = 28

def stop(record):
    os.kill(os.getpid(), signal.SIGTERM)

signal.signal(signal.SIGTERM, lambda *_: None)
Client().group(sys.argv[1]).consume(sys.argv[1], stop, commit_interval=600)
"""
    cell.fill(values=["0"])
    cell.run(sys.executable, "-c", source, cell.name)
    assert cell.messages == ""
    assert cell.unread() == []


@pytest.mark.parametrize("is_async", [False, in_soak(True)])
@row(in_ci=BOTH)
def test_a_shared_consumer_handles_each_record_once(cell, is_async):
    def handle(record):
        if record.text == "3":
            raise ValueError("the last record")
        cell.started.append(record.text)

    def consume(client):
        handler = (lambda record: asyncio.to_thread(handle, record)) if is_async else handle
        return client.group(cell.name).consume(cell.name, handler, share=True)

    cell.fill()
    with pytest.raises(ValueError, match="the last record"):
        cell.in_asyncio(consume) if is_async else consume(cell.client)
    assert cell.started == VALUES[:3]
    assert cell.unread() == ["3"]


@row()
def test_a_shared_consumers_transactions_copy_each_record_once(cell):
    def copy(record):
        with cell.client.transaction() as changes:
            changes.send(cell.name + ".copy", record.value)
            changes.commit(cell.name, record)
        if record.text == "3":
            raise ValueError("the last record")

    cell.fill()
    cell.direct.topic(cell.name + ".copy").create(1)
    with pytest.raises(ValueError, match="the last record"):
        cell.client.group(cell.name).consume(cell.name, copy, share=True)
    assert cell.stored(".copy") == VALUES
    assert cell.unread() == []


@ONE_OR_SEVERAL_TOPICS
@pytest.mark.parametrize("history", [[], ["old"]], ids=["empty", "with records"])
@row(in_ci=BOTH)
def test_an_async_group_that_started_at_the_end_gets_every_later_record(cell, suffix, history):
    async def consume(client):
        group = client.group(cell.name)
        records = [record async for record in group.read(cell.name + suffix, default_from="latest")]
        await group.commit(*records)
        return [record.text for record in records]

    cell.fill(values=history)
    assert cell.in_asyncio(consume) == []
    cell.fill()
    assert cell.in_asyncio(consume) == VALUES
    assert cell.unread() == []


@row()
def test_the_consume_command_prints_and_commits_each_record_once(cell):
    cell.fill()
    assert cell.cli("consume", cell.name, "-g", cell.name) == VALUES
    assert cell.unread() == []


def check_last_value(cell, expected):
    cell.proxy.deliver()
    assert cell.direct.kv(cell.name).get("k").text == expected


@row(in_ci=BOTH)
def test_a_key_changes_once(cell):
    keys = cell.client.kv(cell.name)
    version = keys.put("k", "0", cas=0)
    keys.put("k", "1", cas=version)
    with pytest.raises(Conflict):
        keys.put("k", "stale", cas=version)
    assert keys.delete("k")
    keys.put("k", "2")
    keys.put("k", "3")
    check_last_value(cell, "3")


@row(in_ci=BOTH)
def test_an_async_key_changes_once(cell):
    async def change(client):
        keys = client.kv(cell.name)
        version = await keys.put("k", "0", cas=0)
        assert await keys.delete("k", cas=version)
        await keys.put("k", "1", cas=0)

    cell.in_asyncio(change)
    check_last_value(cell, "1")


@row()
def test_the_kv_commands_change_a_key_once(cell):
    cell.cli("kv", "put", f"{cell.name}/k", "0", "--cas", "0")
    cell.cli("kv", "rm", f"{cell.name}/k")
    cell.direct.kv(cell.name).put("k", "1", cas=0)
    check_last_value(cell, "1")


@pytest.mark.parametrize("is_async", [False, True])
@row(in_ci=BOTH)
def test_transactions_copy_each_record_once(cell, is_async):
    def copy(changes, record):
        changes.send(cell.name + ".copy", record.value)
        changes.put(cell.name, "k", record.value)
        changes.commit(cell.name, record, expected_offset=record.offset - 1)

    async def copy_all(client):
        async for record in client.group(cell.name).read(cell.name):
            async with client.transaction() as changes:
                copy(changes, record)

    cell.fill()
    cell.direct.topic(cell.name + ".copy").create(1)
    if is_async:
        cell.in_asyncio(copy_all)
    else:
        for record in cell.client.group(cell.name).read(cell.name):
            with cell.client.transaction() as changes:
                copy(changes, record)
    assert cell.stored(".copy") == VALUES
    assert cell.unread() == []
    check_last_value(cell, "3")
