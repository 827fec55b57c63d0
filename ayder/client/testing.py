"""Pytest fixtures and context managers that run real nodes for tests.

Add ``pytest_plugins = ["ayder.client.testing"]`` to ``conftest.py``. The fixture ``ayder`` is a ``Client`` for a node that
runs on a free loopback port for the whole session, ``ayder_node`` is that node, and ``ayder_cluster`` is a three-node
cluster.

The nodes are subprocesses, so the server is not imported here. They exit when the test process does, even if it is killed.
Their data is kept in ``/dev/shm`` where that exists. If only ``ayder-client`` is installed, they run the ``ayder`` on ``PATH``.
"""

from __future__ import annotations

import contextlib
import fcntl
import http.client
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal

from ayder.client.client import Client

__all__ = ["Cluster", "Node", "ayder", "ayder_cluster", "ayder_node", "running_cluster", "running_node"]

TOKEN = "dev"
START_S = 120.0
STOP_S = 10.0
_SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - the directory in it has a random name
_MIN_FREE_BYTES = 512 << 20
_SMALL: Mapping[str, object] = {"storage.preallocate_bytes": 65536, "storage.reserve_bytes": 65536}
_SOURCE = str(Path(__file__).parents[2])
"""The directory that contains this package, so that the nodes run the same installation."""
_PORTS = 10_000, 12_000
_LISTENS = re.compile(r"listens on (http://\S+)")


def _server() -> tuple[list[str], dict[str, str]]:
    """Return the command and environment that run the server. Raises ``RuntimeError`` if none is installed."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("AYDER_", "RF_"))}  # noqa: TID251
    if find_spec("ayder.__main__") is not None:
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, [_SOURCE, environment.get("PYTHONPATH", "")]))
        return [sys.executable, "-P", "-m", "ayder"], environment

    program = shutil.which("ayder")
    if program is None:
        raise RuntimeError(
            "these fixtures run the ayder server, but only ayder-client is installed and there is no `ayder` command on PATH; "
            "put the ayder executable on PATH, or install ayder instead of ayder-client"
        )
    return [program], environment


class Node:
    """A node in a subprocess. It keeps its data when it is killed and restarted."""

    def __init__(self, directory: Path, name: str, port: int, settings: Mapping[str, object]) -> None:
        self.name = name
        self.url = ""
        """The node's address; empty until it has been started."""
        self.token = TOKEN
        self._directory = directory / name
        self._port = port
        self._settings = {**_SMALL, "raft.node_id": name, **settings}
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def log(self) -> str:
        """The node's output since it was last started."""
        path = self._directory.with_suffix(".log")
        return path.read_text(errors="replace") if path.exists() else ""

    @property
    def running(self) -> bool:
        """Whether the process is running."""
        return self._process is not None and self._process.poll() is None

    def spawn(self) -> None:
        """Start the node without waiting for it. Raises ``RuntimeError`` if it is already running."""
        if self.running:
            raise RuntimeError(f"{self.name} is already running")
        program, environment = _server()
        flags = [part for name, value in self._settings.items() for part in ("--set", f"{name}={_setting(value)}")]
        command = [*program, "serve", "--bind", f"127.0.0.1:{self._port}", "--stop-with-stdin"]
        with self._directory.with_suffix(".log").open("wb") as log:
            self._process = subprocess.Popen(  # noqa: S603 - our own program
                [*command, "--data", str(self._directory), *flags],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=environment,
                process_group=0,  # the single executable runs as two processes
            )

    def start(self) -> None:
        """Start the node and wait until it is ready."""
        self.spawn()
        self.wait_ready()

    def wait_ready(self) -> None:
        """Wait until the node is ready. Raises ``RuntimeError``, with its output, if it exits or takes over two minutes."""
        deadline = time.monotonic() + START_S
        while not self._ready():
            if not self.running or time.monotonic() > deadline:
                raise RuntimeError(f"{self.name} did not become ready:\n{self.log}")
            time.sleep(0.02)

    def _ready(self) -> bool:
        match = _LISTENS.search(self.log)
        if match is None:
            return False
        self.url = match[1]
        self._port = int(self.url.rpartition(":")[2])
        return bool(self._status().get("ready"))

    def _status(self) -> Mapping[str, Any]:
        """Return the response of ``/ready``, or an empty mapping if there is none."""
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=5)
        try:
            connection.request("GET", "/ready")
            response = json.loads(connection.getresponse().read())
        except (OSError, http.client.HTTPException, ValueError):
            return {}
        finally:
            connection.close()
        return response if isinstance(response, dict) else {}

    def leads(self) -> bool:
        """Return whether the node reports that it is the leader."""
        return self.running and self._status().get("role") == "leader"

    def freeze(self) -> None:
        """Suspend the process until ``thaw``. Connections are still accepted, but get no response."""
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume the process after ``freeze``."""
        self._signal(signal.SIGCONT)

    def kill(self) -> None:
        """Kill the process with SIGKILL, to simulate a crash."""
        self._end(signal.SIGKILL)

    def stop(self) -> None:
        """Shut the node down gracefully with SIGTERM."""
        self._end(signal.SIGTERM)

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None and self.running:
            os.killpg(self._process.pid, number)

    def _end(self, number: signal.Signals) -> None:
        if self._process is None:
            return
        self._signal(number)
        try:
            self._process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            self._signal(signal.SIGKILL)
            self._process.wait()
        if self._process.stdin is not None:
            self._process.stdin.close()


class Cluster:
    """The nodes of a test cluster."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self.nodes = nodes
        self.token = TOKEN

    @property
    def urls(self) -> list[str]:
        """The addresses of all nodes, to pass to a client."""
        return [node.url for node in self.nodes]

    def leader(self) -> Node:
        """Wait for a leader and return it. Raises ``RuntimeError`` if there is none within two minutes."""
        deadline = time.monotonic() + START_S
        while time.monotonic() < deadline:
            for node in self.nodes:
                if node.leads():
                    return node
            time.sleep(0.02)
        raise RuntimeError("no leader was elected:\n" + "\n".join(node.log for node in self.nodes))


@contextlib.contextmanager
def running_node(**settings: object) -> Iterator[Node]:
    """Run a temporary node for the duration of a ``with`` block. Pass settings as ``section__name=value``."""
    with _directory() as directory:
        node = Node(directory, "node-1", 0, _dotted(settings))
        try:
            node.start()
            yield node
        finally:
            node.kill()


@contextlib.contextmanager
def running_cluster(size: int = 3, **settings: object) -> Iterator[Cluster]:
    """Run a temporary cluster of ``size`` nodes for the duration of a ``with`` block.

    Pass settings as ``section__name=value``.
    """
    with _directory() as directory, _free_pairs(size) as ports:
        members = [{"id": f"node-{number + 1}", "host": "127.0.0.1", "raft_port": port} for number, port in enumerate(ports)]
        shared = {"cluster.nodes": members, **_dotted(settings)}
        nodes = [Node(directory, str(member["id"]), port + 1, shared) for member, port in zip(members, ports, strict=True)]
        try:
            for node in nodes:
                node.spawn()
            for node in nodes:
                node.wait_ready()
            yield Cluster(nodes)
        finally:
            for node in nodes:
                node.kill()


def _fixture(scope: Literal["session", "function"]) -> Callable[[Callable[..., object]], Any]:
    """Return ``pytest.fixture``, or a decorator that does nothing, because the context managers work without pytest."""
    try:
        import pytest  # noqa: PLC0415
    except ModuleNotFoundError:
        return lambda function: function
    return pytest.fixture(scope=scope)


@_fixture("session")
def ayder_node() -> Iterator[Node]:
    """A node that all tests of the session share."""
    with running_node() as node:
        yield node


@_fixture("function")
def ayder(ayder_node: Node) -> Iterator[Client]:
    """A client for the shared node. Data persists between tests, so use distinct topic names."""
    with Client(ayder_node.url, token=ayder_node.token) as client:
        yield client


@_fixture("function")
def ayder_cluster() -> Iterator[Cluster]:
    """A three-node cluster for one test."""
    with running_cluster() as cluster:
        yield cluster


def _dotted(settings: Mapping[str, object]) -> dict[str, object]:
    return {name.replace("__", "."): value for name, value in settings.items()}


def _setting(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)


@contextlib.contextmanager
def _directory() -> Iterator[Path]:
    """Create a temporary directory, in memory if there is enough space. First remove those left by killed test runs."""
    in_memory = _SHARED_MEMORY.is_dir() and shutil.disk_usage(_SHARED_MEMORY).free > _MIN_FREE_BYTES
    parent = _SHARED_MEMORY if in_memory else Path(tempfile.gettempdir())
    for left in parent.glob("ayder-test-*.lock"):
        with contextlib.suppress(OSError), left.open() as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # fails while the test run that owns it is alive
            shutil.rmtree(left.with_suffix(""), ignore_errors=True)
            left.unlink()
    descriptor, name = tempfile.mkstemp(".lock", "ayder-test-", parent)
    with open(descriptor, "rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        directory = Path(name).with_suffix("")
        directory.mkdir(mode=0o700)
        try:
            yield directory
        finally:
            shutil.rmtree(directory)
            Path(name).unlink(missing_ok=True)  # another run may have removed it before it was locked


@contextlib.contextmanager
def _free_pairs(count: int) -> Iterator[list[int]]:
    """Reserve ``count`` pairs of consecutive free ports for the duration of the block, and yield the first port of each.

    The ports are below the ephemeral range, where an outgoing connection could take one before its node starts or while it is
    down. Nodes use only TCP, so binding the first port for UDP serves as a lock that keeps other test runs from taking the pair.
    """
    ports: list[int] = []
    with contextlib.ExitStack() as claims:
        while len(ports) < count:
            port = random.randrange(*_PORTS, 2)  # noqa: S311 - no secret
            claim = claims.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            try:
                claim.bind(("127.0.0.1", port))
                for candidate in (port, port + 1):
                    socket.create_server(("127.0.0.1", candidate)).close()
            except OSError:
                continue
            ports.append(port)
        yield ports
