"""Single calls from concurrent tasks, with the clients of ayder and of NATS, each on three servers.

A turn starts ``workers/caller.py`` or ``caller.mjs`` for a new topic, and that client times itself.
"""

from __future__ import annotations

import secrets
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench import nats
from bench.cluster import cluster
from bench.node import REPOSITORY
from bench.real_clients import Program, Release
from bench.three_nodes import AYDER, NATS_DEFAULT, NATS_SYNCED

_PARTITIONS = 4
_TURN_TIMEOUT_S = 60


class Case(NamedTuple):
    label: str
    program: Program
    tasks: int
    knows_only_a_follower: bool = False
    jobs_per_s: int = 0


_SEND = Program("caller.py", "send")
_PUBLISH = Program("caller.mjs", "send")
CASES = (
    Case("Python's `send`", _SEND, 64),
    Case("Python's `send`", _SEND, 8),
    Case("Python's `send`", _SEND, 1),
    Case("Python's `send` with a key and a header", Program("caller.py", "headers"), 64),
    Case("Python's `send`, given only a follower", _SEND, 64, knows_only_a_follower=True),
    Case("Python's KV `put`", Program("caller.py", "put"), 64),
    Case("Python's KV `get`", Program("caller.py", "get"), 64),
    Case("JavaScript's `publish`", _PUBLISH, 64),
    Case("JavaScript's `publish`", _PUBLISH, 8),
    Case("JavaScript's `publish`", _PUBLISH, 1),
    Case("JavaScript's `publish` with a key and a header", Program("caller.mjs", "headers"), 64),
)
_LIVE = Program("caller.py", "live")
LIVE = tuple(Case(f"Median delivery of a live job, at {rate}/s", _LIVE, 1, jobs_per_s=rate) for rate in (20, 100))
"""A default worker has one slot, and needs two commits for a job. Only below that rate is it waiting when a job is sent."""

Load = Callable[[Case, float], list[float]]
"""Runs a case for some seconds. It returns the figure, and the CPU microseconds of the client and ayder's leader for a call."""


def _run(case: Case, url: str, name: str, seconds: float, environment: dict[str, str] | None = None) -> list[float]:
    command = [*case.program.start(), case.program.mode, url, name, str(case.jobs_per_s or case.tasks), str(seconds)]
    output = subprocess.check_output(command, cwd=REPOSITORY, env=environment, text=True, timeout=_TURN_TIMEOUT_S)
    return list(map(float, output.split()))


def on_ayder(release: Release, case: Case, seconds: float) -> list[float]:
    leader, follower = release.nodes.leader_and_follower()
    name = f"n{secrets.token_hex(4)}"
    leader.create_topic(name, _PARTITIONS)
    cpu_before_s = leader.cpu_s()
    url = follower.url if case.knows_only_a_follower else leader.url
    figure, client_us, calls = _run(case, url, name, seconds, release.environment)
    leader_us = 1e6 * (leader.cpu_s() - cpu_before_s) / calls
    leader.call("DELETE", f"/broker/topics/{name}")
    return [figure, client_us, leader_us]


def on_nats(servers: nats.Servers, case: Case, seconds: float) -> list[float]:
    name = stream = f"n{secrets.token_hex(4)}"
    if case.program.mode in ("put", "get"):  # a bucket, as nats-py creates it by default
        stream = f"KV_{name}"
        options = {"max_msgs_per_subject": 1, "allow_rollup_hdrs": True, "deny_delete": True, "discard": "new"}
        port = servers.create_stream(stream, f"$KV.{name}.>", **options)
    else:
        port = servers.create_stream(stream, f"{name}.*")
    if case.knows_only_a_follower:
        port = next(other for other in servers.ports.values() if other != port)
    figure, client_us, _ = _run(case, f"nats://127.0.0.1:{port}", name, seconds)
    servers.request(f"STREAM.DELETE.{stream}")
    return [figure, client_us, 0.0]


@contextmanager
def systems(root: Path) -> Iterator[dict[str, Load]]:
    with ExitStack() as stack:
        ours = Release(REPOSITORY, stack.enter_context(cluster(root)))
        yield {
            AYDER: partial(on_ayder, ours),
            NATS_DEFAULT: partial(on_nats, stack.enter_context(nats.cluster(root))),
            NATS_SYNCED: partial(on_nats, stack.enter_context(nats.cluster(root, syncs=True))),
        }
