"""Every way of writing a record, to every kind of topic, with valid and invalid priorities."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from itertools import product
from typing import Any

import pytest

from tests.http.webhooks import hooks
from tests.support.in_process import Client, Reply, running
from tests.support.sqs import Sqs
from tests.support.three_nodes import three_nodes

KINDS = {
    "priorities": {"priorities": 3},
    "priorities and a schema": {"priorities": 3, "schema": {"name": "number"}},
    "partitions": {"partitions": 3},
    "rocket": {"partitions": 3, "storage": "rocket"},
    "missing": None,
}
VALID = [0, 1, 2]
INVALID = [3, 16, -1, 2**31, 10**30, 1.5, True, "high"]
KEYS = [f"customer-{number}" for number in range(6)]

Write = Callable[[Client, dict[str, Any]], Awaitable[Reply]]
"""Writes the value 1 to the topic ``t``, with the given ``priority``, ``partition``, ``key`` and ``idempotency_key``."""


def query(options: dict[str, Any]) -> str:
    return "&".join(f"{name}={value}" for name, value in options.items())


def in_url(endpoint: str, body: bytes) -> Write:
    return lambda client, options: client.call("POST", f"/broker/topics/t/{endpoint}{query(options)}", body)


def record_and_headers(options: dict[str, Any]) -> tuple[dict[str, Any], dict[bytes, bytes]]:
    record = {"value": "1", **options}
    return record, {b"idempotency-key": record.pop("idempotency_key", "").encode()}


def typed_batch(padding: int) -> Write:
    async def write(client: Client, options: dict[str, Any]) -> Reply:
        record, headers = record_and_headers(options)
        body = json.dumps(record).encode() + b" " * padding
        return await client.call("POST", "/broker/topics/t/produce-ndjson?format=records", body, headers=headers)

    return write


async def transaction(client: Client, options: dict[str, Any]) -> Reply:
    record, headers = record_and_headers(options)
    body = {"operations": [{"produce": {"topic": "t", **record}}]}
    return await client.call("POST", "/broker/transaction", body, headers=headers)


async def schedule(client: Client, options: dict[str, Any]) -> Reply:
    record, _ = record_and_headers(options)
    reply = await client.call("PUT", "/schedules/s", {"topic": "t", "every_ms": 86_400_000, **record})
    return await client.call("POST", "/schedules/s/run") if reply.status == 200 else reply


WITH_PARAMETER = {
    "record": in_url("produce?", b"1"),
    "lines": in_url("produce-ndjson?", b"1\n"),
    "default of a typed batch": in_url("produce-ndjson?format=records&", b'{"value":"1"}'),
    "csv": in_url("produce-ndjson?format=csv&", b"n\n1\n"),
    "key field": in_url("produce-ndjson?key_field=n&", b'{"n":1}\n'),
}
WITH_FIELD = {
    "typed batch": typed_batch(0),
    "typed batch in a thread": typed_batch(300_000),
    "transaction": transaction,
    "schedule": schedule,
}
WAYS = WITH_PARAMETER | WITH_FIELD


async def create(client: Client, kind: str) -> None:
    """Replace the topic ``t`` by an empty one of this kind."""
    await client.call("DELETE", "/broker/topics/t")
    settings = KINDS[kind]
    if settings is None:
        return
    if "schema" in settings:
        row = {"type": "record", "name": "Row", "fields": [{"name": "n", "type": "long"}]}
        await client.call("PUT", "/schemas/number", {"type": "avro", "schema": json.dumps(["long", row])}, ok=200)
    await client.post("/broker/topics", {"name": "t", **settings})


async def counts(client: Client, topic: str = "t") -> dict[int, int] | None:
    """Return the number of records in each partition that has any, or ``None`` if the topic does not exist."""
    reply = await client.call("GET", f"/broker/topics/{topic}")
    if reply.status == 404:
        return None
    return {part["partition"]: part["high_watermark"] for part in reply.json()["partitions"] if part["high_watermark"]}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["priorities", pytest.param("priorities and a schema", marks=pytest.mark.slow)])
async def test_a_record_is_stored_at_its_priority_or_else_at_0(kind: str) -> None:
    placements = [{}, *({"priority": number} for number in VALID), {"partition": 2}]
    async with running() as client:
        for case, (way, placement) in enumerate(product(WAYS, placements)):
            await create(client, kind)
            extras = [{}, *({"key": key} for key in KEYS[:2]), *({"idempotency_key": f"{key}-{case}"} for key in KEYS[:2])]
            for extra in extras:
                reply = await WAYS[way](client, placement | extra)
                assert reply.status == 200, (way, placement, reply)
                assert "warning" not in reply.json(), (way, placement)
                assert b"ayder-warning" not in reply.headers, (way, placement)

            expected = placement.get("priority", placement.get("partition", 0))
            assert await counts(client) == {expected: len(extras)}, (way, placement)


@pytest.mark.slow
async def test_an_invalid_priority_stores_nothing() -> None:
    invalid = [*({"priority": value} for value in INVALID), {"priority": 1, "partition": 1}, {"priority": 0, "partition": 0}]
    async with running() as client:
        await create(client, "priorities")
        for way, options in product(WAYS, invalid):
            reply = await WAYS[way](client, options)
            assert reply.status == 400, (way, options, reply)
            assert "priority" in reply.json()["message"], (way, options, reply)
        assert await counts(client) == {}
        assert (await client.get("/schedules"))["schedules"] == []


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["partitions", "rocket", "missing"])
async def test_other_topics_reject_the_parameter(kind: str) -> None:
    async with running() as client:
        for way, value in product(WITH_PARAMETER, [2, 3, "high"]):
            await create(client, kind)
            reply = await WAYS[way](client, {"priority": value})
            assert (reply.status, reply.json()["parameter"]) == (400, "priority"), (way, value, reply)
            assert not await counts(client), (way, value)


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["partitions", "rocket", "missing"])
async def test_other_topics_reject_the_field(kind: str) -> None:
    async with running() as client:
        await create(client, kind)
        before = await counts(client)
        for way, value in product(WITH_FIELD, [0, 2, 3]):
            reply = await WAYS[way](client, {"priority": value})
            assert reply.status == (404 if (way, kind) == ("transaction", "missing") else 400), (way, value, reply)
        assert await counts(client) == before
        assert (await client.get("/schedules"))["schedules"] == []


async def test_a_line_overrides_the_parameter_and_one_invalid_line_rejects_the_batch() -> None:
    lines = b'{"value":"a"}\n{"value":"b","priority":0}\n{"value":"c","partition":1}\n'
    target = "/broker/topics/t/produce-ndjson?format=records"
    async with running() as client:
        await client.post(target, lines, ok=400)
        assert await counts(client) is None

        await create(client, "priorities")
        await client.post(f"{target}&priority=2", lines + b'{"value":"d","priority":3}', ok=400)
        await client.post(f"{target}&priority=2", lines)
        records = (await client.get("/broker/topics/t/records"))["messages"]
    assert {record["value"]: record["partition"] for record in records} == {"a": 2, "b": 0, "c": 1}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["priorities", "priorities and a schema"])
async def test_a_retry_is_stored_once(kind: str) -> None:
    async with running() as client:
        await create(client, kind)
        ways = [way for way in WAYS if way != "schedule"]
        for number, way in enumerate(ways):
            for is_retry in (False, True):
                reply = await WAYS[way](client, {"priority": 2, "idempotency_key": f"k{number}"})
                assert reply.json()["duplicate"] is is_retry, way
        assert await counts(client) == {2: len(ways)}


async def test_a_schedule_does_not_fire_into_a_recreated_topic_without_priorities() -> None:
    async with running() as client:
        await create(client, "priorities")
        await schedule(client, {"priority": 2})
        assert (await client.get("/schedules/s"))["priority"] == 2

        await create(client, "partitions")
        await client.post("/schedules/s/run", ok=400)
        assert await counts(client) == {}


async def test_sqs_writes_at_priority_0() -> None:
    async with running() as client:
        await create(client, "priorities")
        sqs = Sqs(client)
        queue = await sqs.create("t")
        for key in KEYS:
            await sqs.send(queue, key)
            await sqs.send(queue, key, MessageGroupId=key)
        assert await counts(client) == {0: 2 * len(KEYS)}


async def test_an_inbound_webhook_writes_at_priority_0(tmp_path) -> None:
    secrets = [hooks.secret_file(tmp_path, "secret", hooks.SECRET)]
    async with hooks.configured(
        tmp_path, hooks.entry("in", name="a", topic="t", scheme="standard", secret_files=secrets)
    ) as node:
        await create(node.client, "priorities")
        for key in KEYS:
            reply = await hooks.send(node.client, "/hooks/a?priority=2", b"1", hooks.signed(key, b"1"))
            assert reply.status == 200, reply
        assert await counts(node.client) == {0: len(KEYS)}


@pytest.mark.slow
async def test_a_follower_forwards_the_priority_and_relays_its_rejection() -> None:
    async with three_nodes() as cluster:
        follower = cluster.followers[0]
        await create(cluster.leader, "priorities")
        assert (await follower.post("/broker/topics/t/produce?priority=2&forward=1", b"1"))["partition"] == 2

        assert (await follower.post("/broker/topics/other/produce?priority=2&forward=1", b"1", ok=400))["parameter"] == "priority"


# -- creating the topic --
@pytest.mark.slow
async def test_a_topic_with_priorities_says_so_and_others_do_not() -> None:
    async with running() as client:
        created = await client.post("/broker/topics", {"name": "t", "priorities": 16})
        assert created == {"ok": True, "topic": "t", "partitions": 16, "priorities": 16, "created": True}
        assert "priorities" not in await client.post("/broker/topics", {"name": "u"})

        assert (await client.get("/broker/topics/t"))["priorities"] == 16
        assert "priorities" not in await client.get("/broker/topics/u")
        assert [topic.get("priorities") for topic in (await client.get("/broker/topics"))["topics"]] == [16, None]


async def test_priorities_combine_with_the_other_settings() -> None:
    settings = {"retention": {"ttl_ms": 60_000, "keep_unfinished": True}, "write_mode": "sync-all"}
    async with running(topics__default_storage="rocket") as client:
        await client.post("/broker/topics", {"name": "t", "priorities": 2, **settings})
        topic = await client.get("/broker/topics/t")
    assert (topic["priorities"], topic["storage"], topic["write_mode"]) == (2, "sealed", "sync-all")
    assert topic["retention"] == {"ttl_ms": 60_000, "max_bytes": None, "keep_unfinished": True}


async def test_invalid_settings_create_nothing() -> None:
    invalid = [{"priorities": value} for value in (0, 1, 17, -1, "3", 2.5, True, 5)]
    invalid += [{"priorities": 3, "partitions": 3}, {"priorities": 3, "storage": "rocket"}]
    async with running(topics__max_partitions=4, topics__default_partitions=1) as client:
        for settings in invalid:
            error = await client.post("/broker/topics", {"name": "t", **settings}, ok=400)
            assert error["parameter"] == "priorities", settings
        assert await counts(client) is None


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "settings", "status"),
    [
        ("priorities", {"priorities": 3}, 200),
        ("priorities", {}, 200),
        ("priorities", {"schema": None}, 200),
        ("priorities", {"partitions": 3}, 200),  # older programs know nothing of priorities
        ("priorities", {"priorities": 2}, 409),
        ("priorities", {"priorities": 4}, 409),
        ("priorities", {"partitions": 4}, 409),
        ("partitions", {"priorities": 3}, 409),
        ("rocket", {"priorities": 3}, 409),
    ],
)
async def test_creating_an_existing_topic_never_changes_its_priorities(kind: str, settings: dict[str, Any], status: int) -> None:
    async with running() as client:
        await create(client, kind)
        before = await client.get("/broker/topics/t")
        response = await client.post("/broker/topics", {"name": "t", **settings}, ok=status)
        assert not response.get("created")
        assert await client.get("/broker/topics/t") == before


async def test_partitions_cannot_be_added() -> None:
    async with running() as client:
        await create(client, "priorities")
        error = (await client.call("PUT", "/broker/topics/t", {"partitions": 4}, ok=400)).json()
        assert "priorit" in error["message"]
        assert (await client.get("/broker/topics/t"))["partition_count"] == 3
