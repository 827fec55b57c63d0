"""The worker's side of ``Queue.run(processes=True)``: it starts, reuses and kills the child processes.

A child is a new interpreter that runs ``handler_child.py``. It is not forked, because it would inherit the application's database
connections, and locks that other threads hold. It leads a process group, so killing it also kills its subprocesses.

The worker sends a child its ``Setup``, and then one job at a time. After each, it serves the child's messages until ``done``:

* ``("set", (name, value))`` changes an attribute of the job, as ``job.retry()`` does. The change thus survives a crash.
* ``("get", name)`` reads one.
* ``("call", request)`` sends a request of ``job.queue`` with the worker's client, whose TLS context cannot be pickled.
* ``("done", failure)`` ends the setup or the job, with a ``ChildFailure`` or ``None``.
"""

from __future__ import annotations

import math
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Pipe
from typing import Any, NamedTuple

from ayder.client import tracing
from ayder.client.attempts import Attempt, NotStarted
from ayder.client.background import CLEANUP_TIMEOUT_S
from ayder.client.errors import AyderError, OutcomeUnknown
from ayder.client.failures import STOP_SIGNALS, ChildFailure
from ayder.client.pool import POLL_S, Pool

START_TIMEOUT_S = 120.0
"""Maximum time, in seconds, that a child may take to import the handler. It does not count towards a job's timeout."""
RESTART_PAUSE_S = 1.0
_BOOTSTRAP = "import sys; sys.path[:] = sys.argv[3:]; from ayder.client.handler_child import main; main()"

importing_handler = threading.Event()
"""Set in a child while it imports the handler. A module that started a worker then would create processes without end."""


class Setup(NamedTuple):
    """The settings with which a child process imports the handler."""

    pickled_handler: bytes
    argv: list[str]
    main_file: str | None
    main_package: str | None


def _setup_for(handler: object) -> Setup:
    main = vars(sys.modules["__main__"])
    advice = "with processes=True, the handler must be importable: define it at the top level of a module"
    if getattr(handler, "__module__", None) == "__main__" and not os.path.isfile(main.get("__file__", "")):
        raise TypeError(advice)
    try:
        return Setup(pickle.dumps(handler), sys.argv, main.get("__file__"), main.get("__package__"))
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise TypeError(f"{advice} ({error})") from None


class _Child:
    """One child process."""

    def __init__(self) -> None:
        self.is_ready = False
        self.is_killed = False
        self._connection, connection = Pipe()
        # Nothing is written to this pipe. The child dies when it is closed, even if that is because the worker was killed.
        parent_sentinel, self._sentinel = Pipe(duplex=False)
        with connection, parent_sentinel:
            descriptors = [connection.fileno(), parent_sentinel.fileno()]
            command = [sys.executable, "-c", _BOOTSTRAP, *map(str, descriptors), *map(str, sys.path)]
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=descriptors, start_new_session=True)  # noqa: S603

    @property
    def is_alive(self) -> bool:
        return not self.is_killed and self._process.poll() is None

    def exchange(self, message: object, timeout: float = math.inf) -> tuple[str, Any]:
        """Send a message, and return the child's next one. Raises ``ChildFailure`` if the child dies or takes too long."""
        deadline = time.monotonic() + timeout
        with suppress(EOFError, OSError):
            self._connection.send(message)
            while self.is_alive and time.monotonic() < deadline:  # a process that it has forked may keep the connection open
                if self._connection.poll(POLL_S):
                    kind, content = self._connection.recv()
                    return kind, content

        self.wait(POLL_S)
        self.kill()
        status = self._process.wait()
        ending = f"did not respond within {timeout:g} s" if time.monotonic() >= deadline else _describe_exit(status)
        failure = ChildFailure(f"the handler's process {ending}", [])
        failure.may_be_shutdown = -status in STOP_SIGNALS
        raise failure

    def ask_to_exit(self) -> None:
        with suppress(OSError):
            self._connection.send(None)

    def wait(self, seconds: float) -> None:
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(seconds)

    def kill(self) -> None:
        if not self.is_killed:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self.is_killed = True

    def close(self) -> None:
        self.kill()
        self.wait(CLEANUP_TIMEOUT_S)
        self._connection.close()
        self._sentinel.close()


def _describe_exit(status: int) -> str:
    if status >= 0:
        return f"exited with status {status}"
    with suppress(ValueError):  # real-time signals have no names
        return f"was killed by signal {-status} ({signal.Signals(-status).name})"
    return f"was killed by signal {-status}"


class HandlerProcesses:
    """The children of one pool. They are started when needed, so there is at most one for each slot."""

    def __init__(self, pool: Pool[Any]) -> None:
        if os.name != "posix":
            raise NotImplementedError("processes=True is not supported on Windows")
        if importing_handler.is_set():
            raise RuntimeError('importing the handler starts a worker: call run() under `if __name__ == "__main__":`')
        self._pool = pool
        self._setup = _setup_for(pool.handler)
        self._lock = threading.Lock()
        self._idle: list[_Child] = []
        self._busy: dict[Attempt, _Child] = {}
        self._has_imported = False
        self._is_closed = False

    def call(self, attempt: Attempt) -> None:
        """Call the handler in a child, and wait for it. Raises ``ChildFailure`` or ``NotStarted``."""
        attempt.cancel = lambda: self._kill(attempt)
        try:
            child = self._ready_child(attempt)
            self._pool.start_timeout(attempt)
            job: Any = attempt.job
            trace_headers = tracing.current_headers(job.record.headers)
            fields = (job.queue.group, job.record, job.receipt, job.attempt, job.partitions)
            kind, content = child.exchange((*fields, trace_headers))
            while kind != "done":
                kind, content = child.exchange(self._serve(job, kind, content))
        finally:
            self._put_back(attempt)
        if content is not None:
            raise content

    def close(self) -> None:
        """End all children. The idle ones get a moment to run their ``atexit`` handlers."""
        with self._lock:
            self._is_closed = True
            busy = list(self._busy.values())
        for child in busy:
            child.kill()
        for child in self._idle:
            child.ask_to_exit()

        deadline = time.monotonic() + CLEANUP_TIMEOUT_S
        try:
            for child in busy + self._idle:
                child.wait(max(0.0, deadline - time.monotonic()))
        finally:
            for child in self._idle:
                child.close()

    def _ready_child(self, attempt: Attempt) -> _Child:
        """Return a child that has imported the handler. If none has ever managed to, stop the pool."""
        try:
            child = self._take(attempt)
            failure = None if child.is_ready else child.exchange(self._setup, START_TIMEOUT_S)[1]
        except (ChildFailure, OSError) as error:
            failure = error
        if failure is None:
            child.is_ready = self._has_imported = True
            return child

        text = f"cannot load the handler in a child process: {failure}"
        if not self._pool.stopped.is_set:
            time.sleep(RESTART_PAUSE_S)  # avoids a busy loop, and lets a signal that ended the child reach the worker too
        if not self._has_imported and not self._pool.stopped.is_set:
            fatal = RuntimeError(text)
            fatal.__cause__ = failure
            self._pool.stop(fatal)
        raise NotStarted(text)

    def _take(self, attempt: Attempt) -> _Child:
        with self._lock:
            if self._is_closed or attempt.outcomes:
                raise NotStarted("the worker is stopping")
            while self._idle and not self._idle[-1].is_alive:
                self._idle.pop().close()
            child = self._idle.pop() if self._idle else _Child()
            self._busy[attempt] = child
            return child

    def _put_back(self, attempt: Attempt) -> None:
        with self._lock:
            child = self._busy.pop(attempt, None)
            if child is None:
                return
            if child.is_ready and child.is_alive and not self._is_closed:
                self._idle.append(child)
                return
        child.close()

    def _kill(self, attempt: Attempt) -> None:
        with self._lock:  # so that the child cannot have moved on to another job
            if child := self._busy.get(attempt):
                child.kill()

    def _serve(self, job: object, kind: str, content: Any) -> object:
        """Act on a message from a child, and return the response."""
        if kind == "get":
            return getattr(job, content)
        if kind == "set":
            setattr(job, *content)
            return None

        session = self._pool.session
        try:
            return session.backend.run(session.policy.execute(replace(content, result=lambda reply: reply)))
        except AyderError as error:
            if isinstance(error, OutcomeUnknown):
                error.again = None  # it cannot be pickled
            return error
