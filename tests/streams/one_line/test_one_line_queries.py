"""One-line queries are parsed into a request body, or rejected with a message that says what was expected."""

from __future__ import annotations

from typing import Any

import pytest

from ayder.streams.one_line.query import parse_query

SOURCE = {"topic": "orders", "partitions": "all"}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("text", "rest"),
    [
        ("", {}),
        (" where n > 3", {"filter": [{"field": "n", "op": "gt", "value": 3}]}),
        (" WHERE user.name = 'a b' ", {"filter": [{"field": "user.name", "op": "eq", "value": "a b"}]}),
        (
            " where a = 1.5 and b != true or not (c exists and d in (x, 2, null))",
            {
                "filter": [
                    {
                        "any": [
                            {"all": [{"field": "a", "op": "eq", "value": 1.5}, {"field": "b", "op": "ne", "value": True}]},
                            {
                                "not": {
                                    "all": [
                                        {"field": "c", "op": "exists", "value": True},
                                        {"field": "d", "op": "in", "value": ["x", 2, None]},
                                    ]
                                }
                            },
                        ]
                    }
                ]
            },
        ),
        (" where zip = 01067", {"filter": [{"field": "zip", "op": "eq", "value": "01067"}]}),
        (" where n in (0, -12)", {"filter": [{"field": "n", "op": "in", "value": [0, -12]}]}),
        (" select a, b", {"transform": {"left_fields": ["a", "b"]}}),
        (" group by a", {"aggregate": {"group_by": ["a"], "measures": []}}),
        (
            " select count, sum(n), p95(ms) as slow group by a, 'group'",
            {
                "aggregate": {
                    "group_by": ["a", "group"],
                    "measures": [{"op": "sum", "field": "n", "as": "sum_n"}, {"op": "p95", "field": "ms", "as": "slow"}],
                }
            },
        ),
        (" select count", {"aggregate": {"group_by": [], "measures": [{"op": "count"}]}}),
        (" select count(*) group by a", {"aggregate": {"group_by": ["a"], "measures": []}}),
        (" select count as n", {"aggregate": {"group_by": [], "measures": [{"op": "count", "as": "n"}]}}),
        (" select *", {}),
        (
            " window 1m on at",
            {
                "window": {"type": "tumbling", "size_ms": 60_000, "time_field": "at"},
                "aggregate": {"group_by": [], "measures": []},
            },
        ),
    ],
)
def test_queries(text: str, rest: dict[str, Any]) -> None:
    assert parse_query(f"orders{text}") == ({"source": SOURCE, **rest}, [], None)


@pytest.mark.parametrize(
    ("text", "order"),
    [
        ("select sum(n) group by a order by sum(n) desc", [("sum_n", True)]),
        ("select sum(n) as total, count(*) as c group by a order by SUM(n), count(*) desc", [("total", False), ("c", True)]),
        ("group by a order by count(*)", [("count", False)]),
        ("group by a order by sum", [("sum", False)]),
    ],
)
def test_groups_can_be_ordered_by_a_measure_as_in_sql(text: str, order: list[tuple[str, bool]]) -> None:
    assert parse_query(f"orders {text}").order == order


def test_order_and_limit_are_applied_by_the_client() -> None:
    parsed = parse_query("orders group by a order by count desc, a limit 5")
    assert (parsed.order, parsed.limit) == ([("count", True), ("a", False)], 5)
    assert parsed.body == parse_query("orders group by a").body


@pytest.mark.parametrize(
    ("sql", "text"),
    [
        ("SELECT a, b FROM orders WHERE n > 3", "orders select a, b where n > 3"),
        ("select * from orders", "orders"),
        ("SELECT * FROM orders;", "orders"),
        ("select sum(n) as total from 'orders' group by a", "orders group by a select sum(n) as total"),
    ],
)
def test_sql_clause_order_is_accepted(sql: str, text: str) -> None:
    assert parse_query(sql) == parse_query(text)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "ends where a topic"),
        ("orders n > 3", "'n' where 'where' or 'group'"),
        ("orders where", "ends where a field"),
        ("orders where n", "ends where = != >"),
        ("orders where n > ", "ends where a value"),
        ("orders where (n > 1", "ends where '\\)'"),
        ("orders where n in 3", "'3' where '\\('"),
        ("orders group a", "'a' where 'by'"),
        ("orders select sum", "ends where '\\('"),
        ("orders select b, sum(n) group by a", "only fields that are listed in `group by`"),
        ("orders window soon", "'soon' is not a duration"),
        ("orders select sum()", "'\\)' where a field"),
        ("orders limit few", "'few' where a number of rows"),
        ("select a", "names no topic"),
        ("select a from", "ends where a topic"),
        ("orders where n > 1 ; drop", "';'|';"),
    ],
)
def test_invalid_queries_are_explained(text: str, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        parse_query(text)
