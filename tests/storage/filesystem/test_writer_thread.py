"""The writer thread runs jobs in order, and waiting for a write in progress cannot be cancelled."""

from __future__ import annotations

import select
import threading

import pytest
import trio

from ayder.storage.filesystem.writer_thread import LogWriter, WriterThread
from tests.support.waiting import HANG_S


async def test_jobs_run_in_order_on_one_thread() -> None:
    writer = WriterThread("writer")
    ran: list[tuple[int, str]] = []
    jobs = [writer.start(lambda n=n: ran.append((n, threading.current_thread().name))) for n in range(20)]  # type: ignore[misc]
    for job in jobs:
        await job.wait()
    assert ran == [(n, "writer") for n in range(20)]
    writer.stop()


async def test_a_jobs_result_or_exception_reaches_the_waiter() -> None:
    writer = WriterThread("writer")
    assert await writer.run(lambda: 7) == 7
    with pytest.raises(ZeroDivisionError):
        await writer.run(lambda: 1 // 0)
    assert await writer.run(lambda: 8) == 8, "the thread goes on"
    early = writer.start(lambda: 9)
    await writer.run(lambda: None)
    assert await early.wait() == 9, "a result that came before anyone asked is kept"
    writer.stop()


async def test_waiting_cannot_be_cancelled_so_the_end_of_a_write_is_always_seen() -> None:
    writer = WriterThread("writer")
    gate = threading.Event()
    seen: list[bool] = []

    async def wait() -> None:
        seen.append(await writer.run(gate.wait))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
        trio.lowlevel.spawn_system_task(_open_later, gate)
    assert seen == [True]
    writer.stop()


async def _open_later(gate: threading.Event) -> None:
    for _ in range(10):
        await trio.lowlevel.checkpoint()
    gate.set()


def test_a_job_that_finishes_after_the_event_loop_exits_is_ignored() -> None:
    gate = threading.Event()
    threads: list[threading.Thread] = []

    async def main() -> None:
        writer = WriterThread("writer")
        writer.start(gate.wait)
        threads.append(writer._thread)

    trio.run(main)
    gate.set()
    threads[0].join(HANG_S)
    assert not threads[0].is_alive()


async def test_stopping_lets_what_was_queued_finish() -> None:
    writer = WriterThread("writer")
    jobs = [writer.start(lambda n=n: n) for n in range(5)]  # type: ignore[misc]
    writer.stop()
    assert [await job.wait() for job in jobs] == list(range(5))
    writer._thread.join(HANG_S)
    assert not writer._thread.is_alive()


async def test_a_cancelled_task_does_not_wait_for_a_thread_that_was_stopped() -> None:
    writer = WriterThread("writer")
    writer.stop()
    with trio.CancelScope() as scope:
        scope.cancel()
        await writer.run(lambda: None)
    assert scope.cancelled_caught


def test_the_log_writer_reports_a_result_before_running_afterwards() -> None:
    reported, done = threading.Event(), threading.Event()

    def afterwards() -> None:
        assert reported.wait(HANG_S)
        done.set()

    writer = LogWriter("log-writer", afterwards)
    writer.begin(lambda: 7)
    assert select.select([writer.descriptor], [], [], 10)[0] and writer.result() == 7
    assert not done.is_set()
    reported.set()
    assert done.wait(HANG_S)
    writer.close()
