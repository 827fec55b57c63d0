"""Turns every failure that a node contains into a test failure, so that supervision hides no bug.

In-process nodes are observed through their logger, and node processes through their log files. ``Server`` and
``ayder.client.testing.Node`` are watched automatically; call ``watch_log`` for any other process. A test that causes such a
failure on purpose is marked ``contained_failures``.
"""

from __future__ import annotations

import contextlib
import logging
import re
import signal
from collections.abc import Iterator
from pathlib import Path

from ayder.client.testing import Node

__all__ = ["check_log", "checked", "watch_log"]

LOGGER = "ayder.supervision"
_EVENT = re.compile(rf'^.*(?: error +{LOGGER} |"logger": "{LOGGER}").*(?:\n    .*)*', re.MULTILINE)
"""An event in the text or the JSON format, with its traceback."""

_watched: dict[Path, int] = {}
"""The logs of running processes, and how many bytes of each have been checked."""
_found: list[str] = []
_is_expected = False


class _Recorder(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        _found.append(self.format(record))


def watch_log(path: Path) -> None:
    """Check whatever a node process appends to this file from now on, at the end of each test and in ``check_log``."""
    _watched.setdefault(path, path.stat().st_size if path.exists() else 0)


def check_log(path: Path) -> list[str]:
    """Stop watching the log of a process that has ended. Return its unexpected failures, which also fail the test."""
    found = _read_new(path)
    _watched.pop(path, None)
    return [] if _is_expected else found


def _read_new(path: Path) -> list[str]:
    if (start := _watched.get(path)) is None:
        return []
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        file.seek(start)
        data = file.read()
        _watched[path] = start + len(data)
        found = [f"{path}: {event}" for event in _EVENT.findall(data.decode(errors="replace"))]
        _found.extend(found)
        return found
    del _watched[path]
    return []


@contextlib.contextmanager
def checked(*, is_expected: bool) -> Iterator[None]:
    """Raise ``AssertionError`` at the end if a node has contained a failure since the previous such block."""
    global _is_expected
    before, _is_expected = _is_expected, is_expected
    try:
        yield
    finally:
        for path in list(_watched):
            _read_new(path)
        found, _found[:], _is_expected = list(_found), [], before
    assert is_expected or not found, "a node contained a failure:\n" + "\n".join(found)


_spawn, _end = Node.spawn, Node._end


def _spawn_and_watch(node: Node) -> None:
    log = node._directory.with_suffix(".log")
    check_log(log)  # before it is truncated
    _spawn(node)
    _watched[log] = 0


def _end_and_check(node: Node, number: signal.Signals) -> None:
    _end(node, number)
    check_log(node._directory.with_suffix(".log"))  # before its directory is removed


Node.spawn, Node._end = _spawn_and_watch, _end_and_check  # type: ignore[method-assign, assignment]
_recorder = _Recorder()
_recorder.setFormatter(logging.Formatter("task=%(task)s subject=%(subject)s"))
logging.getLogger(LOGGER).addHandler(_recorder)
logging.getLogger(LOGGER).setLevel(logging.ERROR)  # whatever level a test gives the root logger
