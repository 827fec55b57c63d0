"""Runs users' programs, and supervises those that run under a lock or lease.

A supervised program gets its own process group, so that signals also reach the processes that it starts. Stopping it means one
SIGTERM, a grace period, and then SIGKILL. ``Supervisor.run`` returns only when the whole group has exited, so the caller can
then safely release the lock or lease.

A separate group is outside the shell's job control, so the supervisor acts as the shell: it forwards Ctrl-C and Ctrl-Z,
and makes the group the terminal's foreground group once the program tries to use the terminal.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final, Self

from ayder.cli.environment import environment
from ayder.cli.exit_codes import UsageError
from ayder.cli.parsing.values import duration_ms
from ayder.cli.runner import value_of
from ayder.client.requests.plans import StopSignal
from ayder.client.workers.failures import STOP_SIGNALS
from ayder.client.workers.stop_signals import StopRequests
from ayder.runtime.executable import is_forwarded_copy
from ayder.runtime.zombies import has_only_zombies

_GRACE_MS: Final = 10_000
"""Default time between SIGTERM and SIGKILL."""
_POLL_S: Final = 0.05
_LEFTOVER_S: Final = 0.25
"""Time between the program's exit and SIGTERM for the rest of its group. It lets ``tee`` finish in ``cmd > >(tee log)``."""
_KILL_WAIT_S: Final = 5.0
"""Maximum wait after SIGKILL, which cannot end a process that is stuck in the kernel or belongs to another user."""
_TERMINAL_ACCESS: Final = (signal.SIGTTIN, signal.SIGTTOU)
# A shell script: remember the last line read, and at the end of the input kill the process groups that it lists.
_WATCHDOG: Final = (
    "trap '' HUP INT TERM; while read -r line; do last=$line; done; for group in $last; do kill -s KILL -- -$group; done"
)


def add_grace_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--grace",
        metavar="TIME",
        type=value_of(duration_ms),
        default=_GRACE_MS,
        help="time between SIGTERM and SIGKILL when the program has to be stopped (default: 10s)",
    )


@contextmanager
def handle_signals(handle: Callable[[int], object], *numbers: signal.Signals) -> Iterator[None]:
    """Call ``handle`` for the given signals inside the ``with`` block, then restore the previous handlers."""

    def on_signal(number: int, _frame: object) -> None:
        is_copy = number in (signal.SIGINT, signal.SIGTERM) and is_forwarded_copy(number)
        if not is_copy:
            handle(number)

    before = {number: signal.signal(number, on_signal) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def start(program: Sequence[str], value: bytes | None = None, **variables: str) -> subprocess.Popen[bytes]:
    """Start an unsupervised program with extra environment variables. ``value`` is its standard input; ``None`` inherits ours."""
    return _spawn(program, value, variables, None)


def wait(process: subprocess.Popen[bytes], may_continue: Callable[[], bool] = lambda: True) -> int:
    """Wait for a process and return its shell-style exit code. Stop it when ``may_continue`` returns false."""
    return _Job(process).wait(lambda: None if may_continue() else _GRACE_MS / 1000)


def _spawn(
    program: Sequence[str], value: bytes | None, variables: Mapping[str, str], group: int | None
) -> subprocess.Popen[bytes]:
    # Keys may contain any byte, but environment variables cannot contain NUL.
    env = environment(**{name: text.replace("\0", "\\x00") for name, text in variables.items()})
    try:
        if value is None:
            return subprocess.Popen(program, env=env, process_group=group)  # noqa: S603  (the user's own)
        with tempfile.TemporaryFile() as file:  # A pipe would block if the program did not read it.
            file.write(value)
            file.seek(0)
            return subprocess.Popen(program, stdin=file, env=env, process_group=group)  # noqa: S603
    except OSError as error:
        reason = error.strerror
        if isinstance(error, FileNotFoundError) and os.path.isfile(program[0]):
            reason = (
                "the interpreter in its #! line does not exist; check that the file does not have Windows (CR LF) line endings"
            )
        raise UsageError(f"{program[0]}: {reason}") from None


class Supervisor:
    """Runs programs in their own process groups, and handles this process's signals inside its ``with`` block.

    SIGTERM and SIGHUP stop the programs, and SIGINT and SIGQUIT are forwarded to them. With ``lets_finish``, the first SIGTERM
    or SIGINT only sets ``stopped_by`` (although Ctrl-C is still forwarded), and a second one stops the programs, unless it is a
    copy of the first (``StopRequests``).

    Enter it in the main thread. ``run`` may be called from any thread.
    """

    def __init__(self, grace_s: float, *, lets_finish: bool = False) -> None:
        self.stopped_by = 0
        """The first signal that asked this process to stop, or 0."""
        self.stopped = StopSignal()
        """Set together with ``stopped_by``."""
        self.is_terminating = False
        """Whether a signal requires running programs to be stopped."""
        self._grace_s = grace_s
        self._lets_finish = lets_finish
        self._stop_requests = StopRequests()
        self._groups: frozenset[int] = frozenset()
        """Replaced instead of modified, because signal handlers read it without the lock."""
        self._lock = threading.Lock()
        self._closing = ExitStack()

    def __enter__(self) -> Self:
        self._watchdog = self._closing.enter_context(Watchdog())
        # nohup ignores SIGHUP, and shells ignore SIGQUIT for background commands.
        optional = [number for number in (signal.SIGHUP, signal.SIGQUIT) if signal.getsignal(number) != signal.SIG_IGN]
        self._closing.enter_context(handle_signals(self._on_signal, signal.SIGINT, signal.SIGTERM, *optional))
        self._closing.enter_context(handle_signals(self._suspend, signal.SIGTSTP, *_TERMINAL_ACCESS))
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.close()

    def run(
        self,
        program: Sequence[str],
        value: bytes | None,
        variables: Mapping[str, str],
        is_held: Callable[[], bool],
        ttl_s: float,
        must_stop: Callable[[], bool] = lambda: False,
    ) -> int:
        """Run a program until its whole process group has exited, and return the program's shell-style exit code.

        ``value`` is its standard input, and ``variables`` are added to its environment. It runs under a lock or lease that lasts
        ``ttl_s`` seconds. If renewals fail, ``is_held`` returns false while a third of that time is left. The program then gets
        SIGTERM, and SIGKILL at most a quarter of ``ttl_s`` later, so that it is gone before the lock or lease expires.
        It is also stopped, with the usual grace period, once ``must_stop`` returns true.
        """

        def grace() -> float | None:
            if not is_held():
                return min(self._grace_s, ttl_s / 4)
            return self._grace_s if must_stop() or self.is_terminating else None

        process = _spawn(program, value, variables, 0)
        job = _Job(process, self._grace_s)
        self._update_groups(lambda groups: groups | {process.pid})
        try:
            code = job.wait(grace)
        except BaseException:
            signal_group(process.pid, signal.SIGKILL)
            raise
        finally:
            self._update_groups(lambda groups: groups - {process.pid})
            had_terminal = job.return_terminal()
        if had_terminal and code == 128 + signal.SIGINT:  # Ctrl-C reached only the program, but is meant for its callers too.
            signal_group(os.getpgrp(), signal.SIGINT)
        return code

    def _update_groups(self, change: Callable[[frozenset[int]], frozenset[int]]) -> None:
        with self._lock:
            self._groups = change(self._groups)
            self._watchdog.watch(self._groups)

    def _on_signal(self, number: int) -> None:
        if self._lets_finish and number in STOP_SIGNALS and self._stop_requests.is_copy(number):
            return
        is_repeated = bool(self.stopped_by)
        self.stopped_by = self.stopped_by or number
        self.stopped.set()
        # Normally SIGTERM stops the programs. With ``lets_finish``, any second signal does instead.
        terminates = is_repeated if self._lets_finish else number == signal.SIGTERM
        if terminates or number == signal.SIGHUP:
            self.is_terminating = True
        elif number != signal.SIGTERM:
            # With ``lets_finish``, the signal is forwarded only if it may have come from the keyboard.
            may_forward = not self._lets_finish or foreground_group() == os.getpgrp()
            if may_forward:
                self._signal_all(number)

    def _suspend(self, number: int) -> None:
        """Suspend the programs along with this process, which cannot renew their lock or leases in the meantime."""
        self._signal_all(signal.SIGSTOP)
        handler = signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
        signal.signal(number, handler)
        self._signal_all(signal.SIGCONT)

    def _signal_all(self, number: int) -> None:
        for group in self._groups:
            signal_group(group, number)


class _Job:
    """A running program, together with the rest of its process group if it leads one.

    It is *running* until ``_terminate`` sends SIGTERM and sets ``_kill_at``. It is then *stopping*, and gets SIGKILL at that
    time. Processes that outlive the program itself are stopped in the same way.
    """

    def __init__(self, process: subprocess.Popen[bytes], grace_s: float = _GRACE_MS / 1000) -> None:
        self._process = process
        self._grace_s = grace_s
        self._kill_at = math.inf
        self._wants_terminal = False
        self._was_given_terminal = False

    def wait(self, grace: Callable[[], float | None]) -> int:
        """Wait until the whole process group has exited, and return the program's shell-style exit code.

        ``grace`` is polled. If it returns a number instead of ``None``, send SIGTERM, and SIGKILL that many seconds later.
        """
        pause_s = 0.0005
        exited_at = math.inf
        while True:
            if self._has_exited():
                exited_at = min(exited_at, time.monotonic())
                if not has_members(self._process.pid) or time.monotonic() > self._kill_at + _KILL_WAIT_S:
                    code = self._process.returncode
                    return code if code >= 0 else 128 - code
            if (grace_s := grace()) is not None:
                self._terminate(grace_s)
            if time.monotonic() > exited_at + _LEFTOVER_S:
                self._terminate(self._grace_s)
            if time.monotonic() >= self._kill_at:
                self._send(signal.SIGKILL)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _POLL_S)

    def return_terminal(self) -> bool:
        """Make this process's group the foreground group again. Return whether the program had the terminal."""
        has_terminal = self._was_given_terminal and foreground_group() == self._process.pid
        if has_terminal:
            set_foreground_group(os.getpgrp())
        return has_terminal

    def _terminate(self, grace_s: float) -> None:
        if self._kill_at == math.inf:
            self._send(signal.SIGTERM)
            self._send(signal.SIGCONT)  # A suspended process cannot handle SIGTERM.
        self._kill_at = min(self._kill_at, time.monotonic() + grace_s)

    def _send(self, number: int) -> None:
        if not signal_group(self._process.pid, number) and self._process.returncode is None:
            with suppress(OSError):
                os.kill(self._process.pid, number)

    def _has_exited(self) -> bool:
        """Return whether the program itself has exited, and perform job control if the terminal has suspended it."""
        if self._process.returncode is not None:
            return True
        try:
            pid, status = os.waitpid(self._process.pid, os.WNOHANG | os.WUNTRACED)
        except ChildProcessError:  # SIGCHLD is ignored, so the status is lost.
            return self._process.poll() is not None
        if pid and not os.WIFSTOPPED(status):
            self._process.returncode = os.waitstatus_to_exitcode(status)
            return True
        if pid and os.WSTOPSIG(status) == signal.SIGTSTP and self.return_terminal():
            signal_group(os.getpgrp(), signal.SIGTSTP)  # Ctrl-Z reached only the program.
        elif pid and os.WSTOPSIG(status) in _TERMINAL_ACCESS:
            self._wants_terminal = True
        if self._wants_terminal:
            self._give_terminal()
        return False

    def _give_terminal(self) -> None:
        """Resume the program in the foreground. It stays suspended while another group has the terminal."""
        if foreground_group() == os.getpgrp():
            set_foreground_group(self._process.pid)
            self._wants_terminal = False
            self._was_given_terminal = True
            self._send(signal.SIGCONT)


def signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group. Return whether any process received it."""
    try:
        os.killpg(group, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def has_members(group: int) -> bool:
    """Return whether a process of the group is still running.

    Zombies do not count, because the first process of a container often does not reap them.
    """
    return signal_group(group, 0) and not has_only_zombies(group)


def foreground_group() -> int | None:
    """Return the foreground process group of the controlling terminal, or ``None`` if there is no terminal."""
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno())
    return None


def set_foreground_group(group: int) -> None:
    """Give the controlling terminal, if there is one, to a process group."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})  # SIGTTOU would suspend a caller in the background.
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        os.tcsetpgrp(terminal.fileno(), group)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


class Watchdog:
    """A shell process that kills the watched groups if this process dies, even of SIGKILL.

    It reads the current list of groups from a pipe, and acts when the pipe closes. Without ``/bin/sh``, nothing is watched.
    """

    def __enter__(self) -> Self:
        self._shell: subprocess.Popen[bytes] | None = None
        with suppress(OSError):
            self._shell = subprocess.Popen(  # noqa: S603  (a constant)
                ["/bin/sh", "-c", _WATCHDOG],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                bufsize=0,
                start_new_session=True,
            )
        return self

    def __exit__(self, *_: object) -> None:
        if self._shell is not None:
            self._shell.communicate()

    def watch(self, groups: Iterable[int]) -> None:
        """Replace the list of watched groups."""
        if self._shell is not None and self._shell.stdin is not None:
            with suppress(OSError):
                self._shell.stdin.write(" ".join(map(str, groups)).encode() + b"\n")
