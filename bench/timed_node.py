"""Runs ayder and records its longest stalls, in CPU time: ``python -m bench.timed_node serve ...``.

They are kept in a memory-mapped file beside the data directory, where the benchmark reads and resets them.
"""

from __future__ import annotations

import gc
import mmap
import runpy
import struct
import sys
import threading
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from tests.system.size import full_windows

PROGRAM = ("-m", "bench.timed_node")
STEP_PROGRAM = (*PROGRAM, "--steps")
"""Records the longest step of a task in place of the longest turn."""
_FILE = "stalls"
_LAYOUT = struct.Struct("dd")
_TURN, _COLLECTION = range(2)


class Stalls(NamedTuple):
    turn_s: float
    """The longest turn of the event loop, without garbage collection."""
    collection_s: float
    """The longest garbage collection, which stops every thread."""


def take_stalls(data: Path) -> Stalls:
    """Return the longest stalls since the previous call, of the node with this data directory."""
    with data.with_name(_FILE).open("r+b") as file:
        stalls = Stalls(*_LAYOUT.unpack(file.read()))
        file.seek(0)
        file.write(bytes(_LAYOUT.size))
    return stalls


class _Timer(trio.abc.Instrument):
    def __init__(self, path: Path) -> None:
        path.write_bytes(bytes(_LAYOUT.size))
        with path.open("r+b") as file:
            self._longest = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")
        self._turn_started = self._collection_started = time.thread_time()

    def after_io_wait(self, timeout: float) -> None:
        self._turn_started = time.thread_time()

    def before_io_wait(self, timeout: float) -> None:
        self._record(_TURN, time.thread_time() - self._turn_started)

    def on_collection(self, phase: str, _info: object) -> None:
        if phase == "start":
            self._collection_started = time.thread_time()
            return
        seconds = time.thread_time() - self._collection_started
        self._record(_COLLECTION, seconds)
        if threading.current_thread() is threading.main_thread():
            self._turn_started += seconds

    def _record(self, kind: int, seconds: float) -> None:
        # Never write the old maximum back, because the benchmark may have reset it since it was read.
        if seconds > self._longest[kind]:
            self._longest[kind] = seconds


class _StepTimer(_Timer):
    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        super().after_io_wait(0)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        super().before_io_wait(0)


if __name__ == "__main__":
    data_directory = Path(sys.argv[sys.argv.index("--data") + 1])
    timer_class = _Timer
    if "--steps" in sys.argv:
        sys.argv.remove("--steps")
        timer_class = _StepTimer
    else:
        full_windows.install()  # for large_state.py; it affects only requests with an idempotency key
    timer = timer_class(data_directory.with_name(_FILE))
    gc.callbacks.append(timer.on_collection)
    trio.run = partial(trio.run, instruments=[timer])
    runpy.run_module("ayder", run_name="__main__")
