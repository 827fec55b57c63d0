"""Scrubbing: periodically verifies the checksums of all files at rest, to find corruption while it can be repaired.

A pass reads each file once. After each step of about 1 MiB it pauses to respect the rate limit, and for longer while the disk
is busy. See ADR 0026, and ADR 0019 for how a node reacts to damage in its log.

Invariants: one step runs at a time. The pause for a busy disk is bounded, so a pass finishes even on a node that is always
busy. A damaged file does not end the pass.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Generator, Iterator, Sequence

import attrs
import trio

from ayder.model.errors import CorruptLog
from ayder.storage.interface import Scrub
from ayder.supervision import Supervisor

logger = logging.getLogger("ayder.scrubber")

_FIRST_PASS_S = 60.0
_RECHECK_INTERVAL_S = 3600.0
"""Interval, in seconds, at which damaged files are rechecked between passes."""
_BUSY_PAUSE_S = 0.05
_BUSY_PAUSES = 20


@attrs.define(eq=False, repr=False, slots=False, kw_only=True)
class Scrubber:
    """The scrub loop and its findings.

    ``clock_ms`` is the wall clock, and ``busy`` returns whether the disk has more urgent work. Each of ``sources`` is called
    in a worker thread at the start of a pass to list files.
    """

    _interval_s: float
    _bytes_per_second: int
    _clock_ms: Callable[[], int]
    _busy: Callable[[], bool]
    _sources: Sequence[Callable[[], list[Scrub]]]
    _supervisor: Supervisor

    def __attrs_post_init__(self) -> None:
        self.damages: dict[str, str] = {}
        """A description of the damage by file name, kept until the file is repaired or deleted."""
        self.bytes_read = 0
        self.damages_found = 0
        self.last_pass_ms = 0
        """Unix time in milliseconds at which the last complete pass ended, or 0 if none has."""

    async def run(self) -> None:
        """Scrub periodically until cancelled, rechecking damaged files every hour. An interval of 0 disables scrubbing."""
        if not self._interval_s:
            return
        await trio.sleep(min(_FIRST_PASS_S, self._interval_s))
        due = trio.current_time()
        while True:
            if trio.current_time() >= due:
                due = trio.current_time() + self._interval_s
                await self.scrub()
            else:
                await self.recheck_damaged()
            wait_s = max(0.0, due - trio.current_time())
            await trio.sleep(min(wait_s, _RECHECK_INTERVAL_S) if self.damages else wait_s)

    async def scrub(self) -> None:
        """Make one pass over all files."""
        files = await self._files()
        for file in files:
            await self._read(file)
        self._forget_gone(files)
        self.last_pass_ms = self._clock_ms()
        logger.info("scrubbed", extra={"files": len(files), "damaged": len(self.damages)})

    async def recheck_damaged(self) -> None:
        """Read the damaged files again, and clear the findings for those that are now intact or deleted."""
        files = await self._files()
        self._forget_gone(files)
        for file in files:
            if file.name in self.damages:
                await self._read(file)

    async def _files(self) -> list[Scrub]:
        return await trio.to_thread.run_sync(lambda: [file for source in self._sources for file in source()])

    def _forget_gone(self, files: list[Scrub]) -> None:
        for name in self.damages.keys() - {file.name for file in files}:
            del self.damages[name]

    async def _read(self, file: Scrub) -> None:
        """Read one file and note whether it is damaged. After an unexpected error, the next pass reads it again."""
        with self._supervisor.contain("scrub", file.name):
            await self._verify(file)

    async def _verify(self, file: Scrub) -> None:
        steps = file.steps()
        try:
            while (read := await trio.to_thread.run_sync(_step, steps)) is not None:
                self.bytes_read += read
                await self._pause(read)
        except CorruptLog as damage:
            self._note_damage(file.name, str(damage))
        except OSError as error:
            if error.errno == errno.EIO:
                self._note_damage(file.name, f"{file.name}: {error}")
            else:
                logger.warning("could not read a file while scrubbing", extra={"file": file.name, "reason": str(error)})
        else:
            self.damages.pop(file.name, None)
        finally:
            if isinstance(steps, Generator):
                steps.close()

    def _note_damage(self, name: str, description: str) -> None:
        if name not in self.damages:
            self.damages_found += 1
            logger.error("scrubbing found a damaged file", extra={"file": name, "damage": description})
        self.damages[name] = description

    async def _pause(self, read: int) -> None:
        await trio.sleep(read / self._bytes_per_second)
        for _ in range(_BUSY_PAUSES):
            if not self._busy():
                return
            await trio.sleep(_BUSY_PAUSE_S)


def _step(steps: Iterator[int]) -> int | None:
    return next(steps, None)
