"""Real nodes for tests: pytest fixtures, and the context managers they are made of.

In ``conftest.py``: ``pytest_plugins = ["ayder.client.testing"]``. A test that takes ``ayder`` gets a ``Client`` of a node that
runs for the whole session on a free loopback port; ``ayder_node`` is that node, ``ayder_cluster`` three of them, whose leader can
be killed.

Owns: processes, ports and data directories of tests. Must not know: what is tested. The nodes are processes of their own, so the
server is not imported here. They end with this one, even if it is killed. Their data lies in memory where the system has
``/dev/shm``.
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
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from ayder.client.client import Client

__all__ = ["Cluster", "Node", "ayder", "ayder_cluster", "ayder_node", "running_cluster", "running_node"]

TOKEN = "dev"
START_S = 120.0
STOP_S = 10.0
_SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - the directory in it has a random name
_MIN_FREE_BYTES = 512 << 20
_SMALL: Mapping[str, object] = {"storage.preallocate_bytes": 65536, "storage.reserve_bytes": 65536}
_SOURCE = str(Path(__file__).parents[2])
"""The nodes are of the same installation as this module."""
_PORTS = 10_000, 12_000
_LISTENS = re.compile(r"listens on (http://\S+)")


class Node:
    """A node in a process of its own. It keeps its data when it is killed and started again."""

    def __init__(self, directory: Path, name: str, port: int, settings: Mapping[str, object]) -> None:
        self.name = name
        self.url = ""
        """Where it listens; empty until it has been started."""
        self.token = TOKEN
        self._directory = directory / name
        self._port = port
        self._settings = {**_SMALL, "raft.node_id": name, **settings}
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def log(self) -> str:
        """What it printed since its last start."""
        path = self._directory.with_suffix(".log")
        return path.read_text(errors="replace") if path.exists() else ""

    @property
    def running(self) -> bool:
        """Whether the process lives."""
        return self._process is not None and self._process.poll() is None

    def spawn(self) -> None:
        """Start it, and do not wait."""
        if self.running:
            raise RuntimeError(f"{self.name} runs already")
        flags = [part for name, value in self._settings.items() for part in ("--set", f"{name}={_setting(value)}")]
        command = [sys.executable, "-P", "-m", "ayder", "serve", "--bind", f"127.0.0.1:{self._port}", "--stop-with-stdin"]
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("AYDER_", "RF_"))}  # noqa: TID251
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, [_SOURCE, environment.get("PYTHONPATH", "")]))
        with self._directory.with_suffix(".log").open("wb") as log:
            self._process = subprocess.Popen(  # noqa: S603 - our own program
                [*command, "--data", str(self._directory), *flags],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=environment,
            )

    def start(self) -> None:
        """Start it, and wait until it serves."""
        self.spawn()
        self.wait_ready()

    def wait_ready(self) -> None:
        """Wait until it serves. Raises ``RuntimeError`` with its output if it ends or takes longer than two minutes."""
        deadline = time.monotonic() + START_S
        while not self._ready():
            if not self.running or time.monotonic() > deadline:
                raise RuntimeError(f"{self.name} does not serve:\n{self.log}")
            time.sleep(0.02)

    def _ready(self) -> bool:
        found = _LISTENS.search(self.log)
        if found is None:
            return False
        self.url = found[1]
        self._port = int(self.url.rpartition(":")[2])
        return bool(self._status().get("ready"))

    def _status(self) -> Mapping[str, Any]:
        """The answer of ``/ready``, empty if there is none."""
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=5)
        try:
            connection.request("GET", "/ready")
            answer = json.loads(connection.getresponse().read())
        except (OSError, http.client.HTTPException, ValueError):
            return {}
        finally:
            connection.close()
        return answer if isinstance(answer, dict) else {}

    def leads(self) -> bool:
        """Whether it says that it leads."""
        return self.running and self._status().get("role") == "leader"

    def freeze(self) -> None:
        """Let it hang: it takes connections and answers nothing, until ``thaw``."""
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Let it go on."""
        self._signal(signal.SIGCONT)

    def kill(self) -> None:
        """End it as a crash would."""
        self._end(signal.SIGKILL)

    def stop(self) -> None:
        """End it as an administrator would."""
        self._end(signal.SIGTERM)

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    def _end(self, number: signal.Signals) -> None:
        if self._process is None:
            return
        self._signal(number)
        try:
            self._process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        if self._process.stdin is not None:
            self._process.stdin.close()


class Cluster:
    """Nodes that keep one log."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self.nodes = nodes
        self.token = TOKEN

    @property
    def urls(self) -> list[str]:
        """Of all nodes, for a client."""
        return [node.url for node in self.nodes]

    def leader(self) -> Node:
        """The node that leads, as soon as one does."""
        deadline = time.monotonic() + START_S
        while time.monotonic() < deadline:
            for node in self.nodes:
                if node.leads():
                    return node
            time.sleep(0.02)
        raise RuntimeError("no node leads:\n" + "\n".join(node.log for node in self.nodes))


@contextlib.contextmanager
def running_node(**settings: object) -> Iterator[Node]:
    """A node of its own, gone afterwards. ``settings`` are those of docs/configuration.md: ``section__name=value``."""
    with _directory() as directory:
        node = Node(directory, "node-1", 0, _dotted(settings))
        try:
            node.start()
            yield node
        finally:
            node.kill()


@contextlib.contextmanager
def running_cluster(size: int = 3, **settings: object) -> Iterator[Cluster]:
    """A cluster of its own, gone afterwards."""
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


@pytest.fixture(scope="session")
def ayder_node() -> Iterator[Node]:
    """A node that all tests of the session share."""
    with running_node() as node:
        yield node


@pytest.fixture
def ayder(ayder_node: Node) -> Iterator[Client]:
    """A client of the shared node. What tests write stays there: give topics names of their own."""
    with Client(ayder_node.url, token=ayder_node.token) as client:
        yield client


@pytest.fixture
def ayder_cluster() -> Iterator[Cluster]:
    """Three nodes for one test."""
    with running_cluster() as cluster:
        yield cluster


def _dotted(settings: Mapping[str, object]) -> dict[str, object]:
    return {name.replace("__", "."): value for name, value in settings.items()}


def _setting(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)


@contextlib.contextmanager
def _directory() -> Iterator[Path]:
    """An empty directory, in memory if there is room. What killed test runs left there is removed first."""
    in_memory = _SHARED_MEMORY.is_dir() and shutil.disk_usage(_SHARED_MEMORY).free > _MIN_FREE_BYTES
    parent = _SHARED_MEMORY if in_memory else Path(tempfile.gettempdir())
    for left in parent.glob("ayder-test-*.lock"):
        with contextlib.suppress(OSError), left.open() as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # fails while its test run lives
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
            Path(name).unlink(missing_ok=True)  # another run may have found it before it was locked


@contextlib.contextmanager
def _free_pairs(count: int) -> Iterator[list[int]]:
    """Ports that are free, as are those behind them, and that no other test run chooses until the block ends.

    They lie below those that systems take for outgoing connections, which could have one before its node does, or while that is
    down. A datagram socket of the same number, which no node needs, says that they are taken.
    """
    found: list[int] = []
    with contextlib.ExitStack() as claims:
        while len(found) < count:
            port = random.randrange(*_PORTS, 2)  # noqa: S311 - no secret
            claim = claims.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            try:
                claim.bind(("127.0.0.1", port))
                for one in (port, port + 1):
                    socket.create_server(("127.0.0.1", one)).close()
            except OSError:
                continue
            found.append(port)
        yield found
