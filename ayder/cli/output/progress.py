"""Shows progress and summaries on standard error, and formats numbers for display."""

from __future__ import annotations

import sys
import time
from typing import Final

from ayder.cli.environment import is_terminal
from ayder.formats.printable import printable

_SILENT_S: Final = 1.0
"""Seconds before progress is first shown."""
_STEP_S: Final = 0.2


def amount(number: float) -> str:
    """Format a number with thousands separators, such as ``1,204,000``."""
    return f"{number:,.0f}"


def bytes_text(size: float) -> str:
    """Format a size in decimal units, such as ``76 MB``."""
    for unit in ("B", "kB", "MB", "GB"):
        if size < 999.5:
            return f"{size:.0f} {unit}" if unit == "B" or size >= 99.5 else f"{size:.3g} {unit}"
        size /= 1000
    return f"{size:,.3g} TB"


def counted(number: int, noun: str) -> str:
    """Format a count, such as ``1 queue`` or ``2,500 queues``."""
    return f"{amount(number)} {noun}{'' if number == 1 else 's'}"


def records_text(number: int) -> str:
    return counted(number, "record")


def say(text: str) -> None:
    """Print a message to standard error as one line, escaping control characters, because it may quote stored text."""
    print(f"ayder: {printable(text)}", file=sys.stderr, flush=True)


def warn(text: str) -> None:
    say(f"warning: {text}")


class Progress:
    """Counts bytes, and items if ``what`` names them. On a terminal, it shows a progress line after the first second."""

    def __init__(self, what: str = "", *, quiet: bool) -> None:
        self.count = 0
        self.size = 0
        self._what = what
        self._quiet = quiet
        self._shows = is_terminal() and not quiet
        self._began = time.monotonic()
        self._next = self._began + _SILENT_S
        self._width = 0

    def add(self, count: int, size: int) -> None:
        self.count += count
        self.size += size
        if self._shows and (now := time.monotonic()) >= self._next:
            self._next = now + _STEP_S
            line = " · ".join(self._stats(now))
            print(f"\r{line:<{self._width}}", end="", file=sys.stderr, flush=True)
            self._width = len(line)

    def end(self, summary: str) -> None:
        """Replace the progress line with a summary, adding the rate and size if the command ran for a second or more."""
        self.clear()
        if not self._quiet:
            now = time.monotonic()
            if now - self._began >= _SILENT_S:
                summary = " · ".join([summary, *self._stats(now)[1:]])
            print(summary, file=sys.stderr)

    def clear(self) -> None:
        if self._width:
            print(f"\r{'':<{self._width}}\r", end="", file=sys.stderr, flush=True)
            self._width = 0

    def _stats(self, now: float) -> list[str]:
        rate = self.count / (now - self._began)
        stats = [f"{amount(self.count)} {self._what}"] if self._what else []
        if rate > 1:
            stats.append(f"{amount(rate)} {self._what}/s")
        return [*stats, bytes_text(self.size)] if self.size else stats
