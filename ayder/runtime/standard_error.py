"""Keeps output that is not read, or that cannot be written, from blocking or stopping the process.

A write to a pipe, socket or terminal blocks once its reader stops. ``install`` therefore replaces ``sys.stderr`` with a stream
whose lines are buffered, and written by a thread. The descriptor itself cannot be made non-blocking, because other processes
share that flag. A regular file has no reader to wait for, and is still written directly.

When the buffer is half full, only lines of the audit log are accepted. When it is full, those are dropped too. So is any
line whose write fails, as on a full disk.
"""

from __future__ import annotations

import atexit
import io
import logging
import os
import select
import stat
import sys
import threading
import time
from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple, TextIO

import attrs

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

BUFFER_BYTES: Final = 1 << 20
EXIT_WAIT_S: Final = 2.0
_WARNING_S: Final = 600
"""How long ``/ready`` warns after a line was dropped."""

logger = logging.getLogger("ayder.node")


class _Line(NamedTuple):
    """A log event, which may include a traceback, or a line of other text."""

    data: bytes
    is_audit: bool


@attrs.define(eq=False)
class Dropped:
    """Counts the lines that were never written."""

    lines: int = 0
    """Lines that do not belong to the audit log."""
    audit_lines: int = 0
    last_at: float | None = None
    """The monotonic time of the last drop."""

    def add(self, *, is_audit: bool) -> None:
        if is_audit:
            self.audit_lines += 1
        else:
            self.lines += 1
        self.last_at = time.monotonic()

    def warnings(self) -> list[str]:
        """Return the warning for ``/ready``, if a line was dropped recently."""
        if self.last_at is None or time.monotonic() - self.last_at >= _WARNING_S:
            return []
        warning = (
            f"log lines were dropped in the last {_WARNING_S // 60} minutes, because standard error was not read or not writable "
            f"(since the start: {self.audit_lines} of the audit log, {self.lines} others); check the log collector or the disk"
        )
        return [warning]


dropped: Final = Dropped()
"""The counts for this process's standard error."""


class LineWriter(io.RawIOBase):
    """Writes lines to a descriptor in order, without making the caller wait for a reader. Safe to use from any thread."""

    def __init__(self, descriptor: int, counts: Dropped, *, has_reader: bool = True) -> None:
        self._has_reader = has_reader
        self._descriptor = descriptor
        self._dropped = counts
        self._lines: deque[_Line] = deque()
        self._size_bytes = 0
        """The size of the buffered lines, including those that are being written."""
        self._has_unreported_drops = False
        self._changed = threading.Condition()  # its lock is reentrant, and a finalizer may print while it is held
        if has_reader:
            threading.Thread(target=self._run, name="standard error", daemon=True).start()

    def fileno(self) -> int:
        return self._descriptor

    def writable(self) -> bool:
        return True

    def write(self, data: ReadableBuffer, /) -> int:
        line = bytes(data)
        self.add(line, is_audit=False)
        return len(line)

    def add(self, line: bytes, *, is_audit: bool) -> None:
        """Buffer a line, or drop it if there is no space for its kind. Without a reader, write it at once."""
        if not self._has_reader:
            if not self._write_all(line):
                self._dropped.add(is_audit=is_audit)
            return
        limit_bytes = BUFFER_BYTES if is_audit else BUFFER_BYTES // 2
        with self._changed:
            if self._size_bytes >= limit_bytes:
                self._dropped.add(is_audit=is_audit)
                self._has_unreported_drops = True
                return
            self._lines.append(_Line(line, is_audit))
            self._size_bytes += len(line)
            self._changed.notify_all()

    def drain(self, timeout_s: float) -> bool:
        """Wait until the buffer is empty, and return whether it is."""
        with self._changed:
            return self._changed.wait_for(lambda: not (self._size_bytes or self._has_unreported_drops), timeout_s)

    def _run(self) -> None:
        while True:
            lines = self._take()
            data = b"".join(line.data for line in lines)
            was_written = self._write_all(data)
            with self._changed:
                self._size_bytes -= len(data)
                if not was_written:
                    for line in lines:
                        self._dropped.add(is_audit=line.is_audit)
                must_report = self._has_unreported_drops and not self._lines
                self._changed.notify_all()
            if must_report:
                self._report_drops()

    def _report_drops(self) -> None:
        """Mark the gap in the log. The lock must not be held, because other threads take it while they hold a handler's."""
        totals = {"lines": self._dropped.lines, "audit_lines": self._dropped.audit_lines}
        logger.warning("log lines were dropped, because standard error was not read", extra=totals)
        with self._changed:
            self._has_unreported_drops = False
            self._changed.notify_all()

    def _take(self) -> list[_Line]:
        """Wait for lines, and return as many as a pipe accepts without mixing them with another process's output."""
        with self._changed:
            self._changed.wait_for(lambda: self._lines)
            lines = [self._lines.popleft()]
            size_bytes = len(lines[0].data)
            while self._lines and size_bytes + len(self._lines[0].data) <= select.PIPE_BUF:
                lines.append(self._lines.popleft())
                size_bytes += len(lines[-1].data)
        return lines

    def _write_all(self, data: bytes) -> bool:
        """Write the data, however long that takes. Return ``False`` on an error, as when the reader has exited."""
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # another process has made the descriptor non-blocking
                select.select([], [self._descriptor], [])
            except OSError:
                return False
        return True


def install() -> LineWriter | None:
    """Protect ``sys.stderr`` from now on, and return its writer, or ``None`` if the program captures the stream. Idempotent."""
    original = sys.stderr
    sys.stderr = _protected(original, dropped)
    for existing in logging.root.manager.loggerDict.values():  # hypercorn's logger has a handler of its own
        for handler in getattr(existing, "handlers", ()):
            if isinstance(handler, logging.StreamHandler) and handler.stream is original:
                handler.setStream(sys.stderr)
    return _writer_of(sys.stderr)


def standard_output() -> TextIO:
    """Return a protected stream for text that belongs on standard output. After ``2>&1``, that is the buffered ``sys.stderr``."""
    both_have_readers = _has_reader(sys.stdout) and _has_reader(sys.stderr)
    if both_have_readers and os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno()):
        return sys.stderr
    sys.stdout = _protected(sys.stdout, Dropped())
    return sys.stdout


def _protected(stream: TextIO, counts: Dropped) -> TextIO:
    """Return a replacement for a standard stream that neither blocks nor raises, or the stream if it needs none."""
    has_reader = _has_reader(stream)
    is_inherited = stream in {sys.__stdout__, sys.__stderr__} - {None}  # a closed one is None
    if _writer_of(stream) is not None or not (has_reader or is_inherited):
        return stream
    writer = LineWriter(stream.fileno(), counts, has_reader=has_reader)
    atexit.register(writer.drain, EXIT_WAIT_S)
    return io.TextIOWrapper(writer, stream.encoding, "backslashreplace", line_buffering=True)  # type: ignore[type-var]


def _writer_of(stream: TextIO) -> LineWriter | None:
    buffer = getattr(stream, "buffer", None)
    return buffer if isinstance(buffer, LineWriter) else None


def _has_reader(stream: TextIO | None) -> bool:
    """Return whether a stream is a pipe, a socket or a terminal."""
    if stream is None:
        return False
    try:
        descriptor = stream.fileno()
        mode = os.fstat(descriptor).st_mode
    except (OSError, ValueError):  # it is closed, or is kept in memory
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or os.isatty(descriptor)
