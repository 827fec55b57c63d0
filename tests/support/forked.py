"""Node processes forked from an interpreter that has imported ayder already, which spares each half a second of processor time.

Owns: ``Forked``, as much of ``subprocess.Popen`` as tests of whole nodes use, and the interpreter behind it, one for each test
process. Must not know: what a node is told.

That interpreter has one thread and no state but its modules. For each node it forks a keeper, which forks the node, tells its
process number and later its exit code, and ends. The node runs ``-m ayder`` or ``-c CODE`` as a fresh interpreter would; that
``ayder`` starts by itself is for ``tests/system/test_cli.py`` and the examples.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import importlib
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from typing import Any, BinaryIO

__all__ = ["Forked", "can_fork"]

PRELOADED = ("ayder.__main__", "ayder.cli.serving", "ayder.http.serve", "tests.system.chaos.stream_points")
_NUMBER = struct.Struct("<i")
_LARGEST = 1 << 17
_LOST = -signal.SIGKILL
_FIRST = threading.Lock()
"""Threads that start their first nodes at the same moment get one interpreter, not two."""


def can_fork(words: Sequence[str]) -> bool:
    """Whether this command line is one of this interpreter that runs a node."""
    return words[0] == sys.executable and (words[1] == "-c" or list(words[1:3]) == ["-m", "ayder"])


class Forked:
    """A process in a group of its own."""

    def __init__(self, words: Sequence[str], *, stdout: BinaryIO, stderr: BinaryIO, env: Mapping[str, str]) -> None:
        self.returncode: int | None = None
        self._keeper, theirs = socket.socketpair()
        with _FIRST:
            orders = _interpreter()
        with theirs:
            order = json.dumps({"words": words[1:], "environment": dict(env)}).encode()
            socket.send_fds(orders, [order], [theirs.fileno(), stdout.fileno(), stderr.fileno()])
        self.pid = self._told(60.0)
        assert self.pid > 0, "the node was not started"

    def _told(self, seconds: float) -> int:
        self._keeper.settimeout(seconds)
        return int(_NUMBER.unpack(self._keeper.recv(_NUMBER.size) or _NUMBER.pack(_LOST))[0])

    def poll(self) -> int | None:
        """The exit code, or ``None`` while it runs."""
        if self.returncode is None:
            try:
                self.returncode = self._told(0.0)
            except BlockingIOError:
                return None
            self._keeper.close()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Until it has ended. Raises ``subprocess.TimeoutExpired``."""
        if self.returncode is None:
            try:
                self.returncode = self._told(timeout)  # type: ignore[arg-type]
            except TimeoutError:
                raise subprocess.TimeoutExpired(f"node {self.pid}", timeout or 0.0) from None
            self._keeper.close()
        return self.returncode

    def end(self) -> None:
        """By SIGKILL, if it still runs; returns when it has ended."""
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
            self.wait()


@functools.cache
def _interpreter() -> socket.socket:
    """Start the fork server and return the socket that takes its orders. The server exits when that socket is closed."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-m", __name__, str(theirs.fileno())]
        null = subprocess.DEVNULL
        process = subprocess.Popen(command, stdin=null, stdout=null, pass_fds=[theirs.fileno()], start_new_session=True)

    @atexit.register
    def stop() -> None:
        ours.close()
        process.wait(60)

    return ours


# -- in that interpreter ------------------------------------------------------------------------------------------------------
def _serve(orders: socket.socket) -> dict[str, Any] | None:
    """Fork for each order. Returns what to run in a node, and ``None`` in the interpreter itself when nobody is left to ask."""
    while True:
        order, descriptors, _, _ = socket.recv_fds(orders, _LARGEST, 3)
        if not order:
            return None
        if not os.fork():
            orders.close()
            if _keep(*descriptors):
                return dict(json.loads(order))
            os._exit(0)
        for descriptor in descriptors:
            os.close(descriptor)


def _keep(teller: int, stdout: int, stderr: int) -> bool:
    """Fork the node, where this returns ``True``; tell about it."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    pid = os.fork()
    with contextlib.suppress(PermissionError):  # the node runs another program already, and did this before
        os.setpgid(pid, pid)  # both do, so that neither goes on before it is so
    if not pid:
        os.close(teller)
        os.dup2(stdout, 1)
        os.dup2(stderr, 2)
        os.close(stdout)
        os.close(stderr)
        return True
    with socket.socket(fileno=teller) as tell:
        tell.sendall(_NUMBER.pack(pid))
        _, status = os.waitpid(pid, 0)
        tell.sendall(_NUMBER.pack(os.waitstatus_to_exitcode(status)))
    return False


def _become(words: list[str], environment: dict[str, str]) -> None:
    """Do what an interpreter does with this command line and environment."""
    os.environ.clear()
    os.environ.update(environment)
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(write_through=True)  # type: ignore[union-attr]
    code, arguments = words[1], words[2:]
    sys.argv = [words[0], *arguments]
    if words[0] == "-m":
        code = "import sys; from ayder.__main__ import main; sys.exit(main())"
    exec(compile(code, "<string>", "exec"), {"__name__": "__main__"})


def _main() -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # keepers are not waited for
    for name in PRELOADED:
        importlib.import_module(name)
    gc.collect()
    gc.freeze()
    order = _serve(socket.socket(fileno=int(sys.argv[1])))
    if order is not None:
        _become(**order)


if __name__ == "__main__":
    _main()
