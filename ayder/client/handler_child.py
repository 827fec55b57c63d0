"""The program in a child process of ``Queue.run(processes=True)``. ``handler_processes.py`` describes its messages."""

from __future__ import annotations

import fcntl
import io
import os
import pickle
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from dataclasses import replace
from importlib.machinery import SourceFileLoader
from multiprocessing.connection import Connection
from types import ModuleType
from typing import Any, TypeAlias, TypeVar

from ayder.client import tracing
from ayder.client.attempts import reject_unfinished
from ayder.client.blocking_backend import BlockingBackend
from ayder.client.client import new_session
from ayder.client.errors import AyderError
from ayder.client.failures import STOP_SIGNALS, ChildFailure, describe, frames_of, may_be_shutdown, subprocess_usage
from ayder.client.handler_processes import Setup, importing_handler
from ayder.client.plans import Blocks, Plan
from ayder.client.queues import Job, Queue
from ayder.client.records import Record
from ayder.client.retry_policy import Call, RetryPolicy, json_of

T = TypeVar("T")
Handler: TypeAlias = Callable[[Job[Blocks]], object]
_MAIN_ALIAS = "__mp_main__"
"""The name under which the worker's script is imported, as in ``multiprocessing``."""


class _Parent:
    """The connection to the worker, for the duration of one job. The handler's threads may share it."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._lock = threading.Lock()
        self._is_done = False

    def ask(self, kind: str, content: object) -> Any:
        with self._lock:
            if self._is_done:
                raise RuntimeError("a job cannot be used after its handler has returned")
            self._connection.send((kind, content))
            return self._connection.recv()

    def finish(self, failure: ChildFailure | None) -> None:
        for stream in (sys.stdout, sys.stderr):  # a later job may get this process killed
            with suppress(OSError, ValueError, AttributeError):
                stream.flush()
        with self._lock:
            self._is_done = True
            self._connection.send(("done", failure))


class _ForwardingPolicy(RetryPolicy):
    """Has the worker send each request, with its own addresses, token and retries."""

    def __init__(self, parent: _Parent) -> None:
        self.now = time.monotonic
        self._parent = parent

    def execute(self, call: Call[T]) -> Plan[T]:
        yield from ()  # makes this method a generator
        reply = self._parent.ask("call", replace(call, result=json_of))  # its own ``result`` may be impossible to pickle
        if isinstance(reply, AyderError):
            raise reply
        return call.result(reply)


class _ChildJob(Job[Blocks]):
    """A copy of the worker's job. It sends every change of its outcome to the original, and reads ``lost`` from there."""

    _parent: _Parent | None = None

    def __init__(
        self, parent: _Parent, group: str, record: Record, receipt: str, attempt: int, partitions: frozenset[int] | None
    ) -> None:
        session = new_session(BlockingBackend(), _ForwardingPolicy(parent))
        super().__init__(session, Queue(session, record.topic, group), 0.0, record, receipt, attempt)
        self.partitions = partitions
        self.is_managed = True
        self._parent = parent

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if name in self._OUTCOME_ATTRIBUTES and self._parent is not None:
            self._parent.ask("set", (name, value))

    def __getattribute__(self, name: str) -> Any:
        if name == "lost" and self._parent is not None:
            return self._parent.ask("get", name)
        return super().__getattribute__(name)


class _HandlerUnpickler(pickle.Unpickler):
    """Loads the handler, and imports the worker's script only if the handler is defined there."""

    def __init__(self, setup: Setup) -> None:
        super().__init__(io.BytesIO(setup.pickled_handler))
        self._main_file = setup.main_file
        self._main_package = setup.main_package

    def find_class(self, module: str, name: str) -> Any:
        if module in ("__main__", _MAIN_ALIAS) and self._main_file:
            script = ModuleType(_MAIN_ALIAS)
            script.__file__ = self._main_file
            script.__package__ = self._main_package
            sys.modules["__main__"] = sys.modules[_MAIN_ALIAS] = script
            SourceFileLoader(_MAIN_ALIAS, self._main_file).exec_module(script)
            self._main_file = None
        return super().find_class(module, name)


def main() -> None:
    descriptor, parent_sentinel = map(int, sys.argv[1:3])
    os.set_inheritable(descriptor, False)
    _die_with_parent(parent_sentinel)
    _ignore_stop_signals()

    with Connection(descriptor) as connection, suppress(EOFError, ConnectionError):
        handler = _load_handler(_Parent(connection), connection.recv())
        if handler is None:
            return
        for *fields, trace_headers in iter(connection.recv, None):
            parent = _Parent(connection)
            failure = copy_context().run(_call, handler, _ChildJob(parent, *fields), trace_headers)
            parent.finish(failure)


def _die_with_parent(sentinel: int) -> None:
    """Have this process group killed when the worker's end of the pipe ``sentinel`` is closed."""
    if sys.platform == "linux":  # the kernel can do it, even while a handler holds the GIL
        fcntl.fcntl(sentinel, fcntl.F_SETOWN, -os.getpid())
        fcntl.fcntl(sentinel, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(sentinel, fcntl.F_SETFL, os.O_ASYNC)

    def watch() -> None:
        os.read(sentinel, 1)
        os.killpg(os.getpid(), signal.SIGKILL)

    threading.Thread(target=watch, name="ayder parent watcher", daemon=True).start()


def _ignore_stop_signals() -> None:
    """Let the job use its grace period when a service manager signals every process. Subprocesses would inherit ``SIG_IGN``."""

    def restore() -> None:
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_DFL)

    for number in STOP_SIGNALS:
        signal.signal(number, lambda _number, _frame: None)
    os.register_at_fork(after_in_child=restore)


def _load_handler(parent: _Parent, setup: Setup) -> Handler | None:
    sys.argv = setup.argv
    importing_handler.set()
    try:
        handler: Handler = _HandlerUnpickler(setup).load()
    except (Exception, SystemExit) as error:
        parent.finish(_failure_of(error))
        return None
    importing_handler.clear()
    parent.finish(None)
    return handler


def _call(handler: Handler, job: _ChildJob, trace_headers: dict[str, str]) -> ChildFailure | None:
    pid = os.getpid()
    usage_before = subprocess_usage()
    failure = None
    try:
        tracing.continue_trace(trace_headers)
        reject_unfinished(handler(job))
    except BaseException as error:
        if os.getpid() != pid:
            raise
        failure = _failure_of(error)
        failure.may_be_shutdown = may_be_shutdown(error, usage_before)
    if os.getpid() != pid:  # a process that the handler has forked must not report an outcome too
        sys.exit()
    return failure


def _failure_of(error: BaseException) -> ChildFailure:
    failure = ChildFailure(describe(error), frames_of(error))
    failure.is_exit = isinstance(error, SystemExit)
    failure.add_note("In the child process:\n" + "".join(traceback.format_exception(error)).rstrip())
    return failure
