"""The keys of a continuous query's table, and the definition that it shows."""

from __future__ import annotations

from typing import Any

import pytest

from tests.streams.stream_requests import produce, put, records, table, until_read
from tests.support.in_process import running

LATEST: dict[str, Any] = {
    "source": {"topic": "t", "partition": 0},
    "into": {"topic": "out", "kv": "latest", "partition_by": "user"},
}
USERS = ({"user": "all", "n": 1}, {"n": 2}, {"user": "null", "n": 3}, {"user": None, "n": 4}, {"user": "", "n": 5}, {"n": 6})


@pytest.mark.slow
async def test_a_record_without_the_key_field_has_no_row_in_the_table() -> None:
    """It would overwrite the row whose key has the same text."""
    async with running() as client:
        await produce(client, "t", *USERS)
        await put(client, "s", LATEST)
        status = await until_read(client, "s")
        assert {key: row["n"] for key, row in (await table(client, "latest")).items()} == {"all": 1, "null": 3, '""': 5}
        assert (status["without_key"], status["rows_out"], status["rules"]) == (3, 6, 8)
        assert sorted(row["n"] for row in await records(client, "out")) == [1, 2, 3, 4, 5, 6]


async def test_the_null_group_does_not_overwrite_the_group_of_the_string_null() -> None:
    grouped = {"source": LATEST["source"], "aggregate": {"group_by": ["user"]}, "into": {"kv": "counts"}}
    async with running() as client:
        await produce(client, "t", *USERS)
        await put(client, "s", grouped)
        await until_read(client, "s")
        counts = {key: row["count"] for key, row in (await table(client, "counts")).items()}
        assert counts == {"user=all": 1, "user=null": 3, 'user="null"': 1, "user=": 1}


async def test_the_definition_is_shown_as_it_was_sent() -> None:
    async with running() as client:
        await produce(client, "t", {"user": "a"})
        assert (await put(client, "s", LATEST))["created"] is True
        shown = (await client.get("/streams/s"))["definition"]
        assert shown == LATEST
        assert (await put(client, "s", shown))["created"] is False


async def test_strings_in_number_syntax_are_ordered_as_numbers() -> None:
    body = {**LATEST, "filter": {"field": "amount", "op": "gt", "value": "100"}}
    async with running() as client:
        await produce(client, "t", {"amount": "9.50"}, {"amount": "250.00"})
        assert [row["value"]["amount"] for row in (await put(client, "s", body, query="?dry_run=1"))["rows"]] == ["250.00"]
