"""``ayder query`` limits rows, sorts groups, and prints windows in their time zone."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Cli


@pytest.mark.slow
@pytest.mark.usefixtures("node")
def test_rows_and_groups_are_limited(cli: Cli) -> None:
    cli("produce", "limited", "-p", "0", *(f'{{"n":{n}}}' for n in range(5)))
    assert cli("query", "select * from limited where n > 0 limit 2").lines == ['{"n":1}', '{"n":2}']
    assert cli("query", "limited limit 4", "-n", "1").lines == ['{"n":0}'], "the flag counts"
    assert len(cli("query", "limited group by n limit 3", "-o", "json").documents) == 3
    assert cli("query", "limited select count").lines[1].split() == ["5"]
    assert "no record has a value in m\n" in cli("query", "limited group by n, m").err


@pytest.mark.slow
@pytest.mark.usefixtures("node")
def test_groups_are_sorted_the_way_filters_compare(cli: Cli) -> None:
    """Numbers, including numeric strings, sort by value. Other strings follow, and missing values come last."""
    cli("produce", "marks", "-p", "0", *(f'{{"by":{by}}}' for by in ('"9"', "10", "null", '"n/a"', "2.5", '"100"')))
    shown = cli("query", "marks group by by order by by").lines[1:]
    assert [line.split()[0] for line in shown[:5]] == ["2.5", "9", "10", "100", "n/a"]
    descending = cli("query", "marks group by by order by by desc limit 2").lines[1:]
    assert [line.split()[0] for line in descending] == ["n/a", "100"]


@pytest.mark.usefixtures("node")
def test_a_day_window_starts_at_local_midnight(cli: Cli) -> None:
    cli("produce", "visits", "-p", "0", '{"at":"2026-07-01T08:00:00Z"}', '{"at":"1969-07-20T20:17:00Z"}')
    days = cli("query", "visits window day in Europe/Berlin on at").lines[1:]
    assert [line.split()[0] for line in days] == ["1969-07-20T00:00:00.000+01:00", "2026-07-01T00:00:00.000+02:00"]
    assert cli("query", "visits window day on at").lines[2].startswith("2026-07-01T00:00:00.000Z")
