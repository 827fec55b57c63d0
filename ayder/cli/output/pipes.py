"""Writes to a pipe, and reports how much of the output its reader has taken.

A write succeeds as soon as the data is in the pipe's buffer, which holds thousands of short lines. They are lost if the reader
exits. Linux tells a writer how much is still unread. Where the system reports nothing, written data counts as read.

A Unix socket counts as a pipe, because Node.js, ksh and systemd connect a program's output to one.

A text of up to ``PIPE_BUF`` bytes is never divided between writes, so that processes with the same output keep their lines whole.
"""

from __future__ import annotations

import errno
import fcntl
import os
import select
import socket
import stat
import sys
import termios
import time
from array import array
from collections import deque
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Final

_FIRST_PAUSE_S: Final = 0.0001
_MAX_PAUSE_S: Final = 0.02
"""No event says that a pipe has become empty, so it is polled, at intervals that double up to this."""


def output_pipe() -> Pipe | None:
    """Return standard output if it is a pipe."""
    try:
        return pipe_of(sys.stdout.fileno())
    except OSError:
        return None


def pipe_of(descriptor: int) -> Pipe | None:
    mode = os.fstat(descriptor).st_mode
    if stat.S_ISFIFO(mode):
        return Pipe(descriptor)
    if stat.S_ISSOCK(mode) and sys.platform == "linux":
        with socket.socket(fileno=os.dup(descriptor)) as copy:
            if copy.family == socket.AF_UNIX:
                return _UnixSocket(descriptor)
    return None


class Pipe:
    """The writing end of a pipe."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._has_refused_write = False

    def write_until_read(self, texts: Sequence[bytes]) -> Iterator[int]:
        """Write the texts, and yield how many of their bytes have been read whenever that grows, until all have.

        Raise ``BrokenPipeError`` if the reader exits first. Like a blocking write, this waits for as long as the reader takes.
        """
        pieces = deque(self._pieces(texts))
        poller = select.poll()
        poller.register(self._descriptor, select.POLLOUT)
        written = 0
        reported = 0
        pause_s = _FIRST_PAUSE_S
        while pieces or reported < written:
            ready = poller.poll(_MAX_PAUSE_S * 1000 if pieces else 0)
            is_closed = self._has_refused_write or any(events & (select.POLLERR | select.POLLHUP) for _, events in ready)
            if pieces and ready and not is_closed and self._write(pieces[0]):
                written += len(pieces.popleft())
            # This comes after the poll, so that it includes all that a reader took before it exited.
            read = written - self._unread_bytes()
            if read > reported:
                yield read
                reported = read
            elif is_closed:
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
            elif not pieces:
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, _MAX_PAUSE_S)

    def has_no_reader(self, wait_s: float) -> bool:
        """Return whether the reader has exited, or does so within ``wait_s`` seconds."""
        return self._has_refused_write or bool(self._failures(wait_s))

    def _failures(self, wait_s: float) -> int:
        """Return which of ``POLLERR`` and ``POLLHUP`` are set."""
        poller = select.poll()
        poller.register(self._descriptor, select.POLLERR | select.POLLHUP)
        return sum(events for _, events in poller.poll(wait_s * 1000))

    def _pieces(self, texts: Sequence[bytes]) -> Iterator[bytes]:
        """Yield the data of each write, which is no more than a writable pipe takes at once and without blocking."""
        piece = b""
        for part in _parts(texts):
            if len(piece) + len(part) > select.PIPE_BUF:
                yield piece
                piece = b""
            piece += part
        if piece:
            yield piece

    def _write(self, piece: bytes) -> bool:
        """Write all of a piece or nothing, and return which."""
        try:
            os.write(self._descriptor, piece)
        except BlockingIOError:
            return False
        except ConnectionError:
            self._has_refused_write = True
            return False
        return True

    def _unread_bytes(self) -> int:
        return _count(self._descriptor, termios.FIONREAD)


class _UnixSocket(Pipe):
    """A socket reports only the memory of the writes that have not been read completely, so each text is a write of its own."""

    def __init__(self, descriptor: int) -> None:
        super().__init__(descriptor)
        self._sizes = deque[int]()
        """The size of each write that is not known to have been read."""
        self._bytes = 0
        self._memory = 0

    def _pieces(self, texts: Sequence[bytes]) -> Iterator[bytes]:
        return _parts(texts)

    def _write(self, piece: bytes) -> bool:
        if not super()._write(piece):
            return False
        self._sizes.append(len(piece))
        self._bytes += len(piece)
        self._memory += _memory_of_write(len(piece))
        return True

    def _unread_bytes(self) -> int:
        memory = _count(self._descriptor, termios.TIOCOUTQ)
        # Closing a socket frees its unread data too, but first sets an error. A write that fails may have cleared that error.
        if self._has_refused_write or self._failures(0) & select.POLLERR:
            return self._bytes
        while self._sizes and self._memory - _memory_of_write(self._sizes[0]) >= memory:
            size = self._sizes.popleft()
            self._bytes -= size
            self._memory -= _memory_of_write(size)
        return self._bytes


@cache
def _memory_of_write(size: int) -> int:
    """Measure the memory that this kernel charges to a Unix socket for one write of at most ``PIPE_BUF`` bytes."""
    reader, writer = socket.socketpair()
    with reader, writer:
        writer.sendall(bytes(size))
        return _count(writer.fileno(), termios.TIOCOUTQ)


def _parts(texts: Sequence[bytes]) -> Iterator[bytes]:
    return (text[start : start + select.PIPE_BUF] for text in texts for start in range(0, len(text), select.PIPE_BUF))


def _count(descriptor: int, request: int) -> int:
    count = array("i", [0])
    fcntl.ioctl(descriptor, request, count)
    return count[0]
