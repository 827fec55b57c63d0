"""Every value reads the same through every way out of a topic (``table.py``).

These tests run one change for each format, which ``TEST_SEED`` selects. ``make soak`` runs all of them through ``__main__.py``.
"""

import datetime
import math
import random
from decimal import Decimal

import pytest

from ayder.client.sql import methods
from tests.support.seeding import SEED
from tests.system.values import reference_page
from tests.system.values.comparison import Instant, Message, Single, Unreadable, is_equal
from tests.system.values.runner import open_node, run
from tests.system.values.table import HISTORIES, Outcome, difference_for
from tests.system.values.topics import FORMATS
from tests.system.values.ways import WAYS

SAMPLE = [random.Random(f"{SEED}:{name}").choice([history for history in HISTORIES if history[0] == name]) for name in FORMATS]


@pytest.fixture(scope="module")
def url():
    with open_node() as url:
        yield url


def unlisted(results):
    return [result for result in results if result.outcome is not Outcome.EQUAL and difference_for(result) is None]


def test_the_manual_has_the_current_table():
    text = reference_page.PAGE.read_text(encoding="utf-8")
    assert text == reference_page.with_current_table(text), "run `make docs`"


@pytest.mark.parametrize(
    ("expected", "equal", "unequal"),
    [
        (2**53 + 1, Decimal(2**53 + 1), [float(2**53), str(2**53 + 1)]),
        (1, 1.0, [True, None]),
        (Decimal("12.50"), 12.5, ["12.50", Decimal("12.500000000000000001")]),
        (-0.0, Decimal("-0.0"), [0, None]),
        (math.nan, "NaN", [None, "Infinity"]),
        (Single(0.10000000149011612), 0.1, [0.1000001]),
        (b"tea", "dGVh", ["tea"]),
        (
            Instant(-1),
            "1970-01-01T00:59:59.999999999+01:00",
            ["1969-12-31T23:59:59.999999Z", "1969-12-31T23:59:59.999999999", -1],
        ),
        (datetime.date(2026, 3, 1), "2026-03-01", ["2026-03-02", 20_513]),
        ({"a": [None]}, {"a": [None]}, [{"a": []}, {"a": [None], "b": None}]),
        (Message(a_b=0, c=None), {"aB": 0}, [{}, {"aB": 0, "d": 1}]),
    ],
)
def test_the_comparison_tells_values_apart(expected, equal, unequal):
    assert is_equal(equal, expected)
    assert not is_equal(equal, Unreadable())
    for actual in unequal:
        assert not is_equal(actual, expected)


@pytest.mark.slow
@pytest.mark.parametrize("history", SAMPLE, ids="-".join)
def test_cells(url, history):
    results = run(url, *history, WAYS)
    assert {result.cell.way for result in results} == set(WAYS)
    assert unlisted(results) == []


@pytest.mark.slow
def test_a_lost_warning_is_caught(monkeypatch):
    monkeypatch.setattr(methods, "_report", lambda *_, **__: None)
    with open_node() as url:
        failures = unlisted(run(url, "json", "unchanged", ["sql"]))
    assert "json-unchanged-sql-decimal-digits-old" in [str(result.cell) for result in failures]
