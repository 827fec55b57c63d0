"""Producers with live readers or workers on three nodes without TLS, driven by ``pipeline.c``.

Unlike ``live_load.py``, that generator needs little CPU time, so it shows how far a saturated leader gets on a small machine.
"""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench import live_consumers, nats, produce, three_nodes
from bench.cluster import Nodes, cluster

_HANG_UP_S = 0.4
_FILL_S = 0.5


class Case(NamedTuple):
    consumers: str
    mode: str
    """The name of these consumers in ``pipeline.c``."""
    rate: int
    """Records a second, or 0 for as many as the consumers keep up with."""


CASES = (
    Case("Workers", "work", 0),
    Case("Readers without commits", "tail", 0),
    Case("Workers", "work", 1000),
    Case("Readers without commits", "tail", 1000),
    Case("A commit for each page", "pypage", 4000),
)


class Result(NamedTuple):
    records_per_s: float
    delivery_p50_ms: float


Load = Callable[[Case, float], Result]
"""Measures a case for some seconds."""


def build(root: Path) -> Path:
    """Compile the load generator, and return its path."""
    program = root / "pipeline"
    subprocess.run(["cc", "-O2", Path(__file__).with_suffix(".c"), "-o", program], check=True)
    return program


def _figures(program: Path, *arguments: object) -> dict[str, float]:
    output = subprocess.run([program, *map(str, arguments)], input="\n", stdout=subprocess.PIPE, text=True, check=True).stdout
    return json.loads(output.splitlines()[-1])


def fill(program: Path, port: int, mode: str, prefix: str, records: int) -> int:
    """Send at least ``records`` to the first topic with this prefix, one in each request, and return their number."""
    groups = rate = 0
    topics = 1
    sent = 0
    while sent < records:
        sent += int(_figures(program, port, mode, groups, live_consumers.PRODUCERS, _FILL_S, rate, topics, prefix)["n"])
    return sent


def _run(program: Path, port: int, mode: str, prefix: str, rate: int, seconds: float) -> Result:
    groups = 1
    figures = _figures(program, port, mode, groups, live_consumers.PRODUCERS, seconds, rate, produce.TOPICS, prefix)
    return Result(figures["rate"], figures["delivery50"])


def _ayder_load(program: Path, nodes: Nodes) -> Load:
    # Workers have topics of their own, because they would otherwise get the readers' records too.
    for prefix in ("jobs", "events"):
        for number in range(produce.TOPICS):
            nodes.nodes[nodes.leader()].create_topic(f"{prefix}{number}", 4)

    def load(case: Case, seconds: float) -> Result:
        prefix = "jobs" if case.mode == "work" else "events"
        result = _run(program, nodes.nodes[nodes.leader()].port, case.mode, prefix, case.rate, seconds)
        time.sleep(_HANG_UP_S)  # the receive of a closed connection could still lease the next turn's jobs
        return result

    return load


def _nats_load(program: Path, servers: nats.Servers, case: Case, seconds: float) -> Result:
    return _run(program, servers.call("STREAM.INFO.t"), "nats", "t", case.rate, seconds)


@contextmanager
def systems(root: Path) -> Iterator[dict[str, Load]]:
    """Start clusters of ayder and of NATS, and yield a load for each."""
    program = build(root)
    with ExitStack() as stack:
        ours = stack.enter_context(cluster(root))
        servers = stack.enter_context(nats.cluster(root))
        live_consumers.create_consumers(servers)
        yield {
            three_nodes.AYDER: _ayder_load(program, ours),
            three_nodes.NATS_DEFAULT: partial(_nats_load, program, servers),
        }
