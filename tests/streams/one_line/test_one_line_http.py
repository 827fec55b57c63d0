"""The node runs one-line queries, and uses a topic's records to decide what unquoted words mean."""

from __future__ import annotations

from typing import Any

import pytest

from tests.streams.stream_requests import produce
from tests.support.in_process import Client, running, scoped_tokens

BILLS = (
    {
        "id": 1,
        "billed": 5,
        "paid": 5,
        "level": "info",
        "from": "Oslo",
        "to": "Oslo",
        "km/h": 3,
        "user-agent": "a+b",
        "error": "x",
    },
    {"id": 2, "billed": 9, "paid": 2, "level": "error", "from": "Rome", "to": "Oslo", "km/h": 4, "user-agent": "text/html"},
    {"id": 3, "billed": 7, "level": "info"},
)


async def ask(client: Client, text: str, *, ok: int = 200, query: str = "") -> Any:
    return await client.post(f"/broker/query{query}", {"query": text}, ok=ok)


async def test_unquoted_words() -> None:
    async with running() as client:
        await produce(client, "t", *BILLS)
        for condition, ids, warning in (
            ("billed != paid", [2], None),
            ("billed > `paid`", [2], None),
            ("billed != 'paid'", [1, 2, 3], None),
            ("billed != pad", [1, 2, 3], "pad was read as text"),
            ("from = to", [1], "to was read as a field"),
            ("level = info", [1, 3], None),
            ("level = error", [2], "error was read as text"),
            ("level = fatal", [], None),
            ("km/h > 3", [2], None),
            ("user-agent in (a+b, text/html, us-east-1)", [1, 2], None),
            ("billed > 0.8e+1", [2], None),
        ):
            found = await ask(client, f"t select id where {condition}")
            assert [row["id"] for row in found["rows"]] == ids, condition
            assert [warning and warning in one for one in found.get("warnings", [])] == ([True] if warning else []), condition


async def test_a_translation_names_the_words_that_no_record_decides() -> None:
    async with running() as client:
        await produce(client, "t", *BILLS)
        await client.post("/broker/topics", {"name": "empty"})
        for text, expected in (
            ("empty where billed != paid or level = info", ["paid", "info"]),
            ("empty where billed != `paid` and level = 'info' and day > 2026-03-01 and level in (info)", None),
            ("t where billed != paid and level = info", None),
            ("t where level = fatal", None),
            ("t where billed = pad or level != fatal or sender = receiver", ["pad", "fatal", "receiver"]),
        ):
            assert (await ask(client, text, query="?dry_run=1")).get("undecided_words") == expected, text


@pytest.mark.sampled
@pytest.mark.parametrize(
    "texts",
    [
        ["select sum(billed*paid)", "select sum(billed-paid)", "select max(billed/2)", "select billed+payd", "select sum(-paid)"],
        ["where billed-paid > 0", "where billed > paid+1", "where billed > 2*3", "where billed = 10-5", "where id in (1+1)"],
        ["where billed > paid + 1", "where id%2 = 0", "group by id/10", "group by 1", "where 5 < billed", "select from||to"],
        [
            "join u on id = id select t.billed*2",
            "join u on id = id select t.id where t.id > 1",
            "join u on t.id+1 = id select t.id",
        ],
    ],
)
async def test_arithmetic_is_rejected(texts: list[str]) -> None:
    async with running() as client:
        await produce(client, "t", *BILLS)
        for text in texts:
            refused = await ask(client, f"t {text}", ok=400)
            assert refused["mistakes"][0]["path"] == "query" and "ayder sql" in refused["message"], text


async def test_rows_come_from_the_whole_topic() -> None:
    async with running() as client:
        await produce(client, "t", *({"n": n} for n in range(500)))
        for text, rows in (("where n > 497", [498, 499]), ("where n > 300 limit 1", [301]), ("limit 0", [])):
            found = await ask(client, f"t {text}")
            assert ([row["n"] for row in found["rows"]], found["truncated"]) == (rows, False)
        assert "max_bytes" in (await client.post("/broker/query", {"query": "t", "max_bytes": 100}))["incomplete"]
        assert (await ask(client, "t select n, nn"))["warnings"][0].endswith("no record has a value in nn; did you mean n?")
        assert "more than one `where`" in (await ask(client, "t where n > 1 where n < 5", ok=400))["message"]


async def test_a_doubled_quote_is_one_quote() -> None:
    async with running() as client:
        await produce(client, "t", {"n": 1, "s": "O'Fallon"}, {"n": 2, "s": 'a"b'}, {"n": 3, "s": ""}, {"n": 4, "s": "''"})
        for text, n in (("'O''Fallon'", 1), ("'O\\'Fallon'", 1), ('"a""b"', 2), ("''", 3), ("\"''\"", 4), ("'" * 6, 4)):
            assert (await ask(client, f"t where s = {text} select n"))["rows"] == [{"n": n}], text


async def test_joins_and_dry_runs() -> None:
    async with running() as client:
        await produce(client, "t", *BILLS)
        await produce(client, "u", {"id": 2, "name": "Ann"}, {"id": 3, "name": "Bob"})
        cut = await client.post("/broker/query", {"query": "t join u on id = id select t.billed", "max_bytes": 10})
        assert "the join reached the response size limit" in cut["incomplete"]
        joined = await ask(client, "t join u on id = id select t.billed, u.name limit 1")
        assert [(row["left"], row["right"]) for row in joined["rows"]] == [({"billed": 9}, {"name": "Ann"})]
        assert not joined["truncated"]
        request = (await ask(client, "t where billed > paid select count", query="?dry_run=1"))["request"]
        assert request["filter"] == [{"field": "billed", "op": "gt", "value_field": "paid"}]
        assert (await client.post("/broker/query", request))["aggregates"][0]["count"] == 1


async def test_a_token_needs_access_to_every_topic() -> None:
    async with running(scoped_tokens(reader="consume:u")) as client:
        for topic in "tu":
            await produce(client, topic, {"id": 1})
        reader = client.holding("reader")
        await ask(reader, "u")
        await ask(reader, "u join t on id = id select t.id", ok=403)
        await ask(reader, "t where id = paid", query="?dry_run=1", ok=403)
