"""Coalesced writes to rocket topics: the memory limit, and responses that are held while the log is busy."""

import contextlib
import json
import random
from unittest import mock

import pytest
import trio

from ayder.broker.rocket import topics as rocket_topics
from ayder.model.runs import encode_headers, encode_one
from tests.http.coalescing.conversation import CONNECTIONS, Conversation
from tests.http.frontends.nodes import produce, request, running
from tests.http.scrapes import only, scrape
from tests.support.three_nodes import hand_over, three_nodes
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("rejoin_at_once", "without_frontends")]
RECORD = produce(b"NAME", "?partition=0")
MEMORY_BYTES = 100_000


@contextlib.asynccontextmanager
async def rocket_node(**settings):
    async with running(0, **settings) as node, Conversation(node.client, node.port, seed=0) as talk:
        await talk.recreate(storage="rocket")
        yield node, talk


@contextlib.contextmanager
def busy_log(client):
    with mock.patch.object(type(client.node.broker.proposals), "queued_blocks", 1):
        yield


@contextlib.asynccontextmanager
async def while_held(talk):
    """Run the block while every connection's record is stored, and its response is held."""
    rocket = talk.client.node.rocket
    await talk.join(RECORD)
    with mock.patch.object(rocket_topics, "_HOLD_S", 3600):
        with busy_log(talk.client):
            talk.send(RECORD)
            await until(lambda: rocket._held_requests == CONNECTIONS)
        yield
    rocket._release()


@pytest.mark.parametrize("query", ["", "?key=uNAME", "?idempotency_key=qNAME-TURN"])
async def test_filling_the_memory_rejects_requests_and_closes_no_connection(query):
    chance = random.Random(1)
    async with rocket_node(topics__rocket_memory_bytes=MEMORY_BYTES) as (node, talk):
        memory = node.client.node.rocket.memory
        statuses = []
        for turn in range(30):
            target = query.replace("TURN", str(turn))
            talk.send_each([produce(b"x" * chance.choice((1, 100, 2000)), target) for _ in range(CONNECTIONS)])
            await talk.receive()
            statuses += [response.status for response in talk.responses]
            assert memory.used_bytes <= MEMORY_BYTES

        assert set(statuses) == {200, 429}
        assert memory.used_bytes > 0.98 * MEMORY_BYTES
        assert memory.refused == statuses.count(429)
        assert node.server.state.coalesced_produces > 3 * CONNECTIONS
        assert sum(partition.next_offset for partition in node.client.node.rocket.partitions()) == statuses.count(200)
        await talk.check_records()


async def test_a_topic_with_max_bytes_stays_coalesced_after_writing_more_than_the_memory_holds():
    async with rocket_node(topics__rocket_memory_bytes=MEMORY_BYTES) as (node, talk):
        await talk.recreate(storage="rocket", retention={"max_bytes": 5000})
        data = produce(b"x" * 1000, "?partition=0")
        await talk.join(data)
        before = node.server.state.coalesced_produces
        assert await talk.turns(20, data) == {200}
        assert node.server.state.coalesced_produces - before == 20 * CONNECTIONS


async def test_a_connection_joins_only_once_another_has_written_at_the_same_time():
    async with rocket_node() as (node, talk):
        for connections, coalesced in ((1, 0), (2, 2)):
            for _ in range(5):
                before = node.server.state.coalesced_produces
                talk.send_each([RECORD] * connections)
                await talk.receive()
            assert node.server.state.coalesced_produces - before == coalesced


async def test_a_record_with_a_key_or_headers_counts_as_a_run_of_its_own():
    headers = encode_headers([("a", b"b")])
    cases = [
        (produce(b"value"), len(b"value")),
        (produce(b"value", "?key=u"), len(encode_one(1, 0, b"value", b"u", b""))),
        (produce(b"value", "", "Ayder-Header-A: b"), len(encode_one(1, 0, b"value", b"", headers))),
        (produce(b"value", "?key=u", "Ayder-Header-A: b"), len(encode_one(1, 0, b"value", b"u", headers))),
    ]
    async with rocket_node() as (node, talk):
        expected = 0
        for data, size in cases:
            await talk.join(data)
            expected += 4 * CONNECTIONS * size
            assert only(await scrape(node.client), "ayder_topic_bytes_in_total", topic="t") == expected


@pytest.mark.parametrize(("requests", "is_busy", "is_delayed"), [(9, True, True), (8, True, False), (9, False, False)])
async def test_only_many_responses_beside_a_busy_log_are_delayed(requests, is_busy, is_delayed, monkeypatch):
    async with rocket_node() as (node, talk):
        await talk.join(RECORD)
        monkeypatch.setattr(rocket_topics, "_HOLD_S", 1)
        with busy_log(node.client) if is_busy else contextlib.nullcontext():
            began = trio.current_time()
            talk.send_each([RECORD] * requests)
            await talk.receive()
        assert (trio.current_time() - began >= 1) == is_delayed


async def test_a_durable_write_is_acknowledged_while_responses_are_held():
    async with rocket_node() as (node, talk):
        async with while_held(talk):
            assert (await node.client.post("/broker/topics/other/produce", b"1"))["offset"] == 0
        assert await talk.receive() == {200}


async def test_held_responses_keep_their_order_through_pipelining_and_disconnects():
    async with rocket_node() as (_, talk):
        async with while_held(talk):
            await talk.reset_one()
            talk.send(request("GET", "/kv/a/b"))
            await trio.sleep(0.01)
        await talk.receive()
        assert [response.status for response in talk.responses] == [200, 404] * (CONNECTIONS - 1)
        await talk.check_records()


async def test_held_responses_name_the_epoch_that_a_leader_change_has_ended():
    async with (
        three_nodes(cluster__forward=False) as cluster,
        Conversation(cluster.leader, cluster.leader.node.config.http.port, seed=0) as talk,
    ):
        await talk.recreate(storage="rocket")
        epoch = (await cluster.leader.post("/broker/topics/t/produce", b"1"))["epoch"]
        async with while_held(talk):
            successor = await hand_over(cluster)
        assert await talk.receive() == {200}
        assert {json.loads(response.body)["epoch"] for response in talk.responses} == {epoch}
        assert (await successor.post("/broker/topics/t/produce", b"1"))["epoch"] != epoch
        assert await talk.turns(1, RECORD) == {307}
