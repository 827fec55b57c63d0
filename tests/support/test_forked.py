"""Threads share a forked process, as a cluster's load does with the test that stops its nodes."""

import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from tests.support.forked import Forked
from tests.support.waiting import HANG_S


def test_a_poll_does_not_take_the_exit_code_from_a_thread_that_waits(tmp_path, monkeypatch):
    with (tmp_path / "output").open("wb") as output:
        process = Forked([sys.executable, "-c", "import signal; signal.pause()"], stdout=output, stderr=output, env=os.environ)
    is_waiting = threading.Event()
    has_polled = threading.Event()
    receive_number = process._receive_number

    def receive_after_the_poll(seconds):
        if seconds:
            is_waiting.set()
            has_polled.wait(HANG_S)
        return receive_number(HANG_S)

    monkeypatch.setattr(process, "_receive_number", receive_after_the_poll)
    os.kill(process.pid, signal.SIGTERM)
    with ThreadPoolExecutor(1) as pool:
        waited = pool.submit(process.wait, HANG_S)
        is_waiting.wait(HANG_S)
        process.poll()
        has_polled.set()
    assert waited.result() == process.poll() == -signal.SIGTERM
