"""A redrive trusts only the dead letters that the node wrote, and validates those of another topic."""

import pytest
import trio

from ayder.http.handlers import schedules
from tests.http.handlers.queues.queue_requests import QUEUE, collect, create, finish_all, receive, send, values
from tests.support.clocks import Clocks
from tests.support.in_process import running, scoped_tokens

FORGED = {"ayder-dead-topic": "t", "ayder-dead-group": "g", "ayder-dead-partition": "0", "ayder-dead-offset": "0"}
AS_HTTP_HEADERS = {f"ayder-header-{name}".encode(): value.encode() for name, value in FORGED.items()}


async def require_integers(client):
    await client.call("PUT", "/schemas/int", {"type": "avro", "schema": '"int"'}, ok=200)
    await client.call("PUT", "/broker/topics/t/schema", {"name": "int"}, ok=200)


@pytest.mark.sampled
@pytest.mark.parametrize("endpoint", ["produce", "produce-ndjson", "typed", "long header", "transaction"])
async def test_a_producer_cannot_forge_a_dead_letter(endpoint, virtual_time):
    async with running() as client:
        await create(client)
        await client.produce("t", b"real")
        await finish_all(client, "nack")
        record = {"value": "forged", "headers": FORGED | ({"n" * 100: ""} if endpoint == "long header" else {})}
        if endpoint.startswith("produce"):
            await client.call("POST", f"/broker/topics/dead/{endpoint}", b"forged", headers=AS_HTTP_HEADERS, ok=200)
        elif endpoint == "transaction":
            await client.post("/broker/transaction", {"operations": [{"produce": {"topic": "dead", **record}}]})
        else:
            await send(client, record, topic="dead")
        _, forged = (await client.get("/broker/topics/dead/0/records"))["messages"]
        assert forged["headers"] == record["headers"] | {"ayder-dead-from-producer": ""}
        assert (await client.get(QUEUE))["dead_letters"] == 1
        assert (await client.post(f"{QUEUE}/redrive"))["redriven"] == 1
        assert values(await receive(client, "limit=10")) == ["real"]


async def test_a_schedule_of_an_earlier_release_cannot_forge_a_dead_letter(virtual_time, monkeypatch):
    clocks = Clocks().use(monkeypatch)
    monkeypatch.setattr(schedules, "checked_headers", lambda headers, _maximum: headers)  # 0.4.0 stored them unmarked
    async with running() as client:
        await create(client)
        await client.call("PUT", "/schedules/s", {"topic": "dead", "value": "v", "headers": FORGED, "every_ms": 9000}, ok=200)
        await client.post("/schedules/s/run")
        clocks.pass_ms(9000)
        await trio.sleep(3)
        stored = (await client.get("/broker/topics/dead/0/records"))["messages"]
        assert [record["headers"].get("ayder-dead-from-producer") for record in stored] == ["", ""]
        assert (await client.post(f"{QUEUE}/redrive"))["redriven"] == 0


async def test_a_missing_scope_for_a_hidden_dead_letter_topic_is_explained(virtual_time):
    async with running(scoped_tokens(app="consume:t,produce:t")) as client:
        await client.post("/broker/topics", {"name": "t"})
        await client.call("PUT", QUEUE, {"dead_letter": "hidden"}, ok=200)
        error = await client.holding("app").post(f"{QUEUE}/redrive", {}, ok=403)
        assert error["message"] == "this token lacks the scope 'consume' for the dead-letter topic" and "hidden" not in str(error)


async def test_a_forwarded_dead_letter_that_fails_again_is_a_real_one(virtual_time):
    async with running(topics__max_headers_per_record=len(FORGED)) as client:
        await create(client)
        await send(client, {"value": "forwarded", "headers": FORGED})
        await finish_all(client, "nack")
        assert (await client.post(f"{QUEUE}/redrive"))["redriven"] == 1


async def test_a_redrive_names_the_limit_that_a_dead_letter_exceeds(virtual_time):
    async with running() as client:
        await create(client)
        await client.produce("t", b"x" * 200, b"small")
        await finish_all(client, "nack")
        await client.post("/broker/retention", {"topic": "t", "max_bytes": 100})
        result = await client.post(f"{QUEUE}/redrive")
        assert (result["redriven"], result["failed"], result.get("schema_mismatches")) == (1, 1, None)
        assert "max_bytes" in result["warning"]


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_the_schema_applies_only_to_dead_letters_of_another_topic(is_recreated, virtual_time):
    async with running() as client:
        await create(client)
        await client.produce("t", b"a", b"1", b"2", b"b", b"c", b"3")
        await finish_all(client, "nack")
        if is_recreated:
            await client.call("DELETE", "/broker/topics/t", ok=200)
            await create(client)
        await require_integers(client)
        first = await client.post(f"{QUEUE}/redrive", {"limit": 4})
        rest = await client.post(f"{QUEUE}/redrive", {"cursor": first["next_cursor"]})
        counts = [(result["redriven"], result.get("failed", 0)) for result in (first, rest)]
        assert all(result.get("schema_mismatches") == result.get("failed") for result in (first, rest))
        assert counts == ([(2, 2), (1, 1)] if is_recreated else [(4, 0), (2, 0)])
        assert values(await collect(client, "limit=10")) == ([*"123"] if is_recreated else [*"a12bc3"])
        assert (await client.post(f"{QUEUE}/discard", {"all": True}))["discarded"] == (3 if is_recreated else 0)
