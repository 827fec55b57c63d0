"""A pipe that is full from the start, for a standard error that nobody reads."""

import contextlib
import os

from tests.support.waiting import HANG_S


class FullPipe:
    def __init__(self):
        self.reader, self.writer = os.pipe()
        self._filler_bytes = 0
        os.set_blocking(self.writer, False)
        with contextlib.suppress(BlockingIOError):
            while True:
                self._filler_bytes += os.write(self.writer, bytes(4096))
        os.set_blocking(self.writer, True)

    def read(self, writer):
        """Make space in the pipe, and return the lines that the writer had buffered."""
        while self._filler_bytes:
            self._filler_bytes -= len(os.read(self.reader, self._filler_bytes))
        assert writer.drain(HANG_S)
        os.set_blocking(self.reader, False)  # fail instead of hanging if nothing was written
        return os.read(self.reader, 1 << 16).decode().splitlines()
