"""Run ``ayder serve`` in a process that measures itself. Linux only.

Each connection to the process's abstract socket gets the costs since the previous connection, as JSON. Neither includes other
processes' work: a step is measured in CPU time of the event loop's thread, and memory as the growth of the resident set.
"""

import ctypes
import gc
import json
import os
import re
import resource
import runpy
import socket
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

PAGE_FAULT_S = 2e-6
MANY_PAGE_FAULTS = 1000


def address_of(pid):
    return f"\0ayder-costs-{pid}"


def _status_bytes(name):
    return int(re.search(rf"{name}:\s+(\d+) kB", Path("/proc/self/status").read_text())[1]) << 10


def step_cost_s(cpu_s, kernel_s, page_faults):
    """Return a step's CPU time. If the step touched much new memory, a fixed price per page replaces its time in the kernel.

    A virtual machine counts the time for which it waits for its host to supply a page, so that the same copy of 17 MB takes
    between 7 and 70 ms.
    """
    if page_faults < MANY_PAGE_FAULTS:
        return cpu_s
    return cpu_s - kernel_s + page_faults * PAGE_FAULT_S


def _used():
    usage = resource.getrusage(resource.RUSAGE_THREAD)
    return time.thread_time(), usage.ru_stime, usage.ru_minflt


class _Meter(trio.abc.Instrument):
    def __init__(self):
        self._before_step = _used()
        self._longest = 0.0, ""
        self._resident = 0

    def before_task_step(self, task):
        self._before_step = _used()

    def after_task_step(self, task):
        used = (after - before for before, after in zip(self._before_step, _used(), strict=True))
        self._longest = max(self._longest, (step_cost_s(*used), task.name))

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
