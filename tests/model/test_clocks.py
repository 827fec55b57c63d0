"""Log time follows elapsed time regardless of the wall clock, and continues across restarts (TTL-1, TTL-5)."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.model.clocks import ClockReading, LogClock, log_time_at_start

DAY_MS = 86_400_000
BOOT_NS = 7_000_000_000
NEWEST_MS = 1_700_000_000_000


def reading(boot_id: str = "this", after_ms: int = 0, log_time_ms: int = NEWEST_MS) -> ClockReading:
    return ClockReading(boot_id, BOOT_NS + after_ms * 1_000_000, log_time_ms)


@given(st.lists(st.integers(0, 10**12), max_size=20))
def test_log_time_advances_by_exactly_the_elapsed_time(elapsed_ns: list[int]) -> None:
    now_ns = BOOT_NS
    clock = LogClock(lambda: now_ns, NEWEST_MS)
    for each in elapsed_ns:
        now_ns += each
        assert clock.now_ms() == NEWEST_MS + (now_ns - BOOT_NS) // 1_000_000


def test_the_leader_can_set_the_clock_back_but_an_old_entry_cannot() -> None:
    now_ns = BOOT_NS
    clock = LogClock(lambda: now_ns, NEWEST_MS)
    now_ns += 60_000_000_000
    clock.entry_received(NEWEST_MS + 5)
    assert clock.now_ms() == NEWEST_MS + 60_000
    clock.entry_received(NEWEST_MS + 60_007)
    assert clock.now_ms() == NEWEST_MS + 60_007
    clock.follow(NEWEST_MS + 59_000)
    now_ns += 1_500_000_000
    assert clock.now_ms() == NEWEST_MS + 60_500


WALL_MS = NEWEST_MS + 3_600_000


@pytest.mark.parametrize(
    ("saved", "boot_id", "after_ms", "wall_ms", "expected"),
    [
        (ClockReading("", BOOT_NS, NEWEST_MS, WALL_MS), "", 5_000, WALL_MS + 5_020, (NEWEST_MS + 5_000, True)),
        (ClockReading("", BOOT_NS, NEWEST_MS, WALL_MS), "", DAY_MS, WALL_MS + DAY_MS + 4_000, (NEWEST_MS + DAY_MS, True)),
        (ClockReading("this", BOOT_NS, NEWEST_MS, WALL_MS), "", 5_000, WALL_MS + 5_000, (NEWEST_MS + 5_000, True)),
        (ClockReading("", BOOT_NS, NEWEST_MS), "this", 5_000, NEWEST_MS + 5_000, (NEWEST_MS + 5_000, True)),
        (ClockReading("", BOOT_NS, NEWEST_MS, WALL_MS), "", 5_000, WALL_MS + 60_000, (NEWEST_MS, False)),
        (ClockReading("", BOOT_NS, NEWEST_MS, WALL_MS), "", DAY_MS, WALL_MS + 5_000, (NEWEST_MS, False)),
        (ClockReading.stopped_at(NEWEST_MS), "", 0, NEWEST_MS + BOOT_NS // 1_000_000, (NEWEST_MS, False)),
    ],
    ids=[
        "both clocks agree", "they may drift", "the boot id became unreadable", "a file of release 0.2.0",
        "a reboot or a clock that was set", "a machine with a longer uptime", "a restored directory",
    ],
)  # fmt: skip
def test_without_a_boot_id_the_boot_clock_is_trusted_if_the_wall_clock_agrees(
    saved, boot_id, after_ms, wall_ms, expected
) -> None:
    assert log_time_at_start(saved, reading(boot_id, after_ms), NEWEST_MS, wall_ms) == expected


@pytest.mark.parametrize(
    ("saved", "newest_ms", "wall_ms", "expected"),
    [
        (None, 0, WALL_MS, (WALL_MS, True)),
        (None, NEWEST_MS, WALL_MS, (WALL_MS, True)),
        (None, NEWEST_MS, NEWEST_MS - DAY_MS, (NEWEST_MS, True)),
        (None, NEWEST_MS, NEWEST_MS + 30 * DAY_MS, (NEWEST_MS + DAY_MS, False)),
        (reading(), NEWEST_MS - 9, NEWEST_MS + 30 * DAY_MS, (NEWEST_MS + 5_000, True)),
        (reading(), NEWEST_MS - 9, 0, (NEWEST_MS + 5_000, True)),
        (reading(), NEWEST_MS + 9_000, WALL_MS, (NEWEST_MS + 9_000, True)),
        (reading("other"), NEWEST_MS - 9, WALL_MS, (NEWEST_MS, False)),
        (reading("other"), NEWEST_MS + 9, WALL_MS, (NEWEST_MS + 9, False)),
        (reading(after_ms=6_000), NEWEST_MS, WALL_MS, (NEWEST_MS, False)),
        (ClockReading("", 0, 0), NEWEST_MS, WALL_MS, (NEWEST_MS, False)),
        (reading(log_time_ms=0), NEWEST_MS, WALL_MS, (NEWEST_MS, False)),
        (reading(log_time_ms=0), 0, WALL_MS, (WALL_MS, True)),
    ],
    ids=[
        "an empty log begins with the wall clock", "the first start of this release", "and a clock that went back",
        "and one that is a month ahead: a day is believed", "in one run of the machine the clock that nobody sets counts",
        "however wrong the wall clock is", "an older release wrote meanwhile", "after a reboot the time between is not known",
        "and the newest entry may be newer", "a clock that runs backwards is another run", "a damaged file tells nothing",
        "a reading from before the first entry is like a reboot", "an empty log still begins with it",
    ],
)  # fmt: skip
def test_log_time_at_startup(saved: ClockReading | None, newest_ms: int, wall_ms: int, expected: tuple[int, bool]) -> None:
    assert log_time_at_start(saved, reading(after_ms=5_000), newest_ms, wall_ms) == expected
