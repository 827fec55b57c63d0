"""Which requests a full KV store accepts, and what it says about its space."""

import random
from collections import Counter

import pytest

from ayder.http.handlers.kv import usage
from ayder.kv import api as kv_api
from ayder.storage.kv_items import ITEM_HEADER_BYTES
from tests.support.in_process import running

SCHEDULE = {"topic": "t", "value": "x", "every_ms": 3_600_000}
SCHEMA = {"type": "avro", "schema": '"long"'}
PRODUCE = {"operations": [{"produce": {"topic": "t", "value": "x"}}]}
DELETE = {"operations": [{"delete": {"namespace": "app", "key": "k"}}]}
PUT = {"operations": [{"put": {"namespace": "app", "key": "k", "value": "v"}}]}
ALWAYS = 2
# A request, and the fill ratio from which it is refused without and with an idempotency key.
TABLE = {
    "put": ("PUT", "/kv/app/new", b"v", 0.9, 0.9),
    "overwrite": ("PUT", "/kv/app/lock?cas=1", b"v", 0.9, 0.9),
    "acquire": ("PUT", "/kv/app/new?cas=0&ttl_ms=99000", b"", 0.9, 0.9),
    "renew": ("PUT", "/kv/app/lock?cas=1&ttl_ms=99000", b"w", 0.98, 0.98),
    "renew and grow": ("PUT", "/kv/app/lock?cas=1&ttl_ms=99000", b"vv", 0.9, 0.9),
    "delete": ("DELETE", "/kv/app/lock", b"", ALWAYS, 0.98),
    "transaction of records": ("POST", "/broker/transaction", PRODUCE, ALWAYS, 0.98),
    "transaction of deletions": ("POST", "/broker/transaction", DELETE, ALWAYS, 0.98),
    "transaction of puts": ("POST", "/broker/transaction", PUT, 0.9, 0.9),
    "new schedule": ("PUT", "/schedules/new", SCHEDULE, 0.9, 0.9),
    "run a schedule": ("POST", "/schedules/s/run", b"", 0.98, 0.98),
    "pause a schedule": ("POST", "/schedules/s/pause", b"", 0.98, 0.98),
    "delete a schedule": ("DELETE", "/schedules/s", b"", ALWAYS, ALWAYS),
    "new schema": ("PUT", "/schemas/new", SCHEMA, 0.9, 0.9),
    "delete a schema": ("DELETE", "/schemas/s", b"", ALWAYS, ALWAYS),
}


def fill(client, monkeypatch, ratio):
    monkeypatch.setattr(type(client.node.kv.store.backend), "fill_ratio", lambda _: ratio)


@pytest.mark.sampled
@pytest.mark.parametrize("has_key", [False, True])
@pytest.mark.parametrize("name", TABLE)
async def test_a_request_is_refused_only_from_its_threshold(name, has_key, monkeypatch):
    method, target, body, *thresholds = TABLE[name]
    headers = {b"idempotency-key": b"k"} if has_key else {}
    async with running() as client:
        await client.call("PUT", "/kv/app/lock?ttl_ms=99000", b"v", ok=200)
        await client.call("PUT", "/schedules/s", SCHEDULE, ok=200)
        await client.call("PUT", "/schemas/s", SCHEMA, ok=200)
        if thresholds[has_key] != ALWAYS:
            fill(client, monkeypatch, thresholds[has_key])
            assert (await client.call(method, target, body, headers=headers, ok=507)).json()["error"] == "kv_full"
        fill(client, monkeypatch, thresholds[has_key] - 0.01)
        await client.call(method, target, body, headers=headers, ok=200)


async def test_a_deletion_that_passes_lets_no_put_follow_it(monkeypatch):
    async with running() as client:
        fill(client, monkeypatch, 0.95)
        client.node.kv.check_capacity(adds_data=False)
        await client.call("PUT", "/kv/app/k", b"v", ok=507)


async def test_unflushed_deletions_do_not_stop_renewals(monkeypatch):
    keys = [{"namespace": "app", "key": f"{number:0400}"} for number in range(200)]
    async with running(kv__map_bytes=16 << 20, kv__flush_interval_ms=60_000) as client:
        await client.call("PUT", "/kv/app/lock?ttl_ms=99000", b"", ok=200)
        await client.post("/broker/transaction", {"operations": [{"put": {**key, "value": ""}} for key in keys]})
        await client.node.kv_flusher.flush()
        fill(client, monkeypatch, 0.975)
        await client.post("/broker/transaction", {"operations": [{"delete": key} for key in keys]})
        assert client.node.kv.fill_ratio() > 0.98
        await client.call("PUT", "/kv/app/lock?cas=1&ttl_ms=99000", b"", ok=200)


REMEDIES = {
    "ayder kv rm": ("/kv/secret/k", b"v" * 9000),
    "kv.idempotency_budget_bytes = ": ("/kv/secret/k?idempotency_key=k", b""),
    "ayder schedule rm": ("/schedules/secret", {**SCHEDULE, "value": "x" * 9000}),
    "ayder schema rm": ("/schemas/secret", SCHEMA),
}


@pytest.mark.parametrize("remedy", REMEDIES)
async def test_the_error_and_the_warning_give_only_the_remedy_for_what_takes_the_space(remedy, monkeypatch):
    async with running() as client:
        await client.call("PUT", *REMEDIES[remedy], ok=200)
        fill(client, monkeypatch, 0.95)
        message = (await client.call("PUT", "/kv/app/k", b"v", ok=507)).json()["message"]
        for text in (message, " ".join((await client.get("/ready"))["warnings"])):
            assert [found for found in REMEDIES if found in text] == [remedy]
            assert "secret" not in text


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(6))
async def test_the_pages_of_usage_add_up_to_the_keys_that_a_token_may_read(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(usage, "_KEYS_AT_ONCE", rng.randint(1, 4))
    monkeypatch.setattr(usage, "_MAX_READS", rng.randint(1, 4))
    monkeypatch.setattr(kv_api, "_ITEMS_COUNTED_AT_ONCE", 2)
    model = {}
    async with running() as client:
        for step in range(60):
            name = (rng.choice(["A", "a", "ab", "a.b", "hidden", "z"]), rng.choice(["%00", "%FF", "k", "l", "m"]))
            method = rng.choice(["PUT", "PUT", "DELETE"])
            value = bytes(step if method == "PUT" else 0)
            await client.call(method, f"/kv/{'/'.join(name)}?idempotency_key={step}", value, ok=200)
            model[name] = len(name[0]) + 1 + ITEM_HEADER_BYTES + step if method == "PUT" else 0
            if step == 30:
                await client.node.kv_flusher.flush()
        await client.get("/kv?usage=1&after=app", ok=400)

        monkeypatch.setattr("ayder.http.authentication.auth.Principal.allows", lambda _self, _action, name=None: name != "hidden")
        found = Counter()
        page = {"next_after": ""}
        while page["next_after"] is not None:
            assert b"hidde".hex() not in page["next_after"]
            page = await client.get(f"/kv?usage=1&limit=2&after={page['next_after']}")
            found.update({row["namespace"]: row["bytes"] for row in page["sizes"]})
        assert found == sum((Counter({name: size}) for (name, _), size in model.items() if name != "hidden"), Counter())
        while page["store"]["parts"] is None:
            page = await client.get("/kv?usage=1")
        assert page["store"]["parts"]["keys"] == sum(model.values())
