"""Measures the work of Trio's tasks, for tests of cost.

    with metered(calls=True) as work:
        await client.produce("t", b"x")
    assert work.calls < 5000

Only what happens within a task counts. How often the event loop turns without running a task depends on real time, so counting
the loop's own work would make a seeded test flaky.
"""

import cProfile
import time
from collections import Counter
from contextlib import contextmanager

import attrs
import trio


@attrs.define
class Work:
    steps: Counter[str] = attrs.Factory(Counter)
    """How often each task was resumed, by its name."""
    calls: int = 0
    longest_step_s: float = 0.0
    """In CPU time. Unlike the counts, it depends on the machine."""


class _Meter(trio.abc.Instrument):
    def __init__(self, profile, c_calls):
        self.work = Work()
        self._profile = profile
        self._c_calls = c_calls

    def before_task_step(self, task):
        self.work.steps[task.name] += 1
        self.start()

    def after_task_step(self, task):
        self.stop()

    def start(self):
        self._started_at = time.thread_time()
        if self._profile:
            self._profile.enable(subcalls=False, builtins=self._c_calls)

    def stop(self):
        if self._profile:
            self._profile.disable()
        step_s = time.thread_time() - self._started_at
        self.work.longest_step_s = max(self.work.longest_step_s, step_s)


@contextmanager
def metered(*, calls=False, c_calls=False):
    """Yield the ``Work`` of all tasks during the block.

    With ``calls``, it has the number of calls of Python functions once the block has ended. ``c_calls`` adds those of C
    functions. Counting makes the tasks slower.
    """
    profile = cProfile.Profile() if calls else None
    meter = _Meter(profile, c_calls)
    trio.lowlevel.add_instrument(meter)
    meter.start()  # the block begins and ends in the middle of a step
    try:
        yield meter.work
    finally:
        meter.stop()
        trio.lowlevel.remove_instrument(meter)
    if profile:
        meter.work.calls = sum(entry.callcount for entry in profile.getstats())
