"""Interprets a handler's exception: the reason to store with the job, and whether a shutdown may have caused it."""

from __future__ import annotations

import signal
import sys
import traceback
from collections.abc import Iterator
from contextlib import suppress

MAX_REASON_LENGTH = 1000
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_STOPPED_STATUSES = {status for number in STOP_SIGNALS for status in (-number, 128 + number)}
"""How ``subprocess`` and shells report that a process died of one of those signals."""
_MAX_SUMMARY_BYTES = 500
"""The part of a reason that the exception's message may take from its frames."""


class ChildFailure(Exception):
    """Stands for a handler's exception in a child process, which the worker may be unable to unpickle."""

    def __init__(self, summary: str, frames: list[str]) -> None:
        super().__init__(summary, frames)
        self.summary = summary
        self.frames = frames
        self.is_exit = False
        self.may_be_shutdown = False

    def __str__(self) -> str:
        return self.summary


def describe(error: BaseException) -> str:
    """Return the type and message of an exception."""
    if isinstance(error, ChildFailure):
        return error.summary
    with suppress(Exception):  # a faulty ``__str__`` must not hide the job's own exception
        return f"{type(error).__name__}: {error}"
    return type(error).__name__


def frames_of(error: BaseException) -> list[str]:
    """Return a line for each frame of a handler's exception, innermost last."""
    if isinstance(error, ChildFailure):
        return error.frames
    lines: list[str] = []
    for frame, line_number in traceback.walk_tb(error.__traceback__):
        is_worker_frame = not lines and frame.f_globals.get("__package__") == __package__
        if not is_worker_frame:
            lines.append(f'  File "{frame.f_code.co_filename}", line {line_number}, in {frame.f_code.co_name}')
    return lines


def describe_with_frames(error: BaseException) -> str:
    """Like ``describe``, but add as many of the innermost frames as fit in a reason. Nodes apply their limit to bytes."""
    summary = describe(error).encode(errors="backslashreplace")
    space = MAX_REASON_LENGTH - min(len(summary), _MAX_SUMMARY_BYTES)
    frames = b""
    for frame in reversed(frames_of(error)):
        line = b"\n" + frame.encode(errors="backslashreplace")
        if len(line) + len(frames) > space:
            break
        frames = line + frames
    return (summary[: MAX_REASON_LENGTH - len(frames)] + frames).decode(errors="ignore")


def subprocess_usage() -> object:
    """Return a value that changes whenever a subprocess of this process has ended and been waited for."""
    if sys.platform == "win32":
        return None
    import resource  # noqa: PLC0415 - Windows has none

    return resource.getrusage(resource.RUSAGE_CHILDREN)


def may_be_shutdown(error: BaseException, usage_before: object) -> bool:
    """Return whether a handler may have failed because SIGTERM or SIGINT ended its subprocess.

    An exit status in the exception or its causes decides. Many libraries raise an error without one, so it is otherwise enough
    that a subprocess has ended since ``subprocess_usage`` returned ``usage_before``. A mistake gives the job one more attempt.
    """
    if isinstance(error, ChildFailure):
        return error.may_be_shutdown

    statuses = set()
    for cause in _causes(error):
        if type(cause).__name__ == "BrokenProcessPool":  # raised before the pool has waited for its processes
            return True
        if isinstance(status := vars(cause).get("returncode"), int):
            statuses.add(status)
    if statuses:
        return bool(statuses & _STOPPED_STATUSES)
    return subprocess_usage() != usage_before


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception, and all those that it is chained to or contains."""
    pending: list[BaseException | None] = [error]
    seen = set()
    while pending:
        cause = pending.pop()
        if cause is None or id(cause) in seen:
            continue
        seen.add(id(cause))
        yield cause
        pending += [cause.__cause__, cause.__context__]
        if isinstance(cause, BaseExceptionGroup):
            pending += cause.exceptions
