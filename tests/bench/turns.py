"""Runs ayder and records how long its event loop is blocked: ``python -m tests.bench.turns FILE serve ...``.

For each event-loop iteration it records two CPU times, which other processes cannot inflate: that of the loop itself, and
that of other threads while the loop was waiting for them. Garbage collections over 1 ms are recorded too. SIGUSR2 starts
recording, and a second SIGUSR2 writes ``FILE`` as JSON.

A thread that holds the GIL while the loop is idle delays the loop's wake-up, which is recorded as an iteration of its own.
With ``BENCH_TURNS=wake`` the loop wakes every 2 ms, so that no such delay is missed.

Reading ``/proc/self/task/*/schedstat`` costs about 0.1 ms per iteration, so do not use this at high request rates. Linux
only.
"""

from __future__ import annotations

import gc
import json
import os
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

import trio

from ayder.__main__ import main as serve
from ayder.runtime.poller import Poller

__all__ = ["Turns", "line"]

_TASKS = Path("/proc/self/task")
_LOOK_FOR_THREADS_EVERY = 100
_MIN_DELAY_NS = 2_000_000


class Turns(trio.abc.Instrument):
    """A Trio instrument that records the duration of event-loop iterations."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._on = False
        self._loop = os.open(_TASKS / str(os.getpid()) / "schedstat", os.O_RDONLY)
        self._others: dict[str, int] = {}
        self._looks = 0
        self._began: tuple[int, int, int, int] | None = None
        self._wait: tuple[float, tuple[int, int, int, int]] | None = None
        self._collection_began = 0
        self.turns: list[tuple[float, float]] = []
        """The duration of each iteration in milliseconds, without and with the threads that it waited for."""
        self.collections: list[float] = []
        """The CPU time of each garbage collection that took over 1 ms, in milliseconds."""

    def toggle(self, *_: object) -> None:
        self._on = not self._on
        if self._on:
            self.turns.clear()
            self.collections.clear()
        else:
            self._path.write_text(json.dumps({"turns": self.turns, "collections": self.collections}))

    def before_io_wait(self, timeout: float) -> None:
        """Record the iteration that has just ended."""
        if self._on and self._began is not None:
            self._wait = timeout, self._record(self._began, 0)

    def after_io_wait(self, timeout: float) -> None:
        """Start timing an iteration."""
        if self._on and self._wait is not None and self._wait[0] > 0:
            self._record(self._wait[1], self._wait[0], only_delays=True)
        self._wait = None
        self._began = self._look() if self._on else None

    def _record(self, since: tuple[int, int, int, int], idle_s: float, *, only_delays: bool = False) -> tuple[int, int, int, int]:
        look = self._look()
        wall, loop, queued, others = (now - then for now, then in zip(look, since, strict=True))
        stood_still = min(others, max(0, wall - loop - queued - idle_s * 1e9))
        if not only_delays or stood_still > _MIN_DELAY_NS:
            self.turns.append((loop / 1e6, (loop + stood_still) / 1e6))
        return look

    async def keep_awake(self) -> None:
        while True:
            await trio.sleep(0.002 if self._on else 0.01)

    def collected(self, phase: str, _info: dict[str, Any]) -> None:
        if phase == "start":
            self._collection_began = time.thread_time_ns()
        elif self._on and (taken_ms := (time.thread_time_ns() - self._collection_began) / 1e6) > 1:
            self.collections.append(taken_ms)

    def _look(self) -> tuple[int, int, int, int]:
        """Return, in nanoseconds: the clock, the loop's CPU time, its time waiting for a CPU, and other threads' CPU time."""
        self._looks += 1
        if self._looks % _LOOK_FOR_THREADS_EVERY == 1:
            self._find_threads()
        others = 0
        for name, fd in list(self._others.items()):
            try:
                others += int(os.pread(fd, 100, 0).split()[0])
            except OSError:
                os.close(self._others.pop(name))
        ran, queued, _ = os.pread(self._loop, 100, 0).split()
        return time.perf_counter_ns(), int(ran), int(queued), others

    def _find_threads(self) -> None:
        for name in os.listdir(_TASKS):
            if name not in self._others and int(name) != threading.main_thread().native_id:
                try:
                    self._others[name] = os.open(_TASKS / name / "schedstat", os.O_RDONLY)
                except OSError:
                    continue


def line(path: Path) -> str:
    """Summarise a recording in one line."""
    found = json.loads(path.read_text())
    held = sorted((both for _, both in found["turns"]), reverse=True)
    loop = sorted((own for own, _ in found["turns"]), reverse=True)
    collections = sorted(found["collections"], reverse=True)
    counts = ", ".join(f"{sum(one > ms for one in held)} over {ms} ms" for ms in (5, 10, 20))

    def longest(figures: list[float]) -> str:
        return " ".join(f"{one:.1f}" for one in figures[:5]) or "none"

    return (
        f"turns {len(held):,}: {counts}; longest {longest(held)}, of the loop alone {longest(loop)}; "
        f"{len(collections)} collections over 1 ms: {longest(collections)} ms"
    )


def main() -> int:
    turns = Turns(Path(sys.argv[1]))
    signal.signal(signal.SIGUSR2, turns.toggle)
    gc.callbacks.append(turns.collected)
    run = trio.run

    def instrumented(function: Any, *args: Any, instruments: Any = (), **options: Any) -> Any:
        async def start() -> Any:
            if os.environ.get("BENCH_TURNS") == "wake":
                trio.lowlevel.spawn_system_task(turns.keep_awake)
            return await function(*args)

        return run(start, instruments=[*instruments, turns], **options)

    trio.run = instrumented  # type: ignore[assignment]
    serve_sockets = Poller._run_iteration

    def measured(poller: Poller) -> None:
        """Time the poller's own iterations, which run outside Trio's scheduler."""
        turns.after_io_wait(0)
        serve_sockets(poller)
        turns.before_io_wait(0)
        turns.after_io_wait(0)

    Poller._run_iteration = measured  # type: ignore[method-assign]
    return serve(sys.argv[2:])


if __name__ == "__main__":
    sys.exit(main())
