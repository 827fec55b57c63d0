"""An erasure finds the rows whose keys a continuous query has shortened, and the rows from a deleted topic."""

import json

import pytest

from ayder.kv.commands import namespace_prefix
from ayder.streams.continuous.steps import table_key_of_fields
from tests.streams.stream_requests import put, until_read
from tests.support.lives import living
from tests.support.waiting import until

LONG = "https://shop.example/" + "b" * 1000


def emails(client):
    rows = client.node.broker.state.kv.page(namespace_prefix("users"), b"", 10, 1 << 20).entries
    return [json.loads(row.value)["email"] for row in rows]


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["", LONG[:400]], ids=["short", "long"])
@pytest.mark.parametrize(
    ("key_fields", "selected", "rules"),
    [(["id"], ["email"], 5), (["page", "id"], ["email"], 6), (["page", "id"], None, 5), (["id", "page"], ["id", "email"], 5)],
)
async def test_only_the_row_of_the_erased_key_is_deleted(prefix, key_fields, selected, rules, tmp_path):
    async with living(tmp_path) as client:
        for name in ("ann", "bob"):
            line = {"key": prefix + name, "json": {"id": prefix + name, "page": LONG, "email": f"{name}@"}}
            await client.post("/broker/topics/t/produce-ndjson?format=records", line)
        into = {"kv": "users", "partition_by": key_fields}
        await put(client, "q", {"source": {"topic": "t"}, "into": into, "transform": {"left_fields": selected}, "rules": rules})
        await until_read(client, "q")
        assert len(emails(client)) == 2

        await client.call("DELETE", "/broker/topics/t", ok=200)
        await client.post("/broker/erase", {"keys": [prefix + "ann"], "topics": ["t", "never"]}, ok=404)
        await client.post("/broker/erase", {"keys": [prefix + "ann"], "topics": ["t"]})
        await until(lambda: len(emails(client)) < 2)
        assert emails(client) == ["bob@"]


@pytest.mark.parametrize("field", ["|" * 15, "é" * 15, LONG], ids=["escaped", "multibyte", "long"])
def test_a_key_of_16_fields_fits(field):
    assert len(table_key_of_fields([field] * 16)) <= 380
