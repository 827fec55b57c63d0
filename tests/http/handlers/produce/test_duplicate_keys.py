"""An idempotency key that is used again with another record key, in each kind of request and on each path through the node."""

import json

import pytest
import trio

from ayder.broker.reading import duplicate_keys
from ayder.broker.reading.record_reader import Fetcher
from ayder.http.execution.awaiting import response_of
from tests.http.coalescing.conversation import CONNECTIONS, Conversation
from tests.http.frontends import nodes
from tests.http.handlers.consume.filtered_streams import count_calls
from tests.support.in_process import running
from tests.support.waiting import settled

REQUESTS = {
    "record": ("produce?", b"v"),
    "lines": ("produce-ndjson?", b"1\n2"),
    "typed": ("produce-ndjson?format=records&", b'{"value":"1","key":"own"}\n{"value":"2"}'),
    "csv": ("produce-ndjson?format=csv&", b"a,b\n1,2"),
}
PLACES = {"memory": "sealed", "disk": "sealed", "rocket": "rocket"}
"""Where the first request's records are, and the storage of their topic."""


def leave_only(place, client):
    """If the records are to be on disk, remove them from the caches."""
    if place == "disk":
        for partition in client.node.broker.topic("t").partitions:
            client.node.broker.tail.forget(partition.uid)
            client.node.fetcher.read_cache.forget(partition.uid)


def target(kind, query):
    return f"/broker/topics/t/{REQUESTS[kind][0]}idempotency_key=event-7&{query}"


async def send(client, kind, query, headers=None):
    return await client.call("POST", target(kind, query), REQUESTS[kind][1], headers=headers)


async def stored_keys(client):
    return [message["key"] for message in (await client.get("/broker/topics/t/records"))["messages"]]


@pytest.mark.sampled
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", REQUESTS)
@pytest.mark.parametrize(("first", "others"), [("key=ann", ["key=bob", "key=an", ""]), ("", ["key=ann"])])
async def test_only_the_same_record_key_is_a_duplicate(kind, place, first, others):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2, "storage": PLACES[place]})
        assert (await send(client, kind, f"partition=0&{first}")).json()["duplicate"] is False
        keys = await stored_keys(client)
        for other in others:
            leave_only(place, client)
            refused = await send(client, kind, f"partition=0&{other}")
            assert (refused.status, refused.json()["error"], refused.json()["offset"]) == (422, "idempotency_key_reused", 0)
        leave_only(place, client)
        retry = await send(client, kind, f"partition=0&{first}", {b"ayder-header-attempt": b"2"})
        assert retry.json()["duplicate"] is True
        assert bool(client.node.fetcher.cold_reads) is (place == "disk")
        assert await stored_keys(client) == keys
        assert (await send(client, kind, f"partition=1&{others[0]}")).json()["duplicate"] is False


async def test_keys_from_another_field_are_not_a_duplicate():
    async with running(topics__default_partitions=1) as client:
        path = "/broker/topics/t/produce-ndjson?idempotency_key=i&key_field="
        body = b'{"a":"x","b":"x"}\n{"a":"y","b":"z"}'
        await client.post(f"{path}a", body)
        await client.post(f"{path}b", body, ok=422)
        assert (await client.post(f"{path}a", body))["duplicate"] is True


@pytest.mark.parametrize("place", ["memory", "disk"])
@pytest.mark.parametrize(
    ("path", "removal"),
    [
        ("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 2}),
        ("/broker/erase", {"keys": ["ann"], "topics": ["t"]}),
    ],
    ids=["deleted", "erased"],
)
async def test_a_record_that_is_gone_matches_any_key(path, removal, place, tmp_path):
    async with running(topics__default_partitions=1, storage__log="aof", storage__data_dir=tmp_path) as client:
        await send(client, "lines", "key=ann")
        await client.post("/broker/topics/t/produce?key=later", b"x")
        await client.post(path, removal)
        for query in ("key=ann", "key=bob"):
            leave_only(place, client)
            assert (await send(client, "lines", query)).json()["duplicate"] is True


async def test_requests_in_one_log_entry_are_compared_and_new_ones_read_nothing(monkeypatch):
    async with running(topics__default_partitions=1) as client:
        await client.produce("t", b"x")
        reads = count_calls(monkeypatch, Fetcher, "from_memory")
        pending = [client.submit("POST", target("record", f"key={key}"), b"v") for key in ("ann", "bob", "ann")]
        assert [(await response_of(result)).status for result in pending] == [200, 422, 200]
        assert len(reads) == 2


async def test_a_retried_batch_keeps_the_order_of_its_results_if_one_partition_needs_the_disk():
    async with running(topics__default_partitions=2) as client:
        path = "/broker/topics/t/produce-ndjson?format=records&idempotency_key=i"
        body = b'{"value":"1","partition":1}\n{"value":"2","partition":0}'
        await client.post(path, body)
        client.node.broker.tail.forget(client.node.broker.topic("t").partitions[1].uid)
        results = (await client.post(path, body))["results"]
        assert client.node.fetcher.cold_reads == 1
        assert [(result["partition"], result["duplicate"]) for result in results] == [(1, True), (0, True)]


async def test_duplicates_wait_for_a_slow_disk_only_within_their_timeout_and_a_limit(monkeypatch):
    async with running(topics__default_partitions=1) as client:
        await send(client, "record", "key=ann")
        leave_only("disk", client)
        load = Fetcher.load

        async def slow_load(*arguments, **options):
            await trio.sleep(10)
            await load(*arguments, **options)

        monkeypatch.setattr(Fetcher, "load", slow_load)
        monkeypatch.setattr(duplicate_keys, "_MAX_WAITING", 2)
        pending = [client.submit("POST", target("record", "key=ann"), b"v") for _ in range(3)]
        await settled()
        assert [(await response_of(result)).status for result in pending] == [200, 504, 503]


@pytest.mark.slow
@pytest.mark.parametrize(("place", "ack"), [("memory", ""), ("disk", ""), ("disk", "&ack=all"), ("rocket", "")])
async def test_coalesced_requests_are_compared(place, ack):
    def request(key, idempotency_key):
        return nodes.produce(b"v", f"?partition=0&key={key}{ack}", f"Idempotency-Key: {idempotency_key}")

    async with nodes.running(0) as node, Conversation(node.client, node.port, seed=0) as talk:
        await talk.recreate(storage=PLACES[place])
        for number in range(4):  # the connections join the coalescer
            await talk.turns(1, request("ann", f"new{number}-NAME"))
        before = node.server.state.coalesced_produces
        assert await talk.turns(1, request("ann", "once-NAME")) == {200}
        assert node.server.state.coalesced_produces - before == CONNECTIONS

        leave_only(place, node.client)
        talk.send_each([request(key, "once-NAME") for key in ("ann", "bob") * CONNECTIONS])
        await talk.receive()
        assert [response.status for response in talk.responses] == [(200, 422)[number % 2] for number in range(CONNECTIONS)]
        assert json.loads(talk.responses[0].body)["duplicate"] is True


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["record", "lines", "typed"])
async def test_requests_that_a_frontend_takes_are_compared(kind, monkeypatch):
    async with nodes.running(1, topics__default_partitions=1) as node, await node.connect() as stream:
        await node.client.produce("t", b"x")
        same, other = (nodes.request("POST", target(kind, f"key={key}"), REQUESTS[kind][1]) for key in ("ann", "bob"))
        for _ in range(5):
            await nodes.exchange(stream, same)
        relayed = count_calls(monkeypatch, node.served.application, "respond")
        assert [response.status for response in await nodes.exchange(stream, same, other)] == [200, 422]
        assert not relayed
