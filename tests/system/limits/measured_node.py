"""Run ``ayder serve`` in a process that measures itself. Linux only.

Each connection to the process's abstract socket gets the costs since the previous connection, as JSON. Neither includes other
processes' work: a step is measured in CPU time of the event loop's thread, and memory as the growth of the resident set.
"""

import ctypes
import gc
import json
import os
import re
import runpy
import socket
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio


def address_of(pid):
    return f"\0ayder-costs-{pid}"


def _status_bytes(name):
    return int(re.search(rf"{name}:\s+(\d+) kB", Path("/proc/self/status").read_text())[1]) << 10


class _Meter(trio.abc.Instrument):
    def __init__(self):
        self._started = 0.0
        self._longest = 0.0, ""
        self._resident = 0

    def before_task_step(self, task):
        self._started = time.thread_time()

    def after_task_step(self, task):
        self._longest = max(self._longest, (time.thread_time() - self._started, task.name))

    def serve(self, listener):
        while True:
            with listener.accept()[0] as connection:
                step_s, task = self._longest
                report = {"step_s": step_s, "task": task, "memory": _status_bytes("VmHWM") - self._resident}
                self._reset()
                connection.sendall(json.dumps(report).encode())

    def _reset(self):
        gc.collect()
        with suppress(AttributeError):  # only glibc has it. Memory that is free but resident would hide the next growth.
            ctypes.CDLL(None).malloc_trim(0)
        Path("/proc/self/clear_refs").write_text("5")  # resets VmHWM
        self._longest, self._resident = (0.0, ""), _status_bytes("VmRSS")


if __name__ == "__main__":
    meter = _Meter()
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(address_of(os.getpid()))
    listener.listen()
    threading.Thread(target=meter.serve, args=(listener,), daemon=True).start()
    trio.run = partial(trio.run, instruments=[meter])
    runpy.run_module("ayder", run_name="__main__")
