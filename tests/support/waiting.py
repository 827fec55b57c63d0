"""Wait for a condition: ``until`` in Trio, and ``wait_for`` in synchronous code.

Both return the condition's first true value. Their time limit only keeps a failing test from hanging.
"""

import math
import time

import trio
import trio.testing

HANG_S = 120
"""How long a test waits for another process or thread before it reports a hang. No correct run comes near it."""
LONG_LEASE_S = 5 * HANG_S
"""The default lease in tests with processes. It outlasts any pause, and no wait ends merely because it has expired."""

_NEVER_HELD = "the condition never held"


async def until(condition, complaint=_NEVER_HELD, seconds=30, *, interval=0.005):
    """Poll ``condition`` on Trio's clock, every ``interval`` seconds.

    ``complaint`` is the message of the ``TimeoutError``, or a function that returns it.

    A ``MockClock`` that only the test advances is left alone: the condition then depends on a thread, which needs real time.
    """
    clock = trio.lowlevel.current_clock()
    is_frozen = isinstance(clock, trio.testing.MockClock) and clock.rate == 0 and clock.autojump_threshold == math.inf
    now = time.monotonic if is_frozen else trio.current_time
    deadline = now() + seconds
    while not (value := condition()):
        if now() >= deadline:
            raise _timeout(complaint)
        if is_frozen:
            await trio.lowlevel.checkpoint()
            time.sleep(0.0002)
        else:
            await trio.sleep(interval)
    return value


def wait_for(condition, complaint=_NEVER_HELD, seconds=HANG_S, *, interval=0.02):
    """Poll ``condition`` in real time. The arguments are those of ``until``."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() >= deadline:
            raise _timeout(complaint)
        time.sleep(interval)
    return value


async def settled():
    """Wait until the event loop has finished all work that does not need the disk."""
    for _ in range(20):
        await trio.lowlevel.checkpoint()


def _timeout(complaint):
    return TimeoutError(complaint() if callable(complaint) else complaint)
