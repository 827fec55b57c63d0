"""``order by`` in ``ayder query``."""

from __future__ import annotations

import pytest

from ayder.streams.one_line.query import parse_query
from tests.cli.conftest import Cli

pytestmark = pytest.mark.usefixtures("node")
SCORES = b"""{"player":"Zo\xc3\xab","score":7.5,"at":"2026-03-02"}
{"player":"ann","score":12,"at":"2026-03-01"}
{"player":"bob","at":"2026-03-03"}
{"player":"ann","score":3,"at":"2026-03-03"}
"""


@pytest.mark.slow
def test_groups_are_sorted_by_an_aggregate(cli: Cli) -> None:
    assert cli("produce", "scores", "-p", "0", stdin=SCORES).code == 0
    best = "scores group by player select max(score) as best order by best"
    assert [line.split()[0] for line in cli("query", f"{best} desc", "-q").lines] == ["player", "ann", "Zoë", "bob"]
    assert [line.split()[0] for line in cli("query", best, "-q").lines] == ["player", "Zoë", "ann", "bob"]
    assert [one["best"] for one in cli("query", f"{best} desc", "-q", "-n", "1", "-o", "json").documents] == [12]
    refused = cli("query", "scores group by player order by points")
    assert refused.code == 2 and "points" in refused.err


def test_windows_are_sorted_by_time(cli: Cli) -> None:
    assert cli("produce", "days", "-p", "0", stdin=SCORES).code == 0
    lines = cli("query", "days window day on at select count", "-q").lines
    assert [line[:10] for line in lines[1:]] == ["2026-03-01", "2026-03-02", "2026-03-03"]


def test_records_cannot_be_sorted() -> None:
    assert parse_query("t group by a order by count desc, a").order == [("count", True), ("a", False)]
    with pytest.raises(ValueError, match="only groups"):
        parse_query("t where a = 1 order by a")
