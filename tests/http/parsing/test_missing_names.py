"""Empty, null or missing names, as produced by an unset variable, are never replaced by another value."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote

import pytest

from tests.support.in_process import Client, running
from tests.support.three_nodes import three_nodes

RAW = {b"accept": b"application/octet-stream"}


async def ttl_of(client: Client, topic: str, partition: int = 0) -> int:
    facts = (await client.get(f"/broker/topics/{topic}"))["partitions"][partition]
    return int(facts["retention"]["ttl_ms"])


# -- bodies -------------------------------------------------------------------------------------------------------
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "parameter"),
    [
        ({"topic": ""}, "topic"),
        ({"topic": None}, "topic"),
        ({"topic": " "}, "topic"),
        ({"topic": "t", "partition": None}, "partition"),
        ({"topic": "t", "partition": ""}, "partition"),
        ({"partition": 0}, "partition"),
    ],
)
async def test_retention_without_a_name_changes_nothing(body: dict[str, object], parameter: str) -> None:
    async with running() as client:
        for name in ("t", "other"):
            await client.post("/broker/topics", {"name": name, "partitions": 2})
        before = client.node.broker.applied_index
        refused = await client.post("/broker/retention", {**body, "ttl_ms": 1_000}, ok=400)
        assert (refused["parameter"], refused["outcome"]) == (parameter, "not_applied")
        assert client.node.broker.applied_index == before
        assert [await ttl_of(client, name, number) for name in ("t", "other") for number in (0, 1)] == [0] * 4


async def test_a_topic_in_the_retention_query_string_does_not_substitute_for_the_body_field() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        refused = await client.post("/broker/retention?topic=t", {"ttl_ms": 1_000}, ok=400)
        assert refused["parameter"] == "topic"
        assert await ttl_of(client, "t") == 0


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["", None])
@pytest.mark.parametrize(
    ("method", "path", "body", "field"),
    [
        ("POST", "/broker/topics", {}, "name"),
        ("POST", "/broker/delete-before", {"partition": 0, "before_offset": 1}, "topic"),
        ("POST", "/broker/delete-before", {"topic": "t", "before_offset": 1}, "partition"),
        ("POST", "/broker/delete-before", {"topic": "t", "partition": 0}, "before_offset"),
        ("POST", "/broker/commit", {"topic": "t", "partition": 0, "offset": 0}, "group"),
        ("POST", "/broker/commit", {"group": "g", "partition": 0, "offset": 0}, "topic"),
        ("POST", "/broker/commit", {"topic": "t", "group": "g", "offset": 0}, "partition"),
        ("PUT", "/broker/topics/t/schema", {}, "name"),
        ("PUT", "/schemas/s", {"type": "avro"}, "schema"),
        ("PUT", "/streams/q", {"source": {"topic": "t", "partition": 0}, "into": {}}, "into.topic"),
        ("PUT", "/streams/q", {"source": {"topic": "t", "partition": 0}, "into": {"partition_by": "id"}}, "into.kv"),
        ("PUT", "/streams/q", {"source": {"partition": 0}, "into": {"topic": "out"}}, "source.topic"),
    ],
)
async def test_a_body_must_name_the_resource_that_it_changes(
    method: str, path: str, body: dict[str, Any], field: str, name: str | None
) -> None:
    async with running() as client:
        await client.produce("t", b'{"id":1}')
        before = client.node.broker.applied_index
        outer, _, inner = field.rpartition(".")
        filled = {**body, outer: {**body.get(outer, {}), inner: name}} if outer else {**body, inner: name}
        reply = await client.call(method, path, filled)
        assert 400 <= reply.status < 500, reply
        assert client.node.broker.applied_index == before


@pytest.mark.slow
async def test_membership_changes_and_transfers_reject_an_empty_node_id() -> None:
    async with three_nodes() as cluster:
        leader = cluster.leader
        before = leader.node.driver.consensus.membership
        for name in ("", None):
            for call in ("/ha/transfer", "/ha/membership/add", "/ha/membership/promote", "/ha/membership/remove"):
                reply = await leader.call("POST", call, {"node_id": name})
                assert 400 <= reply.status < 500, (call, name, reply)
        assert cluster.leader is leader and leader.node.driver.consensus.membership == before
        assert (await leader.post("/ha/transfer", {}))["ok"]


# -- paths --------------------------------------------------------------------------------------------------------
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "path", "parameter"),
    [
        ("PUT", "/kv//users/7", "ns"),  # otherwise read as key 7 in the namespace users
        ("POST", "/kv//users/7?cas=1", "ns"),
        ("DELETE", "/kv//users/7", "ns"),
        ("DELETE", "//kv//users/7", "ns"),
        ("PUT", "/kv/app/users//name", "key"),
        ("PUT", "/kv/app/users//", "key"),
        ("DELETE", "/kv/app/users//", "key"),
        ("PUT", "/kv/app//name", "key"),
        ("PUT", "/kv/app//", "key"),
        ("PUT", "/kv//users/", "ns"),
        ("DELETE", "/broker/topics//schema", "topic"),  # otherwise read as the topic named schema
        ("PUT", "/broker/topics//schema", "topic"),
        ("POST", "/broker/topics//produce", "topic"),
        ("POST", "/broker/topics//produce-ndjson", "topic"),
        ("POST", "/streams//pause", "name"),
        ("POST", "/schemas//check", "name"),
    ],
)
async def test_the_next_segment_does_not_replace_an_empty_name(method: str, path: str, parameter: str) -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "schema", "partitions": 1})
        for key in ("users/7", "app/users", "app/name", "app/users/name"):
            await client.call("PUT", f"/kv/{key}", b"kept", ok=200)
        before = client.node.broker.applied_index
        refused = (await client.call(method, path, b"new", ok=400)).json()
        assert (refused["parameter"], refused["outcome"]) == (parameter, "not_applied")
        assert client.node.broker.applied_index == before


@pytest.mark.parametrize("method", ["PUT", "POST", "DELETE"])
@pytest.mark.parametrize("path", ["/kv/app/a/", "/kv/app/%61/", "/kv/app/b/c/", "/kv/app/a/?cas=1"])
async def test_a_write_whose_key_ends_in_a_bare_slash_is_refused(method: str, path: str) -> None:
    """This holds even if the connection has written the key without the slash before."""
    async with running() as client:
        for key in ("a", "b/c", "a%2F"):
            await client.call("PUT", f"/kv/app/{key}", key.encode(), ok=200)
        before = client.node.broker.applied_index
        assert (await client.call(method, path, ok=400)).json()["parameter"] == "key"
        assert client.node.broker.applied_index == before
        assert (await client.call("GET", "/kv/app/a/", headers=RAW, ok=200)).body == b"a"


async def test_extra_slashes_are_ignored_where_no_name_is_expected() -> None:
    """This happens when a base URL that ends in a slash is joined to a path that begins with one."""
    async with running() as client:
        await client.post("//broker/topics", {"name": "t", "partitions": 1})
        for path in ("//broker/topics/t/produce", "/broker//topics/t/produce", "/broker/topics/t//produce/"):
            await client.post(path, b"v")
        assert (await client.get("/broker/topics/t/0/records"))["count"] == 3
        await client.call("PUT", "//kv/app/users%2F", b"v", ok=200)
        assert (await client.get("/kv/app/"))["items"][0]["key"] == "users/"
        await client.call("DELETE", "/broker/topics/t/", ok=200)


async def test_reads_still_ignore_empty_segments() -> None:
    async with running() as client:
        await client.call("PUT", "/kv/app/a/b", b"v", ok=200)
        assert (await client.call("GET", "/kv/app/a//b/", headers=RAW, ok=200)).body == b"v"


# -- query parameters ---------------------------------------------------------------------------------------------
async def test_a_parameter_that_would_narrow_a_deletion_is_rejected() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        await client.call("PUT", "/schemas/s", {"type": "avro", "schema": '"string"'}, ok=200)
        assert (await client.call("DELETE", "/broker/topics/t?partition=1", ok=400)).json()["parameter"] == "partition"
        assert (await client.call("DELETE", "/schemas/s?version=1", ok=400)).json()["parameter"] == "version"
        await client.get("/broker/topics/t")
        await client.get("/schemas/s")


@pytest.mark.parametrize("query", ["dry_run", "dry_run="])
async def test_an_empty_dry_run_creates_no_query(query: str) -> None:
    async with running() as client:
        await client.produce("t", b'{"id":1}')
        refused = await client.call(
            "PUT", f"/streams/q?{query}", {"source": {"topic": "t", "partition": 0}, "into": {"topic": "out"}}, ok=400
        )
        assert refused.json()["parameter"] == "dry_run"
        assert (await client.get("/streams"))["streams"] == []


async def test_an_empty_ttl_does_not_mean_no_expiry() -> None:
    """Otherwise a lock meant to expire after an unset ``$TTL`` would be held forever."""
    async with running() as client:
        refused = await client.call("PUT", "/kv/app/lock?cas=0&ttl_ms=", b"me", ok=400)
        assert refused.json()["parameter"] == "ttl_ms"
        await client.call("GET", "/kv/app/lock", ok=404)


async def test_empty_parameters_sent_by_legacy_clients_still_count_as_absent() -> None:
    """Without an idempotency key, equal records are both stored. Without a partition, the node chooses one and reports it."""
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        for number in range(2):
            target = "/broker/topics/t/produce?partition=&key=&idempotency_key=&timeout_ms=&epoch="
            receipt = await client.call("POST", target, b"same", headers={b"idempotency-key": b""}, ok=200)
            assert (receipt.json()["offset"], receipt.json()["duplicate"]) == (number, False)
        page = await client.get("/broker/consume/t/g/0?offset=&limit=&encoding=")
        assert (page["count"], page["messages"][0]["key"]) == (2, "")


@pytest.mark.sampled
@pytest.mark.parametrize("key", [b'""', b"undefined", b"null", b"None"])
async def test_a_placeholder_idempotency_key_is_rejected(key: bytes) -> None:
    """Clients send such keys when a variable is unset. Accepting one would drop the second of two equal records."""
    async with running() as client:
        for call in ("/broker/topics/t/produce", "/broker/topics/t/produce-ndjson", "/kv/app/k"):
            refused = await client.call("POST", call, b"v", headers={b"idempotency-key": key}, ok=400)
            assert refused.json()["parameter"] == "Idempotency-Key"
            await client.call("POST", f"{call}?idempotency_key={quote(key)}", b"v", ok=400)
