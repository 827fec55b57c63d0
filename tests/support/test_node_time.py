"""Nodes in the test's process run on virtual time, unless the test opts out."""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from ayder.raft import batch_writer
from ayder.runtime import clocks
from tests.support.in_process import running
from tests.support.virtual_time import VirtualTime


def readings_s():
    return trio.current_time(), time.monotonic_ns() / 1e9, clocks.boot_clock_ns() / 1e9, clocks.wall_clock_ms() / 1e3


async def start_and_stop():
    async with running():
        pass


async def test_all_of_a_nodes_clocks_skip_idle_time_and_ignore_a_stall():
    async with running():
        before = readings_s()
        time.sleep(0.05)
        assert readings_s() == before
        await trio.sleep(20)
        assert [now - then for now, then in zip(readings_s(), before, strict=True)] == pytest.approx([20] * 4, abs=0.002)
        assert isinstance(trio.lowlevel.current_clock(), VirtualTime)


async def test_a_slow_thread_takes_as_much_virtual_time_as_a_fast_one(virtual_time):
    virtual_time.take_over()
    virtual_time.patience_s = 3600
    durations = []
    for seconds in (0, 0.05):
        before = trio.current_time()
        await trio.to_thread.run_sync(time.sleep, seconds)
        durations.append(trio.current_time() - before)
    assert 0 < durations[0] == pytest.approx(durations[1], abs=1e-9)


async def test_no_time_is_skipped_while_trio_path_uses_a_thread(virtual_time, tmp_path):
    virtual_time.take_over()
    virtual_time.patience_s = 3600
    os.mkfifo(pipe := tmp_path / "pipe")
    writer = threading.Timer(0.05, pipe.write_text, ["late"])
    writer.start()
    with trio.move_on_after(10) as scope:
        assert await trio.Path(pipe).read_text() == "late"
    writer.join()
    assert not scope.cancel_called


async def test_a_thread_that_waits_for_a_timer_does_not_stop_the_clock(virtual_time):
    virtual_time.take_over()
    virtual_time.patience_s = 0.01
    before = trio.current_time()
    await trio.to_thread.run_sync(trio.from_thread.run, trio.sleep, 0.001)
    assert trio.current_time() - before >= 0.001


def test_the_clock_starts_at_the_same_time_in_every_run(virtual_time, monkeypatch):
    async def first_reading():
        virtual_time.take_over()
        return trio.current_time()

    readings = []
    for uptime_s in (5.25, 70_000.5):
        monkeypatch.setattr(time, "perf_counter", lambda uptime_s=uptime_s: uptime_s)
        monkeypatch.setattr("trio._core._run.perf_counter", time.perf_counter)
        readings.append(trio.run(first_reading))
    assert readings[0] == readings[1]


async def test_waiting_for_all_tasks_to_block_skips_no_time():
    async with running():
        await trio.sleep(1)
        before = trio.current_time()
        await trio.testing.wait_all_tasks_blocked()
        assert trio.current_time() == before


async def test_the_speed_of_the_cpu_does_not_decide_when_the_next_write_begins(monkeypatch):
    infinitely_fast_cpu = SimpleNamespace(perf_counter=lambda: 1.0)
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        writer = client.node.driver._writer
        with monkeypatch.context() as patch:
            patch.setattr(batch_writer, "time", infinitely_fast_cpu)
            await client.post("/broker/topics/t/produce", b"value")
            await trio.lowlevel.checkpoint()
            is_waiting_for_clients = writer.has_sent_responses
        assert not is_waiting_for_clients


@pytest.mark.real_time("it tests the mark")
async def test_a_marked_test_keeps_the_system_clock():
    async with running():
        assert not isinstance(trio.lowlevel.current_clock(), VirtualTime)


def test_a_node_in_a_thread_needs_the_mark():
    with ThreadPoolExecutor(1) as threads, pytest.raises(pytest.fail.Exception, match="real_time"):
        threads.submit(trio.run, start_and_stop).result()


def test_a_mock_clock_with_a_rate_needs_the_mark():
    with pytest.raises(pytest.fail.Exception, match="real_time"):
        trio.run(start_and_stop, clock=trio.testing.MockClock(rate=1))
