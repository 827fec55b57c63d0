"""A node's log never names a KV key, because keys are often personal data and no erasure reaches the log."""

import logging
import re

import pytest

from ayder.http.routes import table
from ayder.kv.api import KvApi
from ayder.storage.interface import KvDamaged
from ayder.storage.kv_items import verify_item
from tests.support.in_process import running
from tests.support.three_nodes import three_nodes

KEY = "ann@example.com"
PATH = f"/kv/profiles/{KEY}"


def transaction(kind, **fields):
    return {"operations": [{kind: {"namespace": "profiles", "key": KEY, **fields}}]}


def lines_with_key(caplog):
    texts = [f"{record.getMessage()} {vars(record)}" for record in caplog.records]
    return [text for text in texts if "example.com" in text]


async def use_key(client):
    """Send every request that names a key, in ways that succeed and ways that fail."""
    for route in table():
        if route.template.startswith("/kv/{ns}/"):
            for query in ("", "?cas=999", "?ttl_ms=0", f"?key={KEY}"):
                await client.call("PUT", PATH, b"v", ok=200)
                await client.call(route.method, PATH + query)
    lock = await client.post(f"/kv/locks/{KEY}?cas=0&ttl_ms=60000", b"v")
    await client.call("DELETE", f"/kv/locks/{KEY}?cas={lock['cas']}", ok=200)
    await client.get(f"/kv/profiles?prefix={KEY}&after={KEY}")
    await client.post("/broker/transaction", transaction("put", value="v"))
    await client.post("/broker/transaction", transaction("delete", cas=999), ok=409)
    await client.post("/broker/transaction", transaction("delete"))


@pytest.fixture(autouse=True)
def log_everything(caplog):
    caplog.set_level(logging.DEBUG, "ayder")


async def test_no_request_logs_its_key(tmp_path, caplog):
    async with running(storage__log="aof", storage__data_dir=tmp_path) as client:
        await use_key(client)
        await client.post("/broker/erase", {"stored": [{"namespace": "profiles", "key": KEY}]})
    assert {"Delete a key", "Release a lock", "Delete keys in a transaction"} <= set(caplog.messages)
    assert lines_with_key(caplog) == []


@pytest.mark.slow
async def test_no_forwarded_request_logs_its_key(caplog):
    async with three_nodes(cluster__forward=True) as cluster:
        await use_key(cluster.followers[0])
    assert "Delete a key" in caplog.messages
    assert lines_with_key(caplog) == []


async def test_an_unexpected_error_logs_only_the_namespace(caplog, monkeypatch):
    async with running() as client:
        monkeypatch.setattr(KvApi, "delete", lambda *_, **__: 1 / 0)
        await client.call("DELETE", PATH, ok=500)
    assert {record.path for record in caplog.records if hasattr(record, "path")} == {"/kv/profiles/..."}
    assert lines_with_key(caplog) == []


async def test_a_transaction_logs_every_namespace_that_it_deletes_from(caplog):
    operations = [{"delete": {"namespace": f"n{number // 20}", "key": f"{number}{KEY}"}} for number in range(60)]
    async with running() as client:
        await client.post("/broker/transaction", {"operations": operations})
    (entry,) = [record for record in caplog.records if record.name == "ayder.audit"]
    assert re.findall(r"n\d", entry.details) == ["n0", "n1", "n2"]


def test_damage_is_reported_without_the_key():
    with pytest.raises(KvDamaged) as raised:
        verify_item(KEY.encode(), bytes(100))
    assert KEY not in str(raised.value)
