"""Timers fire at their deadlines unless they are cancelled, and cancelled ones do not accumulate."""

import random

import pytest
import trio

from ayder.runtime.timers import Timers


async def test_each_timer_fires_at_its_deadline_unless_it_is_cancelled(autojump_clock, nursery, monkeypatch):
    monkeypatch.setattr("ayder.runtime.timers._MIN_DEAD_TO_COMPACT", 2)
    rng = random.Random(1)
    timers = Timers()
    nursery.start_soon(timers.run)
    expected = {}
    fired = {}
    numbers = {}
    for name in range(200):
        expected[name] = trio.current_time() + rng.uniform(0.1, 20)
        numbers[name] = timers.call_at(expected[name], lambda name=name: fired.update({name: trio.current_time()}))
        for cancelled in rng.choices(list(numbers)[-10:], k=2):
            timers.cancel(numbers[cancelled])
            if cancelled not in fired:
                expected.pop(cancelled, None)
        await trio.sleep(rng.random())
    await trio.sleep(20)
    assert len(fired) > 20
    assert fired == pytest.approx(expected)
    assert timers.pending == 0


async def test_cancelled_timers_do_not_accumulate_behind_one_that_is_pending():
    timers = Timers()
    timers.call_after(1, print)
    for _ in range(2000):
        cancel = timers.call_after(3600, print)
        cancel()
    assert len(timers._heap) < 300
