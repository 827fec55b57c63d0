"""One-line joins: the request body and the printed output."""

from __future__ import annotations

from typing import Any

import pytest

from ayder.client import Client
from ayder.streams.one_line.join import is_join, parse_join
from tests.cli.conftest import Cli


def facts(text: str) -> tuple[Any, ...]:
    body = parse_join(text).body
    on, emit = body["on"], body["emit"]
    topics = body["left"]["topic"], body["right"]["topic"]
    return (*topics, on["left_key"], on["right_key"], body["join"]["type"], emit["left_fields"], emit["right_fields"])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a join b on a.x = b.y select a.n, b.m.k", ("a", "b", "x", "y", "inner", ["n"], ["m.k"])),
        ("a join b on b.y = a.x select b.m", ("a", "b", "x", "y", "inner", [], ["m"])),
        ("a join b on y = a.x select b.m", ("a", "b", "x", "y", "inner", [], ["m"])),
        ("a LEFT JOIN b ON x=y SELECT a.n", ("a", "b", "x", "y", "left", ["n"], [])),
        ("SELECT a.n , b.m FROM a FULL OUTER JOIN b ON a.x = b.y LIMIT 5 ;", ("a", "b", "x", "y", "full", ["n"], ["m"])),
        ("a join a.eu on a.x = a.eu.y select a.eu.m, a.n", ("a", "a.eu", "x", "y", "inner", ["n"], ["m"])),
    ],
)
def test_join_syntax(text: str, expected: tuple[Any, ...]) -> None:
    assert is_join(text) and facts(text) == expected


def test_within_and_limit_clauses() -> None:
    free, bound = parse_join("a join b on x = y select a.n"), parse_join("a join b on x = y within 1h select a.n limit 7")
    assert (free.body["window"]["size_ms"], free.limit) == (10 * 366 * 86_400_000, None)
    assert (bound.body["window"]["size_ms"], bound.limit) == (3_600_000, 7)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("a join b", "invalid join; write it like"),
        ("a join b on x = y where n > 3 select a.n", "invalid join; write it like"),
        ("a join b on x = y", "a join must select fields"),
        ("a join b on x = y select n", "a join must select fields"),
        ("a join b on a.x = a.y select a.n", "both fields after `on` belong to a"),
        ("a join a on x = y select a.n", "joining a topic with itself"),
        ("a join b on x = y within soon select a.n", "not a duration"),
    ],
)
def test_invalid_joins_are_explained(text: str, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        parse_join(text)


@pytest.mark.parametrize("text", ["orders", "orders where join = 3", "select a from join", "join where n > 3", "joins join_ b"])
def test_other_queries_are_not_taken_for_joins(text: str) -> None:
    assert not is_join(text)


@pytest.mark.slow
@pytest.mark.usefixtures("node")
def test_rows_are_keyed_by_topic(cli: Cli) -> None:
    cli("produce", "bought", "-p", "0", '{"who":1,"total":2.50}', '{"who":2,"total":3}')
    cli("produce", "buyers", '{"id":1,"name":"Ann"}')
    join = "bought left join buyers on who = id select bought.total, buyers.name"
    assert sorted(cli("query", join).lines) == [
        '{"bought":{"total":2.50},"buyers":{"name":"Ann"}}',
        '{"bought":{"total":3},"buyers":null}',
    ]
    assert {row["key"] for row in cli("query", join, "-o", "json").documents} == {"1", "2"}
    assert len(cli("query", join, "-n", "1").lines) == 1
    assert cli("query", "bought join buyers").code == 2
    assert cli("stream", "try", "named", join).code == 2, "it would remember all records"
    named = cli("stream", "try", "named", join.replace(" select", " within 1h select").replace("left ", ""))
    assert [row["right"] for row in named.documents] == [{"name": "Ann"}]


@pytest.mark.usefixtures("node")
def test_all_pages_are_printed_and_skipped_records_are_reported(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ayder.cli.commands.data.query.MAX_ROWS", 2)
    cli("produce", "placed", *(f'{{"id":{n}}}' for n in range(5)))
    cli("produce", "shipped", "text", *(f'{{"id":{n}}}' for n in reversed(range(5))))
    printed = cli("query", "-q", "placed left join shipped on id = id select shipped.id")
    assert sorted(row["shipped"]["id"] for row in printed.documents) == [0, 1, 2, 3, 4]
    assert printed.code == 0 and "1 record skipped" in printed.err


def test_retention_between_two_pages_makes_the_result_incomplete(cli: Cli, node: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cli("produce", "trimmed", "-p", "0", *(f'{{"id":{n}}}' for n in range(3)))
    cli("produce", "untrimmed", "-p", "0", *(f'{{"id":{n}}}' for n in range(3)))

    def trim(*_page: object) -> None:
        with Client(node) as client:
            client.api("POST", "/broker/delete-before", {"topic": "trimmed", "partition": 0, "before_offset": 1})

    monkeypatch.setattr("ayder.cli.commands.data.query.MAX_ROWS", 1)
    monkeypatch.setattr("ayder.cli.commands.data.query._show_pairs", trim)
    printed = cli("query", "-q", "untrimmed join trimmed on id = id select trimmed.id")
    assert printed.code == 1 and "incomplete: retention deleted records of 'trimmed'" in printed.err
