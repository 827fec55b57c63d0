"""Runs ayder so that its work does not depend on its speed: ``python -m bench.stopped_clock serve ...``.

Under Valgrind a node is about fifty times slower, so its timers and time slices would make up much of what is counted. Here no
time slice ends and no write counts as slow. SIGUSR2 stops Trio's clock and the garbage collector.
"""

import gc
import signal
import sys
from functools import partial

import trio
import trio.testing

from ayder.__main__ import main
from ayder.raft import batch_writer
from ayder.runtime import poller

clock = trio.testing.MockClock(rate=1)


def stop(*_: object) -> None:
    clock.rate = 0
    gc.disable()


if __name__ == "__main__":
    assert poller.TIME_SLICE_NS and batch_writer._FAST_WRITE_S  # fails if either has been renamed
    poller.TIME_SLICE_NS = 10**12
    batch_writer._FAST_WRITE_S = 10.0
    trio.run = partial(trio.run, clock=clock)
    signal.signal(signal.SIGUSR2, stop)
    sys.exit(main(sys.argv[1:]))
