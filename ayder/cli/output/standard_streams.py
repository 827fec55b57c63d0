"""Writes to standard output, and copes with standard streams that are closed, full or unable to encode some text."""

from __future__ import annotations

import io
import os
import select
import sys
from collections.abc import Sequence
from typing import TextIO

from ayder.formats.printable import printable


def prepare_streams() -> None:
    """Make the standard streams safe to use.

    Python sets a stream to ``None`` if its descriptor was closed at start-up. Such a stream is replaced by the null device,
    which for standard input and output is opened in the wrong direction, so that using them raises ``OSError``.
    """
    for name, flags, mode in (("stdin", os.O_WRONLY, "r"), ("stdout", os.O_RDONLY, "w"), ("stderr", os.O_WRONLY, "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, flags), mode))
    escape_unencodable_output()


def open_closed_descriptors() -> None:
    """Open the null device for each closed standard descriptor. A data file would otherwise get its number, and any output."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)


def escape_unencodable_output() -> None:
    """Print characters that the locale's encoding lacks as escapes, instead of failing."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="backslashreplace")


def write_bytes(data: bytes) -> None:
    """Write all of ``data`` to standard output and flush it, or raise ``OSError``."""
    sys.stdout.buffer.flush()
    # A thread that is blocked in a buffered write would keep the process from exiting, because it holds the buffer's lock.
    stream = getattr(sys.stdout.buffer, "raw", sys.stdout.buffer)
    rest = memoryview(data)
    while rest:  # A write may be partial.
        written: int | None = stream.write(rest)
        if written is None:
            select.select([], [sys.stdout], [])
        rest = rest[written or 0 :]
    stream.flush()


def write_row(*cells: str) -> None:
    """Write a line of tab-separated cells. Control characters are escaped only for a terminal, as ``ls`` does."""
    line = "\t".join(map(printable, cells) if sys.stdout.isatty() else cells) + "\n"
    try:
        write_bytes(os.fsencode(line))
    except UnicodeEncodeError:  # in a locale such as Latin-1
        write_bytes(line.encode(errors="surrogateescape"))


def is_output_closed(descriptors: Sequence[int] = (1, 2)) -> bool:
    """Return whether the standard output or error that child processes inherit is a pipe without a reader."""
    poller = select.poll()
    for descriptor in descriptors:
        poller.register(descriptor, select.POLLOUT)
    return any(events & (select.POLLERR | select.POLLHUP) and not os.isatty(descriptor) for descriptor, events in poller.poll(0))


def discard_output(stream: TextIO) -> None:
    """Redirect a stream that can no longer be written to the null device."""
    with open(os.devnull, "wb") as null:
        os.dup2(null.fileno(), stream.fileno())


def flush_or_discard() -> None:
    """Flush standard output and error. Drop what cannot be written, or Python would report it at exit and change the status."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            discard_output(stream)
