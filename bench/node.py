"""Runs a node for a benchmark and reports its memory and CPU time.

Data directories are created under ``--data-root`` (default: ``./data``), which must be on a real disk for durable writes to
mean anything.
"""

from __future__ import annotations

import http.client
import json
import os
import secrets
import shutil
import socket
import ssl
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Self

from tests.support.server import Launch, Server, by_serve, hypercorn_environment

REPOSITORY = Path(__file__).parents[1]
AUTH = {"Authorization": "Bearer dev"}
PREVIOUS_RELEASE = "9c3db33e"  # 0.15.0
START_S = 120.0
_unused_ports = list(range(10_000, 32_768))
_sources = [REPOSITORY]
SOURCE = "ayder/http/coalescing/_sockets.c"
LIBRARY = "ayder/http/coalescing/_sockets.abi3.so"


def free_port() -> int:
    """Return an unused port. It is below the ephemeral range, so no outgoing connection takes it before a server listens."""
    while _unused_ports:
        port = _unused_ports.pop(secrets.randbelow(len(_unused_ports)))  # forked processes must not choose alike
        with socket.socket() as sock, suppress(OSError):
            sock.bind(("127.0.0.1", port))
            return port
    raise RuntimeError("no port is free")


@contextmanager
def running(source: Path) -> Iterator[None]:
    """Make nodes started in this block run the given source tree or unpacked wheel."""
    changed = {"PYTHONPATH": f"{source}{os.pathsep}{REPOSITORY}", "PYTHONSAFEPATH": "1"}
    before = {name: os.environ.get(name) for name in changed}
    os.environ.update(changed)
    _sources.append(source)
    try:
        yield
    finally:
        _sources.pop()
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def running_source() -> Path:
    """Return the source tree that ``running`` has chosen, or else this one."""
    return _sources[-1]


def interpreter_line(source: Path = REPOSITORY) -> str:
    """Describe the version, interpreter, kernel, CPU count and current load."""
    with running(source):
        release = subprocess.check_output([sys.executable, "-m", "ayder", "--version"], text=True).strip()
    uname, load = os.uname(), os.getloadavg()[0]
    python = f"CPython {sys.version.split()[0]} ({os.path.realpath(sys.executable)})"
    machine = f"Linux {uname.release}, {os.cpu_count()} CPUs, load {load:.2f} before"
    return f"{release}, {python}, {machine}"


@contextmanager
def fresh_directory(root: Path) -> Iterator[Path]:
    """Create a temporary directory under ``root``."""
    root.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="bench-", dir=root))
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def checkout(root: Path, commit: str) -> Iterator[Path]:
    """Extract the package as it was at ``commit`` into a temporary directory, with the accelerator if this tree has it."""
    with fresh_directory(root.resolve()) as directory:
        archive = subprocess.run(
            ["git", "archive", commit, "ayder", "package.json"], cwd=REPOSITORY, capture_output=True, check=True
        )
        subprocess.run(["tar", "x"], cwd=directory, input=archive.stdout, check=True)
        if (REPOSITORY / LIBRARY).exists() and (directory / SOURCE).exists():
            flags = ["-O2", "-shared", "-fPIC", "-fstack-protector-strong", "-I", sysconfig.get_path("include")]
            subprocess.run(["cc", *flags, SOURCE, "-o", LIBRARY], cwd=directory, check=True)
        yield directory


class Node:
    """A ``Server`` as users run it: a new interpreter with the default settings. It is killed when the context exits.

    ``settings`` are given as ``section__key=value``. ``program`` holds the interpreter's arguments that precede ``serve``,
    and ``wrapper`` a command that runs the interpreter.
    """

    def __init__(
        self,
        directory: Path,
        *,
        hypercorn: bool = False,
        program: tuple[str, ...] = ("-m", "ayder"),
        python: str = sys.executable,
        wrapper: tuple[str, ...] = (),
        token: str = "dev",
        **settings: object,
    ) -> None:
        self.directory = directory
        self.data = directory / "data"
        self.port = free_port()
        self._hypercorn = hypercorn
        self._program = program
        self._python = (*wrapper, python)
        self._auth = {"Authorization": f"Bearer {token}"}
        authority = settings.get("cluster__tls_ca")
        self.tls = ssl.create_default_context(cafile=authority) if authority else None
        """The context for clients, if the node uses TLS."""
        self._settings = {name.replace("__", "."): str(value) for name, value in settings.items()}
        environment = hypercorn_environment if hypercorn else by_serve.environment
        launch = Launch("bench", self._command, lambda *_: environment(self.data, self._settings), by_serve.url, may_fork=False)
        self._server = Server(directory, launch)
        self.started_at = 0.0
        """``time.perf_counter`` just before the process was made."""

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self.kill()

    def start(self) -> None:
        """Start and wait until ``/ready`` says 200."""
        self.spawn()
        deadline = time.monotonic() + START_S
        while time.monotonic() < deadline:
            try:
                self.call("GET", "/ready")
                return
            except (OSError, RuntimeError):
                if not self._server.running:
                    raise RuntimeError(f"the node ended: {self.log}") from None
                time.sleep(0.02)
        raise RuntimeError(f"not serving after {START_S} s: {self.log}")

    def spawn(self) -> None:
        """Start and do not wait."""
        self.started_at = time.perf_counter()
        self._server.spawn()

    def _command(self, *_: object) -> list[str]:
        if self._hypercorn:
            flags = ["--worker-class", "trio", "--bind", f"127.0.0.1:{self.port}", "ayder.http.asgi:app"]
            return [*self._python, "-m", "hypercorn", *flags]
        flags = [part for name, value in self._settings.items() for part in ("--set", f"{name}={value}")]
        return [*self._python, *self._program, "serve", "--bind", f"127.0.0.1:{self.port}", "--data", str(self.data), *flags]

    def kill(self) -> None:
        """SIGKILL, and wait until it is gone."""
        self._server.kill()

    @property
    def url(self) -> str:
        return f"{'https' if self.tls else 'http'}://127.0.0.1:{self.port}"

    def connect(self, timeout: float = 60) -> http.client.HTTPConnection:
        if self.tls:
            return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=timeout, context=self.tls)
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=timeout)

    def call(self, method: str, target: str, body: bytes | None = None, **headers: str) -> tuple[bytes, dict[str, str]]:
        """Send one request on a new connection, and return the body and headers.

        Raise ``RuntimeError`` unless the status is 200.
        """
        connection = self.connect()
        try:
            connection.request(method, target, body, self._auth | headers)
            answer = connection.getresponse()
            content = answer.read()
            if answer.status != 200:
                raise RuntimeError(f"{method} {target}: {answer.status} {content[:300]!r}")
            return content, {name.lower(): value for name, value in answer.getheaders()}
        except http.client.HTTPException as error:
            raise ConnectionError(repr(error)) from error
        finally:
            connection.close()

    def create_topic(self, name: str, partitions: int, **more: Any) -> None:
        self.call("POST", "/broker/topics", json.dumps({"name": name, "partitions": partitions, **more}).encode())

    def metric(self, name: str) -> float:
        """Return the value of a metric that has no labels."""
        lines = self.call("GET", "/metrics")[0].decode().splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))

    @property
    def pid(self) -> int:
        return self._server.pid

    @property
    def log(self) -> str:
        """The end of the node's output."""
        return (self._server.stdout + self._server.stderr)[-4000:]

    @property
    def uses_accelerator(self) -> bool:
        return "C accelerator" in self._server.stderr

    def rss_mb(self) -> float:
        """Resident memory, megabytes (10^6)."""
        return self._server.rss_bytes() / 1e6

    def peak_rss_mb(self) -> float:
        """Peak resident memory, in megabytes."""
        line = next(line for line in Path(f"/proc/{self.pid}/status").read_text().splitlines() if line.startswith("VmHWM"))
        return int(line.split()[1]) * 1024 / 1e6

    def cpu_s(self) -> float:
        """CPU time used so far by all threads, in seconds."""
        return time.clock_gettime(~self.pid << 3 | 2)  # what clock_getcpuclockid() returns on Linux
