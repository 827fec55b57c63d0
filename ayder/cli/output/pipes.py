"""Writes to a pipe, and reports how much of the output its reader has taken.

A write succeeds as soon as the data is in the pipe's buffer, which holds thousands of short lines. They are lost if the reader
exits. Linux tells a writer how many bytes are still unread. Where the system reports none, written data counts as read.
"""

from __future__ import annotations

import errno
import fcntl
import os
import select
import stat
import sys
import termios
import time
from array import array
from collections.abc import Iterator
from typing import Final

_FIRST_PAUSE_S: Final = 0.0001
_MAX_PAUSE_S: Final = 0.02
"""No event says that a pipe has become empty, so it is polled, at intervals that double up to this."""


def output_pipe() -> int | None:
    """Return the descriptor of standard output if it is a pipe."""
    try:
        descriptor = sys.stdout.fileno()
        return descriptor if stat.S_ISFIFO(os.fstat(descriptor).st_mode) else None
    except OSError:
        return None


def write_until_read(descriptor: int, text: bytes) -> Iterator[int]:
    """Write the text, and yield how many of its bytes have been read whenever that grows, until all have.

    Raise ``BrokenPipeError`` if the reader exits first. Like a blocking write, this waits for as long as the reader takes.
    """
    data = memoryview(text)
    poller = select.poll()
    poller.register(descriptor, select.POLLOUT)
    written = 0
    reported = 0
    pause_s = _FIRST_PAUSE_S
    while reported < len(data):
        is_writing = written < len(data)
        ready = poller.poll(_MAX_PAUSE_S * 1000 if is_writing else 0)
        is_closed = any(events & (select.POLLERR | select.POLLHUP) for _, events in ready)
        # This comes after the poll, so that it includes all that a reader took before it exited.
        read = written - _unread_bytes(descriptor)
        if read > reported:
            yield read
            reported = read
        elif is_closed:
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
        elif not is_writing:
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _MAX_PAUSE_S)
        elif ready:
            written += _write_some(descriptor, data[written:])


def has_no_reader(descriptor: int, wait_s: float) -> bool:
    """Return whether the pipe's reader has exited, or does so within ``wait_s`` seconds."""
    poller = select.poll()
    poller.register(descriptor, select.POLLERR | select.POLLHUP)
    return bool(poller.poll(wait_s * 1000))


def _write_some(descriptor: int, data: memoryview) -> int:
    """Write no more than a writable pipe takes without blocking. A closed pipe is left for the next poll to find."""
    try:
        return os.write(descriptor, data[: select.PIPE_BUF])
    except (BlockingIOError, BrokenPipeError):
        return 0


def _unread_bytes(descriptor: int) -> int:
    count = array("i", [0])
    fcntl.ioctl(descriptor, termios.FIONREAD, count)
    return count[0]
