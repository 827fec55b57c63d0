"""Records without a partition or any key reach all partitions in turn, however they are sent and whatever else is written."""

import json

import pytest

from ayder.http.handlers.produce import routes
from tests.http.frontends.nodes import exchange, produce, request, running

PARTITIONS = 4
TYPED = b'{"value":"a"}\n{"value":"b"}\n'


def transaction(*operations):
    return request("POST", "/broker/transaction", {"operations": [{"produce": operation} for operation in operations]})


APPEND = {"topic": "t", "value": "a"}
REQUESTS = {
    "record": produce(query=""),
    "record with ack=all": produce(query="?ack=all"),
    "lines": produce(b"a\nb\n", "", endpoint="produce-ndjson"),
    "csv": produce(b"name,n\na,1\n", "?format=csv", endpoint="produce-ndjson"),
    "typed": produce(TYPED, "?format=records", endpoint="produce-ndjson"),
    "typed, in a thread": produce(TYPED * 10, "?format=records", endpoint="produce-ndjson"),
    "transaction": transaction(APPEND, APPEND),
}
OTHER_WRITES = {
    "nothing": [],
    "another topic": [produce(query="", topic="other")],
    "three others": [produce(query="", topic="other")] * 3,
    "keyed records": [produce(query="?key=k")],
    "rejected records": [transaction(APPEND | {"expected_offset": 999}), produce(query="", topic="other")],
}


def partition_in(response):
    assert response.status == 200, response.body
    body = json.loads(response.body)
    (partition,) = {result["partition"] for result in body.get("results", [body])}
    return partition


@pytest.mark.slow
@pytest.mark.parametrize(("frontends", "storage"), [(0, "sealed"), (1, "sealed"), (0, "rocket")])
async def test_consecutive_requests_take_the_partitions_in_turn(frontends, storage, monkeypatch, virtual_time):
    monkeypatch.setattr(routes, "_LARGE_TYPED_BYTES", 100)
    async with running(frontends) as node, await node.connect() as stream, await node.connect() as other_stream:
        await node.client.post("/broker/topics", {"name": "t", "partitions": PARTITIONS, "storage": storage})
        await node.client.post("/broker/topics", {"name": "other", "partitions": PARTITIONS})
        for _ in range(4):  # until the connection is coalesced, or its frontend knows the topic
            await exchange(stream, REQUESTS["record"])
            await exchange(other_stream, produce(query="?key=k"))

        for kind, data in REQUESTS.items():
            if storage == "rocket" and kind in ("transaction", "record with ack=all"):
                continue
            for others, writes in OTHER_WRITES.items():
                used = []
                for _ in range(PARTITIONS):
                    used.append(partition_in((await exchange(stream, data))[0]))
                    for write in writes:
                        await exchange(other_stream, write)
                assert sorted(used) == list(range(PARTITIONS)), (kind, others)


@pytest.mark.slow
async def test_coalesced_records_with_keys_take_no_turn(virtual_time):
    async with running(0) as node, await node.connect() as stream:
        await node.client.post("/broker/topics", {"name": "t", "partitions": PARTITIONS})
        used = []
        for _ in range(2 * PARTITIONS):
            used.append(partition_in((await exchange(stream, produce(query="")))[0]))
            for number in range(8):
                await exchange(stream, produce(query=f"?key=k{number}"))
        assert node.server.state.coalesced_produces > 60
        assert used == [(used[0] + turn) % PARTITIONS for turn in range(2 * PARTITIONS)]


async def test_added_partitions_get_their_turn_and_a_retry_keeps_its_partition(virtual_time):
    async with running(0) as node:
        post = node.client.post
        await post("/broker/topics", {"name": "t", "partitions": 2})
        first = await post("/broker/topics/t/produce?idempotency_key=once", b"1")
        await post("/broker/topics/t/produce", b"1")
        await node.client.call("PUT", "/broker/topics/t", {"partitions": 5})
        used = set()
        for _ in range(5):
            used.add((await post("/broker/topics/t/produce", b"1"))["partition"])
            retry = await post("/broker/topics/t/produce?idempotency_key=once", b"1")
            assert (retry["partition"], retry["duplicate"]) == (first["partition"], True)
        assert used == set(range(5))


async def test_the_idempotency_key_places_a_batch_that_is_encoded_in_a_thread(monkeypatch, virtual_time):
    monkeypatch.setattr(routes, "_LARGE_TYPED_BYTES", 100)
    batch = produce(TYPED * 10, "?format=records&idempotency_key=once", endpoint="produce-ndjson")
    async with running(0) as node, await node.connect() as stream:
        await node.client.post("/broker/topics", {"name": "t", "partitions": PARTITIONS})
        (first,) = await exchange(stream, batch)
        (retry,) = await exchange(stream, batch)
    assert partition_in(retry) == partition_in(first)
    assert json.loads(retry.body)["duplicate"]
