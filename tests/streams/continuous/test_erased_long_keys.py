"""An erasure finds the rows whose keys a continuous query has shortened, and the rows from a deleted topic."""

import json
from contextlib import contextmanager
from itertools import product
from unittest.mock import patch
from urllib.parse import quote

import pytest
import trio
import trio.testing

from ayder.broker.writing import proposer
from ayder.kv.commands import namespace_prefix
from ayder.streams.continuous import copying_query
from ayder.streams.continuous.erasing import fence
from ayder.streams.continuous.steps import key_of, table_key_of_fields, truncate_key
from tests.streams.erased_keys import frequent_polling  # noqa: F401  (a fixture)
from tests.streams.erasing.chains import declare
from tests.streams.stream_requests import put, put_stored, suspended, until_read
from tests.support.lives import node_on_disk
from tests.support.soak import in_soak
from tests.support.waiting import until

LONG = "https://shop.example/" + "b" * 1000


def write_keys_by_rules(monkeypatch, rules):
    """Make queries cut off long keys of several fields, if a release with these rules did."""
    if rules < 6:
        monkeypatch.setattr(copying_query, "table_key_of_fields", lambda fields: truncate_key(key_of(fields).encode()))


@contextmanager
def without_owners():
    """Let queries write their rows as they do below feature level 10."""
    with patch.object(proposer, "LEVEL_10", 99), patch.object(fence, "LEVEL_10", 99):
        yield


def emails(client, table="users"):
    rows = client.node.broker.state.kv.page(namespace_prefix(table), b"", 100, 1 << 20).entries
    return [json.loads(row.value)["email"] for row in rows]


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["", LONG[:400]], ids=["short", "long"])
@pytest.mark.parametrize(
    ("key_fields", "selected", "rules"),
    [(["id"], ["email"], 5), (["page", "id"], ["email"], 6), (["page", "id"], None, 5), (["id", "page"], ["id", "email"], 5)],
)
async def test_only_the_row_of_the_erased_key_is_deleted(prefix, key_fields, selected, rules, tmp_path, monkeypatch):
    write_keys_by_rules(monkeypatch, rules)
    async with node_on_disk(tmp_path) as client:
        for name in ("ann", "bob"):
            line = {"key": prefix + name, "json": {"id": prefix + name, "page": LONG, "email": f"{name}@"}}
            await client.post("/broker/topics/t/produce-ndjson?format=records", line)
        into = {"kv": "users", "partition_by": key_fields}
        with without_owners():
            await put_stored(
                client, "q", {"source": {"topic": "t"}, "into": into, "transform": {"left_fields": selected}, "rules": rules}
            )
            await until_read(client, "q")
        await declare(client, ["id"], table="users")
        assert len(emails(client)) == 2

        await client.call("DELETE", "/broker/topics/t", ok=200)
        await client.post("/broker/erase", {"keys": [prefix + "ann"], "topics": ["t", "never"]}, ok=404)
        await client.post("/broker/erase", {"keys": [prefix + "ann"], "topics": ["t"], "partial": True})
        await until(lambda: len(emails(client)) < 2)
        assert emails(client) == ["bob@"]


@pytest.mark.parametrize("field", ["|" * 15, "é" * 15, LONG], ids=["escaped", "multibyte", "long"])
def test_a_key_of_16_fields_fits(field):
    assert len(table_key_of_fields([field] * 16)) <= 380


KEY_LENGTHS = (3, 346, 347, 348, 378, 380, 381, 1000)
"""A key is cut after 347 bytes if it has more than 380."""
LAYOUTS = [["id"]] + [
    [*[other] * position, "id", *[other] * (count - position - 1)]
    for count, other in product((2, 3, 16), ("short", "page"))
    for position in sorted({0, count // 2, count - 1})
]
SELECTIONS = {"record": None, "every field": ["id", "short", "page", "email"], "id": ["id", "email"], "no key field": ["email"]}
"""What the query stores in its rows."""
CELLS = list(product(range(1, 7), SELECTIONS))
SAMPLE = [(1, "record"), (3, "id"), (5, "no key field"), (6, "no key field")]


async def erase_and_wait(client, keys):
    """Return the response to an erasure, and its status once every member has finished."""
    begun = await client.post("/broker/erase", {"keys": keys, "topics": ["t"], "partial": True})
    with trio.fail_after(20):
        while not all((status := await client.get(f"/broker/erase/{begun['id']}"))["members"].values()):
            await trio.sleep(0.02)
    return begun, status


async def produce_users(client, lengths):
    """Produce a record for Ann and one for Bob with a key of each length, and return Ann's keys."""
    for name, length in product(("ann", "bob"), lengths):
        key = name.rjust(length, "k")
        value = {"id": key, "short": "a|b\\", "page": LONG, "email": f"{name}@"}
        await client.post("/broker/topics/t/produce-ndjson?format=records", {"key": key, "json": value})
    return ["ann".rjust(length, "k") for length in lengths]


@pytest.mark.slow
@pytest.mark.parametrize(("rules", "selection"), [cell if cell in SAMPLE else in_soak(*cell) for cell in CELLS])
async def test_an_erasure_is_done_only_if_no_row_of_the_key_remains(rules, selection, tmp_path, monkeypatch):
    write_keys_by_rules(monkeypatch, rules)
    selected = SELECTIONS[selection]
    async with node_on_disk(tmp_path) as client:
        keys = await produce_users(client, KEY_LENGTHS)
        tables = {f"q{number}": layout for number, layout in enumerate(LAYOUTS)}
        with without_owners():
            for name, layout in tables.items():
                into = {"kv": name, "partition_by": layout}
                await put_stored(
                    client, name, {"source": {"topic": "t"}, "into": into, "transform": {"left_fields": selected}, "rules": rules}
                )
            for name in tables:
                await until_read(client, name)
        for name in tables:
            assert len(emails(client, name)) == 2 * len(keys)
            await declare(client, ["id"], table=name)

        _, status = await erase_and_wait(client, keys)

        may_be_unchecked = set()
        for name, layout in tables.items():
            rows_lack_fields = selected is not None and not set(layout) <= set(selected)
            if rules < 6 and len(layout) > 1 and rows_lack_fields:
                may_be_unchecked.add(name)
            is_reported = f"table {name!r}" in status.get("incomplete", "")
            assert emails(client, name).count("bob@") == len(keys), layout
            assert "ann@" not in emails(client, name) or is_reported, layout
            assert is_reported == (name in may_be_unchecked), layout
            if selected is None or "id" in selected:
                assert "ann@" not in emails(client, name), layout
        assert status["done"] == (not may_be_unchecked)


OLD_QUERY = {
    "source": {"topic": "t"},
    "into": {"kv": "users", "partition_by": ["page", "id"]},
    "transform": {"left_fields": ["email"]},
    "rules": 5,
}


@pytest.mark.slow
async def test_an_incomplete_erasure_stays_so_and_succeeds_when_repeated_as_advised(tmp_path, monkeypatch):
    write_keys_by_rules(monkeypatch, 5)
    async with node_on_disk(tmp_path) as client:
        keys = await produce_users(client, [3])
        with without_owners():
            await put_stored(client, "q", OLD_QUERY)
            await until_read(client, "q")
        await declare(client, ["id"], table="users")
        begun, _ = await erase_and_wait(client, keys)
        await client.call("DELETE", "/streams/q", ok=200)

    async with node_on_disk(tmp_path) as client:
        status = await client.get(f"/broker/erase/{begun['id']}")
        assert not status["done"]
        assert "2 in the table 'users'" in status["incomplete"]

        for key in (await client.get("/kv/users"))["items"]:
            await client.call("DELETE", f"/kv/users/{quote(key['key'], safe='')}", ok=200)
        monkeypatch.setattr(copying_query, "table_key_of_fields", table_key_of_fields)
        await put(client, "q", {**OLD_QUERY, "rules": 8})
        await until_read(client, "q")
        _, status = await erase_and_wait(client, keys)
        assert status["done"]
        assert emails(client) == ["bob@"]


@pytest.mark.slow
async def test_a_query_that_is_deleted_just_after_an_erasure_first_removes_the_row(tmp_path):
    async with node_on_disk(tmp_path) as client:
        keys = await produce_users(client, [3])
        await put(client, "q", {"source": {"topic": "t"}, "into": {"kv": "users", "partition_by": "id"}})
        await until_read(client, "q")

        async with trio.open_nursery() as nursery, suspended(client):
            await client.post("/broker/erase", {"keys": keys, "topics": ["t"]})
            nursery.start_soon(client.call, "DELETE", "/streams/q")
            await trio.testing.wait_all_tasks_blocked()

        await client.get("/streams/q", ok=404)
        assert emails(client) == ["bob@"]
