"""Tells an interactive user why a command is retrying, instead of staying silent until ``--timeout``.

Retries are detected from the client library's debug log.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ayder.cli.output.progress import say

__all__ = ["report_retries"]

_SILENT_S: Final = 0.5
"""Seconds of retrying before the user is told. A leader election usually finishes sooner."""


@contextmanager
def report_retries(limit: str) -> Iterator[None]:
    """Tell the user about retries that happen inside the ``with`` block. ``limit`` is the text given to ``--timeout``."""
    logger, reporter = logging.getLogger("ayder.client"), _RetryReporter(limit)
    before = logger.level
    logger.addHandler(reporter)
    logger.setLevel(logging.DEBUG)
    try:
        yield
    finally:
        logger.removeHandler(reporter)
        logger.setLevel(before)


class _RetryReporter(logging.Handler):
    def __init__(self, limit: str) -> None:
        super().__init__()
        self._limit = limit
        self._waited_s = 0.0
        self._has_reported = False

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING:
            print(record.getMessage(), file=sys.stderr)
            return
        _method, _path, pause, problem = record.args if isinstance(record.args, tuple) else (None,) * 4
        if not isinstance(pause, float):
            return
        self._waited_s += pause
        if self._waited_s >= _SILENT_S and not self._has_reported:
            self._has_reported = True
            say(f"{problem}. Retrying for up to {self._limit}; press Ctrl-C to cancel")
