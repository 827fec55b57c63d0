"""Parsing of RFC 3339 times."""

from __future__ import annotations

import datetime

import pytest

from ayder.formats.rfc3339 import parse_time

NOON = 1_767_268_800_000
"""2026-01-01T12:00:00Z"""


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2026-01-01T12:00:00Z", NOON),
        ("2026-01-01t12:00:00z", NOON),
        ("2026-01-01 12:00:00z", NOON),
        ("2026-01-01T12:00:00-00:00", NOON),
        ("2026-01-01T13:30:00+01:30", NOON),
        ("2026-01-01T12:00:00.5z", NOON + 500),
        ("2026-01-01T12:00:00.123456789Z", NOON + 123),
        ("2016-12-31T23:59:60Z", 1_483_228_800_000),
        ("2016-12-31T15:59:60.25-08:00", 1_483_228_800_250),
        ("1969-12-31T23:59:59.9995Z", -1),
        ("9999-12-31T23:59:60Z", 253_402_300_800_000),
    ],
)
def test_every_form_that_rfc_3339_allows(text: str, expected: int) -> None:
    assert parse_time(text) == expected


@pytest.mark.parametrize(
    "text", ["", "yesterday", "2026-01-01T12:00:61Z", "2026-01-01T12:00:60Z", "2026-13-01T12:00:00Z", "2026-01-01T12:00:00"]
)
def test_an_invalid_time_or_a_missing_zone_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        parse_time(text)


def test_a_default_zone_can_be_given() -> None:
    assert parse_time("2026-01-01T12:00:00", default_zone=datetime.UTC) == NOON
    assert parse_time("2026-01-01T13:00:00+01:00", default_zone=datetime.UTC) == NOON
