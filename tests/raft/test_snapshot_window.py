"""The window of chunk requests, on a model of a link with a rate and a round-trip time."""

from collections import deque

import pytest

from ayder.raft.snapshot_transfer import CHUNK_BYTES
from ayder.raft.snapshot_window import MAX_WINDOW, MIN_WINDOW, ChunkRange, ChunkWindow


def download(sizes, bytes_per_s, rtt_s):
    """Return the rate of a download, and the most requests that were in flight."""
    window = ChunkWindow(dict.fromkeys(range(len(sizes)), 0), sizes, CHUNK_BYTES)
    arrivals = deque()
    now = 0.0
    idle_at = 0.0
    most = 0
    while True:
        for chunk in window.refill(now):
            idle_at = max(idle_at, now + rtt_s / 2) + chunk.length / bytes_per_s
            arrivals.append(idle_at + rtt_s / 2)
        if not arrivals:
            return sum(sizes) / now, most
        most = max(most, len(arrivals))
        now = arrivals.popleft()
        window.arrived(now)


@pytest.mark.parametrize("part_bytes", [64 << 20, 1 << 20])
def test_a_round_trip_of_60_ms_allows_100_mb_a_second_whatever_the_size_of_the_parts(part_bytes):
    rate, most = download([part_bytes] * ((256 << 20) // part_bytes), 1e9, 0.06)
    assert rate > 100e6
    assert most == MAX_WINDOW


def test_a_slow_link_is_kept_busy_with_a_small_window():
    rate, most = download([20 << 20], 2.5e6, 0.06)
    assert rate > 0.98 * 2.5e6
    assert most <= MIN_WINDOW + 1


def test_lost_requests_are_repeated_in_order_before_new_ones():
    window = ChunkWindow({0: 15, 1: 0, 3: 0}, [30, 0, 99, 35], 10)
    expected = [(0, 15, 10), (0, 25, 5), (3, 0, 10), (3, 10, 10), (3, 20, 10), (3, 30, 5)]
    assert window.refill(0) == expected[:4]
    window.arrived(0)
    window.start_over()
    assert window.refill(0) == expected[1:5]
    window.arrived(0)
    assert window.refill(0) == [ChunkRange(3, 30, 5)]
