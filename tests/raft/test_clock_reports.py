"""A delayed report is dated back, and a clock that has really changed is believed."""

import random

import pytest

from ayder.raft.peers.clock_reports import ClockReports, PeerClocks

HOUR_MS = 3_600_000


def offsets(reports, sent_ms, *, delay_ms=0, wall_ms=0, log_ms=0):
    """Report clocks that are ahead of true time by ``wall_ms`` and ``log_ms``, and return the receiver's estimates of both."""
    reports.add(PeerClocks(sent_ms + wall_ms, sent_ms + log_ms, (sent_ms + delay_ms) * 10**6, 1))
    read_at_ms = reports.latest.at_ns // 10**6
    return reports.latest.wall_ms - read_at_ms, reports.latest.log_time_ms - read_at_ms


@pytest.mark.sampled
@pytest.mark.parametrize("interval_ms", [100, 10_000])
@pytest.mark.parametrize("skew_ms", [0, -HOUR_MS, HOUR_MS])
def test_stalls_do_not_change_the_estimates(interval_ms, skew_ms):
    rng, reports, now_ms = random.Random(1), ClockReports(), 0
    for _ in range(10):
        offsets(reports, now_ms, wall_ms=skew_ms)
        resumed_ms = now_ms + rng.randrange(1000, 50_000)
        for sent_ms in range(now_ms + interval_ms, resumed_ms, interval_ms):
            assert offsets(reports, sent_ms, delay_ms=resumed_ms - sent_ms, wall_ms=skew_ms) == (skew_ms, 0)
        now_ms = resumed_ms


def test_a_backlog_that_grows_slowly_is_a_delay():
    reports = ClockReports()
    assert {offsets(reports, 100 * step, delay_ms=50 * step) for step in range(200)} == {(0, 0)}


@pytest.mark.parametrize(("wall_ms", "log_ms"), [(-3000, 0), (3000, 0), (0, -3000), (0, 3000), (3000, 3000), (-HOUR_MS, 0)])
def test_a_changed_clock_is_believed_at_once(wall_ms, log_ms):
    reports = ClockReports()
    offsets(reports, 0)
    assert offsets(reports, 10_000, wall_ms=wall_ms, log_ms=log_ms) == (wall_ms, log_ms)


@pytest.mark.parametrize("times_ms", [range(10_000, 60_000, 10_000), [HOUR_MS]])
def test_two_clocks_that_stay_slow_are_believed_in_the_end(times_ms):
    reports = ClockReports()
    offsets(reports, 0)
    estimates = [offsets(reports, sent_ms, wall_ms=-3000, log_ms=-3000) for sent_ms in times_ms]
    assert estimates[-1] == (-3000, -3000)
