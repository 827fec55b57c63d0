"""Runs a user's program while a lock or lease is held, and terminates the program if the lock or lease is lost."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from ayder.cli.environment import environment
from ayder.cli.exit_codes import UsageError

__all__ = ["handle_signals", "start", "wait"]

_POLL_S: Final = 0.1


@contextmanager
def handle_signals(handle: Callable[[int], object], *numbers: signal.Signals) -> Iterator[None]:
    """Call ``handle`` for the given signals inside the ``with`` block, then restore the previous handlers."""
    before = {number: signal.signal(number, lambda got, _: handle(got)) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def start(program: Sequence[str], value: bytes | None = None, **variables: str) -> subprocess.Popen[bytes]:
    """Start a program with extra environment variables. ``value`` is its standard input; ``None`` inherits ours."""
    try:
        if value is None:
            return subprocess.Popen(program, env=environment(**variables))  # noqa: S603  (the user's own)
        with tempfile.TemporaryFile() as file:  # A pipe would block if the program did not read it.
            file.write(value)
            file.seek(0)
            return subprocess.Popen(program, stdin=file, env=environment(**variables))  # noqa: S603
    except OSError as error:
        reason = error.strerror
        if isinstance(error, FileNotFoundError) and os.path.isfile(program[0]):
            reason = (
                "the interpreter in its #! line does not exist; check that the file does not have Windows (CR LF) line endings"
            )
        raise UsageError(f"{program[0]}: {reason}") from None


def wait(process: subprocess.Popen[bytes], may_continue: Callable[[], bool]) -> int:
    """Wait for a process and return its shell-style exit code. Terminate it when ``may_continue`` returns false."""
    while True:
        try:
            code = process.wait(_POLL_S)
            return code if code >= 0 else 128 - code
        except subprocess.TimeoutExpired:
            if not may_continue():
                process.terminate()
        except KeyboardInterrupt:  # The program received the signal too; let it clean up.
            pass
