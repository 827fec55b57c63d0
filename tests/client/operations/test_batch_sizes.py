"""Batch sizes on a model of a link, on which a request takes a fixed time plus its size divided by the rate."""

import math

import pytest

from ayder.client import Client
from ayder.client.operations.batch_sizes import BatchSizer
from tests.client.fake_cluster import answer

MAX_BYTES = 4 << 20
TOTAL_BYTES = 200 << 20


def durations(mbit, fixed_s, sizer):
    times = []
    sent_bytes = 0
    while sent_bytes < TOTAL_BYTES:
        size = sizer.limit_bytes
        times.append(fixed_s + size / (mbit * 125_000))
        sizer.record(size, times[-1])
        sent_bytes += size
    return times


@pytest.mark.parametrize("fixed_s", [0.001, 0.06, 0.7])
@pytest.mark.parametrize("mbit", [1, 5, 20])
def test_every_batch_after_the_first_finishes_well_within_the_nodes_timeout(mbit, fixed_s):
    assert max(durations(mbit, fixed_s, BatchSizer(MAX_BYTES))[1:]) < 3


@pytest.mark.parametrize("fixed_s", [0.001, 0.06, 0.3, 0.7])
@pytest.mark.parametrize("mbit", [100, 10_000])
def test_every_batch_on_a_fast_link_is_full(mbit, fixed_s):
    assert len(durations(mbit, fixed_s, BatchSizer(MAX_BYTES))) == TOTAL_BYTES // MAX_BYTES


def test_a_large_batch_has_time_for_one_megabit_until_the_link_has_proved_fast():
    slow_s = MAX_BYTES / 125_000
    sizer = BatchSizer(MAX_BYTES)
    sizer.record(100, 0.06)
    assert sizer.upload_s(MAX_BYTES) > slow_s
    sizer.record(MAX_BYTES, 0.1)
    assert sizer.upload_s(MAX_BYTES) == 0
    sizer.record(MAX_BYTES, slow_s)
    assert sizer.upload_s(MAX_BYTES) > slow_s


def test_the_limit_follows_a_link_that_slows_down_and_recovers():
    sizer = BatchSizer(MAX_BYTES)
    durations(1000, 0.01, sizer)
    assert max(durations(5, 0.01, sizer)[1:]) < 1
    durations(1000, 0.01, sizer)
    assert sizer.limit_bytes == MAX_BYTES


def test_a_trickle_of_small_batches_does_not_lower_the_limit():
    sizer = BatchSizer(MAX_BYTES)
    durations(1000, 0.01, sizer)
    for seconds in (0.01, 0.0, 0.2):
        sizer.record(100, seconds)
    assert sizer.limit_bytes == MAX_BYTES


@pytest.mark.parametrize(("options", "wait_s"), [({}, 35), ({"timeout": 30}, 30), ({"timeout": 600}, 35)])
def test_the_time_for_an_upload_extends_only_the_default_timeout(monkeypatch, options, wait_s):
    requests = []
    now_s = 0.0
    with Client("http://a", **options) as client:
        monkeypatch.setattr(client._session.policy, "now", lambda: now_s)
        monkeypatch.setattr(client.backend.http, "exchange", lambda request: requests.append(request) or answer(200))
        with client.topic("t").producer() as producer:
            producer.send("x" * (2 << 20))
    now_s = math.inf  # or the producer's thread would never reach its idle time, and would keep pytest from exiting
    assert [round(request.silence_s) for request in requests] == [wait_s]
