"""Parsing and formatting of flag values."""

from __future__ import annotations

import pytest

from ayder.cli.parsing.values import Position, duration_ms, duration_text, position, rfc3339, size_bytes

NOW_S = 1_767_225_600.25
"""2026-01-01, a quarter of a second after midnight."""


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("30", 30_000),
        ("1.5", 1500),
        ("250ms", 250),
        ("30s", 30_000),
        ("1h30m", 5_400_000),
        ("7d", 604_800_000),
        ("1w", 604_800_000),
        ("0", 0),
    ],
)
def test_durations(text: str, ms: int) -> None:
    assert duration_ms(text) == ms


@pytest.mark.parametrize("text", ["", "s", "5 m", "1y", "-1s", "1m later", "now"])
def test_invalid_durations(text: str) -> None:
    with pytest.raises(ValueError, match="is not a duration; use a value such as 250ms"):
        duration_ms(text)


@pytest.mark.parametrize(("ms", "text"), [(604_800_000, "7d"), (5_400_000, "90m"), (1500, "1500ms"), (1000, "1s"), (0, "0ms")])
def test_formatting_durations(ms: int, text: str) -> None:
    assert duration_text(ms) == text


@pytest.mark.parametrize(
    ("text", "size"),
    [("1048576", 1 << 20), ("64K", 64_000), ("1.5G", 1_500_000_000), ("10 MB", 10_000_000), ("1kib", 1024), ("7b", 7)],
)
def test_sizes(text: str, size: int) -> None:
    assert size_bytes(text) == size


@pytest.mark.parametrize("text", ["", "K", "-1", "1X", "1KK"])
def test_invalid_sizes(text: str) -> None:
    with pytest.raises(ValueError, match="is not a size"):
        size_bytes(text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1042", Position("offset", 1042)),
        ("earliest", Position("earliest")),
        ("-10", Position("tail", 10)),
        ("@2h", Position("time", "2025-12-31T22:00:00.250Z")),
        ("@2026-12-01", Position("time", "2026-12-01T00:00:00Z")),
        ("@2026-12-01T08:00Z", Position("time", "2026-12-01T08:00:00Z")),
        ("@2026-12-01 08:00:05+02:00", Position("time", "2026-12-01T08:00:05+02:00")),
    ],
)
def test_positions(text: str, expected: Position) -> None:
    assert position(text, NOW_S) == expected


@pytest.mark.parametrize("text", ["", "-0", "+5", "first", "@", "@2026-13", "2026-12-01"])
def test_invalid_positions(text: str) -> None:
    with pytest.raises(ValueError, match="use a value such as"):
        position(text, NOW_S)


def test_times() -> None:
    assert rfc3339(NOW_S) == "2026-01-01T00:00:00.250Z"
