"""Queries in the one-line syntax, and results that a limit cut short."""

from __future__ import annotations

import pytest

from ayder.client import AsyncClient, Client, Incomplete, Invalid
from ayder.client.queries import time_limit_s
from ayder.client.requests.retry_policy import json_of
from ayder.client.testing import Node
from ayder.streams.spec import MAX_PAGE_MS, MAX_SCAN_MS

GROUPS = {"source": {"topic": "sales"}, "aggregate": {"group_by": ["n"]}}


@pytest.mark.slow
async def test_queries(ayder: Client, ayder_node: Node, caplog: pytest.LogCaptureFixture) -> None:
    ayder.api("POST", "/broker/topics/sales/produce-ndjson", "".join(f'{{"n":{n}}}\n' for n in range(300)))
    assert ayder.query("select sum(n) as total from sales")["aggregates"][0]["total"] == sum(range(300))
    async with AsyncClient(ayder_node.url, token="dev") as client:
        assert (await client.query("sales where n > 298"))["rows"] == [{"n": 299}]
    with pytest.raises(Invalid, match="ayder sql"):
        ayder.query("select sum(n*2) from sales")
    with pytest.raises(Incomplete, match="max_bytes") as raised:
        ayder.query({"query": "sales group by n", "max_bytes": 1000})
    assert raised.value.details["aggregates"]
    assert ayder.query({**GROUPS, "max_bytes": 1000})["truncated"], "a program that sets a limit can still page"
    assert "the result is incomplete" in caplog.text


def test_the_client_waits_as_long_as_the_node_allows() -> None:
    assert time_limit_s(GROUPS) == time_limit_s({"query": "sales"}) == MAX_SCAN_MS / 1000
    assert time_limit_s({**GROUPS, "source": {"topic": "sales", "offset": 0, "partition": 0}}) == MAX_PAGE_MS / 1000


def test_missing_input_is_never_plain_success(
    ayder: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    ayder.api("POST", "/broker/topics/visits/produce-ndjson", '{"n":1}\n{"n":1}\ntext\n')
    join = {"left": {"topic": "visits"}, "right": {"topic": "visits"}, "on": {"left_key": "n", "right_key": "n"}}
    assert ayder.join({**join, "emit": {"max_rows": 1}})["truncated"]
    assert "continue from next_offsets" in caplog.text and "could not read 1 record" in caplog.text
    lost = {"deleted": 5, "incomplete": "the result is incomplete: retention deleted 5 records before they were read"}
    monkeypatch.setattr("ayder.client.queries._exact_json", lambda _query, reply: {**json_of(reply), **lost})
    for ask in (lambda: ayder.query("visits select count"), lambda: ayder.join(join)):
        with pytest.raises(Incomplete, match="retention deleted"):
            ask()
