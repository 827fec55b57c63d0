"""The client libraries of ayder and of NATS, each with three servers and default settings.

Each cluster gets one backlog. A turn starts a client from ``workers/`` in a new group, and that client times itself.
"""

from __future__ import annotations

import itertools
import json
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from bench import jobs, nats, pipeline
from bench.cluster import Nodes, cluster
from bench.node import AUTH, REPOSITORY, Node, running

_PROGRAMS = Path(__file__).with_name("workers")
_PARTITIONS = 4
_LIVE_CONNECTIONS = 64
_TURN_TIMEOUT_S = 30


class Program(NamedTuple):
    """A client in ``workers/``, and the mode that it is started in."""

    file: str
    mode: str = ""

    def start(self) -> list[str]:
        if self.file.endswith(".py"):
            return [sys.executable, "-m", f"{jobs.PROGRAMS}.{self.file.removesuffix('.py')}"]
        return ["node", str(_PROGRAMS / self.file)]

    def command(self, url: str, topic: str, group: str, seconds: float, max_jobs: int) -> list[str]:
        return [*self.start(), self.mode, url, topic, group, str(seconds), str(max_jobs)]


class Case(NamedTuple):
    label: str
    program: Program
    peer: str = ""
    """The label of the NATS client that it is compared with."""


NATS_PY = "nats-py, `fetch(100)`"
NATS_JS = "nats.js, `consume`"
PEERS = {NATS_PY: Program("nats_client.py"), NATS_JS: Program("nats_client.mjs")}
RUN = Case("Python's `run`, one at a time", Program("ayder_client.py", "empty"), NATS_PY)
WORK = Case("JavaScript's `work`, one at a time", Program("ayder_client.mjs", "work"), NATS_JS)
CASES = (
    RUN,
    Case("`run` of `AsyncClient`, eight at once", Program("ayder_client.py", "async"), NATS_PY),
    WORK,
    Case("JavaScript's `consume`", Program("ayder_client.mjs", "consume"), NATS_JS),
    Case("`run` with a handler that produces a record", Program("ayder_client.py", "producing")),
    Case("`run` with handlers of 20 ms, eight at once", Program("ayder_client.py", "slow")),
)


def _new_name() -> str:
    return f"n{secrets.token_hex(4)}"


def _figure_of(command: list[str], environment: dict[str, str] | None = None) -> list[float]:
    output = subprocess.check_output(command, cwd=REPOSITORY, env=environment, text=True, timeout=_TURN_TIMEOUT_S)
    return [float(output)]


class Release:
    """A cluster, and the clients of the same source tree."""

    def __init__(self, source: Path, nodes: Nodes) -> None:
        self.source = source
        self.nodes = nodes
        self._backlog = 0
        client = json.loads((source / "package.json").read_text())["exports"]["default"]
        with running(source):
            self.environment = os.environ | {"BENCH_CLIENT": str(source / client)}

    @property
    def leader(self) -> Node:
        return self.nodes.nodes[self.nodes.leader()]

    def fill(self, generator: Path, records: int) -> None:
        for topic in ("backlog0", "output"):
            self.leader.create_topic(topic, _PARTITIONS)
        self._backlog = pipeline.fill(generator, self.leader.port, "tail", "backlog", records)

    def drain(self, program: Program, seconds: float) -> list[float]:
        """Return the jobs a second."""
        group = _new_name()
        return _figure_of(program.command(self.leader.url, "backlog0", group, seconds, self._backlog), self.environment)

    @contextmanager
    def task_worker(self) -> Iterator[jobs.Worker]:
        with ExitStack() as stack:
            with running(self.source):
                worker = stack.enter_context(jobs.tasks(self.leader, jobs.Options(4, keeps_results=True)))
            yield worker

    def delivery_ms(self, rate: int, seconds: float) -> list[float]:
        """Send jobs at a fixed rate, and return the median time until their handler starts."""
        leader = self.leader
        topic = _new_name()
        leader.create_topic(topic, _PARTITIONS)
        command = Program("ayder_client.py", "live").command(leader.url, topic, "g", seconds, sys.maxsize)
        with ExitStack() as stack:
            worker = stack.enter_context(subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE, text=True))
            stack.callback(worker.kill)
            connections = [stack.enter_context(closing(leader.connect())) for _ in range(_LIVE_CONNECTIONS)]
            worker.stdout.readline()  # it is ready
            began = time.monotonic()
            for number in itertools.count():
                if worker.poll() is not None or number > rate * _TURN_TIMEOUT_S:
                    break
                connection = connections[number % len(connections)]
                if number >= len(connections):  # the response to this connection's previous job
                    response = connection.getresponse()
                    body = response.read()
                    assert response.status == 200, body
                time.sleep(max(0, began + number / rate - time.monotonic()))
                connection.request("POST", f"/broker/topics/{topic}/produce", b"%f" % time.monotonic(), AUTH)
            worker.kill()
            return [float(worker.stdout.read())]


class Nats:
    """Three NATS servers with a stream of three replicas. Each turn has a durable consumer, which also has three."""

    def __init__(self, servers: nats.Servers) -> None:
        self._servers = servers
        self._backlog = 0

    def fill(self, generator: Path, records: int) -> None:
        port = self._servers.create_stream("backlog", "backlog.*")
        self._backlog = pipeline.fill(generator, port, "nats", "backlog", records)

    def drain(self, program: Program, seconds: float) -> list[float]:
        """Return the jobs a second."""
        name = _new_name()
        request = {"stream_name": "backlog", "config": {"durable_name": name, "ack_policy": "explicit"}}
        port = self._servers.call(f"CONSUMER.DURABLE.CREATE.backlog.{name}", request)
        rate = _figure_of(program.command(f"nats://127.0.0.1:{port}", "backlog", name, seconds, self._backlog))
        self._servers.request(f"CONSUMER.DELETE.backlog.{name}")
        return rate


@contextmanager
def systems(root: Path, backlog: int) -> Iterator[tuple[Release, Nats]]:
    """Start clusters of ayder and of NATS, and send each at least ``backlog`` records."""
    generator = pipeline.build(root)
    with cluster(root) as nodes, nats.cluster(root) as servers:
        ours = Release(REPOSITORY, nodes)
        peer = Nats(servers)
        for system in (ours, peer):
            system.fill(generator, backlog)
        yield ours, peer
