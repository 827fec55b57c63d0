"""Start, stop and kill a server process, and read its output.

The output of each run is kept in ``life-N.out`` and ``life-N.err`` next to the data directory, and a failed test prints the
latest. Hypercorn runs its worker in a second process, so each server gets a process group and is killed as a group.
"""

from __future__ import annotations

import fcntl
import os
import re
import secrets
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Self

import attrs

from tests.support.contained_failures import check_log, watch_log
from tests.support.forked import Forked, can_fork
from tests.support.waiting import HANG_S

__all__ = ["SMALL", "Launch", "Server", "ServerDied", "by_hypercorn", "by_hypercorn_alone", "by_serve"]

FRONTENDS = os.environ.get("TEST_FRONTENDS", "")
"""The number of frontends that every node with sockets gets, unless its test chooses one. See ``frontends.py``."""

SMALL = {
    "storage.segment_bytes": "65536",
    "storage.segment_blocks": "50",
    "storage.preallocate_bytes": "65536",
    "storage.reserve_bytes": "65536",
    "logging.level": "debug",
}
"""Segments small enough that rolling, sealing and checkpointing happen many times a second."""


class ServerDied(Exception):
    """The process exited, or timed out, before it started serving."""


@attrs.frozen
class Launch:
    """One way to start a node: its command, its environment, and a pattern for the output line that gives its URL."""

    name: str
    command: Callable[[Path, Mapping[str, str]], Sequence[str]]
    environment: Callable[[Path, Mapping[str, str]], dict[str, str]]
    url: re.Pattern[str]
    may_fork: bool = True
    """Whether the fork server may run the command, which saves the time for imports."""


def _serve_command(data: Path, settings: Mapping[str, str]) -> list[str]:
    flags = [part for name, value in settings.items() for part in ("--set", f"{name}={value}")]
    return [sys.executable, "-m", "ayder", "serve", "--bind", "127.0.0.1:0", "--data", str(data), *flags]


def _hypercorn_command(_data: Path, _settings: Mapping[str, str]) -> list[str]:
    flags = ["--worker-class", "trio", "--bind", "127.0.0.1:0", "--graceful-timeout", "10"]
    return [sys.executable, "-m", "hypercorn", *flags, "ayder.http.asgi:app"]


def _one_process_command(data: Path, settings: Mapping[str, str]) -> list[str]:
    return [*_hypercorn_command(data, settings), "--workers", "0"]


def hypercorn_environment(data: Path, settings: Mapping[str, str]) -> dict[str, str]:
    all_settings = {"storage.data_dir": str(data), "auth.insecure_dev": "true", **settings}
    return {f"AYDER_{name.upper().replace('.', '__')}": value for name, value in all_settings.items()}


by_serve = Launch("serve", _serve_command, lambda _data, _settings: {}, re.compile(r"listens on (http://\S+)"))
_RUNNING = re.compile(r"Running on (http://\S+)")
by_hypercorn = Launch("hypercorn", _hypercorn_command, hypercorn_environment, _RUNNING)
by_hypercorn_alone = Launch("hypercorn-alone", _one_process_command, hypercorn_environment, _RUNNING)
"""Hypercorn without its parent process, which exits with 0 even if the worker failed (Hypercorn 0.18)."""


class Server:
    """A server that can be started repeatedly on one data directory. Leaving the ``with`` block kills it."""

    def __init__(self, directory: Path, launch: Launch = by_serve, **settings: object) -> None:
        """Settings are given as ``section__key=value`` and override ``SMALL``."""
        self.data = directory / "data"
        self.lives = 0
        self.url = ""
        self._directory = directory
        self._launch = launch
        self.node_id = str(settings.pop("raft__node_id", f"chaos-{secrets.token_hex(4)}"))
        """Checked in responses, because another program may take the port of a killed server at once."""
        given = {name.replace("__", "."): str(value) for name, value in settings.items()}
        frontends = {"http.workers": FRONTENDS} if FRONTENDS and not launch.name.startswith("hypercorn") else {}
        self._settings = SMALL | {"raft.node_id": self.node_id} | frontends | given
        self._process: subprocess.Popen[bytes] | Forked | None = None
        self._contained: list[str] = []
        directory.mkdir(parents=True, exist_ok=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        self.kill()
        if kind is not None:
            print(f"--- standard error of life {self.lives}\n{self.stderr[-8000:]}")
        else:
            assert not self._contained, "the node contained a failure:\n" + "\n".join(self._contained)

    # -- starting and stopping --
    def start(self, *, command: Sequence[str] | None = None, limit_file_bytes: int | None = None) -> str:
        """Start the server, wait until it serves, and return its URL. Raises ``ServerDied``.

        ``command`` replaces the first three arguments (the interpreter and ``-m ayder``).
        """
        self.spawn(command=command, limit_file_bytes=limit_file_bytes)
        return self.wait_serving()

    def spawn(self, *, command: Sequence[str] | None = None, limit_file_bytes: int | None = None) -> None:
        """Start the server without waiting for it."""
        assert not self.running
        self._check_log()
        self.lives += 1
        words = list(self._launch.command(self.data, self._settings))
        if command is not None:
            words[:3] = command
        if limit_file_bytes is not None:
            words[:0] = ["prlimit", f"--fsize={limit_file_bytes}:"]
        environment = os.environ | {"PYTHONUNBUFFERED": "1"} | self._launch.environment(self.data, self._settings)
        with self._log("out").open("wb") as out, self._log("err").open("wb") as err:
            watch_log(self._log("err"))
            if command is None and limit_file_bytes is None and self._launch.may_fork and can_fork(words):
                self._process = Forked(words, stdout=out, stderr=err, env=environment)
            else:
                self._process = subprocess.Popen(
                    words, stdin=subprocess.DEVNULL, stdout=out, stderr=err, env=environment, start_new_session=True
                )

    def wait_serving(self) -> str:
        """Wait until the server responds, and return its URL. Raises ``ServerDied``."""
        deadline = time.monotonic() + HANG_S
        while time.monotonic() < deadline:
            if self.answers():
                return self.url
            time.sleep(0.01)
        raise ServerDied(f"not serving after {HANG_S} s: {self.stderr}")

    def printed_url(self) -> str:
        """Return the URL that the process printed, or an empty string if it has not printed one yet."""
        found = self._launch.url.search(self.stdout + self.stderr)
        self.url = found[1] if found else ""
        return self.url

    def answers(self) -> bool:
        """Return whether the server responds (Hypercorn prints its URL slightly too early). Raises ``ServerDied``."""
        if not self.running:
            raise ServerDied(f"exit code {self.exit_code}: {self.stderr}")
        if not self.printed_url():
            return False
        try:
            with urllib.request.urlopen(f"{self.url}/health", timeout=5) as answer:
                return bool(answer.headers["ayder-node"] == self.node_id)
        except OSError:
            return False

    def kill(self) -> None:
        """Send SIGKILL to the process group and wait until its processes have exited."""
        if self._process is None:
            return
        if self.running:
            self.signal(signal.SIGKILL, whole_group=True)
        self._process.wait()
        self._wait_unlocked()
        self._check_log()

    def _check_log(self) -> None:
        self._contained += check_log(self._log("err"))

    def _wait_unlocked(self) -> None:
        """Wait for the data directory's lock to be released. Hypercorn's worker is not our child, so we cannot wait for it."""
        lock = self.data / "lock"
        deadline = time.monotonic() + HANG_S
        while lock.exists() and time.monotonic() < deadline:
            with lock.open() as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    return
                except BlockingIOError:
                    time.sleep(0.005)

    def terminate(self, seconds: float = HANG_S) -> int:
        """Send SIGTERM and return the exit code. Raises ``subprocess.TimeoutExpired``."""
        self.signal(signal.SIGTERM)
        return self.wait(seconds)

    def signal(self, number: signal.Signals, *, whole_group: bool = False) -> None:
        """Send a signal to the process, or to its group."""
        assert self._process is not None
        try:
            if whole_group:
                os.killpg(self._process.pid, number)
            else:
                os.kill(self._process.pid, number)
        except ProcessLookupError:
            pass

    def wait(self, seconds: float = HANG_S) -> int:
        """Wait for the process and return its exit code. Raises ``subprocess.TimeoutExpired``."""
        assert self._process is not None
        return self._process.wait(seconds)

    # -- observing the server --
    @property
    def running(self) -> bool:
        """Whether the process (for Hypercorn, the parent process) is running."""
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """The exit code, or ``None`` while the process is running."""
        return None if self._process is None else self._process.poll()

    @property
    def pid(self) -> int:
        """The process ID (for Hypercorn, that of the parent process)."""
        assert self._process is not None
        return self._process.pid

    @property
    def port(self) -> int:
        """The port of the current run."""
        return int(self.url.rpartition(":")[2])

    @property
    def stdout(self) -> str:
        """The standard output of the current run."""
        return self._log("out").read_text(errors="replace")

    @property
    def stderr(self) -> str:
        """The standard error of the current run."""
        return self._log("err").read_text(errors="replace")

    @property
    def all_stderr(self) -> str:
        """The standard error of all runs, oldest first."""
        return "".join(self._log("err", life).read_text(errors="replace") for life in range(1, self.lives + 1))

    def _log(self, kind: str, life: int | None = None) -> Path:
        return self._directory / f"life-{life or self.lives}.{kind}"

    @property
    def segments(self) -> list[Path]:
        """Segment files, oldest first."""
        return sorted((self.data / "log").glob("seg-*.log"))

    @property
    def checkpoints(self) -> list[Path]:
        """Checkpoint files, oldest first."""
        return sorted((self.data / "checkpoints").glob("checkpoint-*.ckp"))

    def rss_bytes(self) -> int:
        """Return the resident memory of the process."""
        pages = int(Path(f"/proc/{self.pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE")
