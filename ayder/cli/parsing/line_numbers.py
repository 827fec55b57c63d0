"""Finds the line of the input from which a record came, for error messages."""

from __future__ import annotations

from codecs import BOM_UTF8
from collections import deque


class LineNumbers:
    """Maps the numbers of records to those of lines, which differ by the empty lines. Both count from 1."""

    def __init__(self, *, strips_marks: bool) -> None:
        """``strips_marks`` says whether a line with only a byte-order mark is empty."""
        self._empty = {b"", b"\r", BOM_UTF8, BOM_UTF8 + b"\r"} if strips_marks else {b"", b"\r"}
        self._records = 0
        self._lines = 0
        self._starts = deque([(1, 1)])
        """The record and line with which each run of lines without an empty one starts."""
        self.is_known = True
        """False once the input has had records that are not lines, as in a JSON array."""

    def add(self, lines: list[bytes]) -> None:
        """Count the next lines of the input, including the empty ones."""
        for line in lines:
            self._lines += 1
            if line not in self._empty:
                self._records += 1
                continue
            if self._starts[-1][0] == self._records + 1:
                self._starts.pop()
            self._starts.append((self._records + 1, self._lines + 1))

    def add_row(self, line: int) -> None:
        """Count the next record of a CSV file, whose parser has already found its line."""
        self._records += 1
        if line != self._lines + 1:
            self._starts.append((self._records, line))
        self._lines = line

    def forget_before(self, record: int) -> None:
        """Free the memory for earlier records, because a pipe may never end."""
        while len(self._starts) > 1 and self._starts[1][0] <= record:
            self._starts.popleft()

    def line_of(self, record: int) -> int | None:
        """Return the line of a record, or ``None`` if it is not known to be a line."""
        if self.is_known and record <= self._records:
            for first_record, first_line in reversed(self._starts):
                if first_record <= record:
                    return first_line + record - first_record
        return None
