"""Chaos test for continuous queries in a cluster whose leaders are killed or paused at crash points.

Run it with ``python -m tests.system.cluster.stream_chaos --minutes M``. There are three kinds of event:

- *killed*: the leader crashes during a step, and another node continues.
- *deposed*: the leader is paused until another node has taken over, then resumes in the middle of its step.
- *taking over*: the leader is killed, and its successor crashes while starting the queries.

At the end the output is compared with a batch computation over the input (``tests/system/chaos/stream_load.py``), and the
nodes are compared with each other.
"""

from __future__ import annotations

import contextlib
import http.client
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

import attrs

from tests.system.chaos.http_client import Reply
from tests.system.chaos.stream_chaos import Findings, check_output, deaths_table, set_up
from tests.system.chaos.stream_load import QUERIES, Found, Producer, read_found
from tests.system.chaos.stream_points import agent, claim, order
from tests.system.cluster.local import Cluster
from tests.system.seed_loop import argument_parser, run_seeds

__all__ = ["EVENTS", "SHORT", "Event", "run_cluster"]

MEET_S: Final = 6.0
TRIES: Final = 5
_CALL_S: Final = 40.0
_ASK_S: Final = 2.0
_AFTERWARDS_S: Final = 0.5
_LOST = (OSError, http.client.HTTPException)
Kind = Literal["killed", "deposed", "taking over"]


class _Over(Exception):
    """The load phase has ended, so the request is abandoned."""


class Event(NamedTuple):
    """A fault, and the crash point at which it hits the leader."""

    kind: Kind
    point: str

    @property
    def name(self) -> str:
        """The name used in reports and by ``--event``."""
        return f"{self.kind} {self.point}"


_STEPS: Final = (
    *(f"{when}: {what}" for what in ("a machine gives a step", "a step is proposed") for when in ("before", "after")),
    *(f"{when}: {what}" for what in ("a step is put into a block", "a step is judged") for when in ("before", "after")),
    *(f"{when}: a step is written" for when in ("before", "amid", "after")),
    *(f"{when} {what}" for what in ("a message to a peer", "an append made known") for when in ("before", "after")),
    *(f"{when}: {what}" for what in ("output rows are appended", "a key of a step is put") for when in ("before", "after")),
    *(f"{when}: {what}" for what in ("keys are committed", "a query is stopped or let go on") for when in ("before", "after")),
)
_BEGINNINGS: Final = tuple(
    f"{when}: {what}"
    for what in ("a query begins", "a query has its parts", "what was remembered is loaded", "a step is proposed")
    for when in ("before", "after")
)
EVENTS: Final = (
    *(Event("killed", point) for point in _STEPS),
    *(Event("deposed", point) for point in _STEPS if not point.startswith("amid")),
    *(Event("taking over", point) for point in _BEGINNINGS),
)
SHORT: Final = (
    Event("killed", "before: a step is proposed"),
    Event("deposed", "after: a step is put into a block"),
    Event("killed", "amid: a step is written"),
    Event("deposed", "before: a step is written"),
    Event("killed", "before a message to a peer"),
    Event("taking over", "after: what was remembered is loaded"),
    Event("killed", "after: a step is judged"),
)


def run_cluster(directory: Path, events: Iterable[Event], *, seed: int, until: float = 0.0, mutation: str = "") -> Findings:
    """Run the events in turn on three nodes, then check the output.

    No event starts after the monotonic time ``until``. ``mutation`` is code that patches every node before it starts. Raise
    ``AssertionError`` if a query fails or a node exits unexpectedly, or ``TimeoutError`` if the cluster makes no progress.
    """
    directory.mkdir(parents=True, exist_ok=True)
    with Cluster(directory, stable_leader=False, kv__flush_interval_ms=200, logging__level="info") as cluster:
        return _Run(cluster, directory, seed, mutation).run(events, until or float("inf"))


class _Run:
    def __init__(self, cluster: Cluster, directory: Path, seed: int, mutation: str) -> None:
        self._cluster = cluster
        self._orders = {name: directory / f"{name}.orders" for name in cluster.names}
        cluster.startup_code = {name: agent(orders) + mutation for name, orders in self._orders.items()}
        self._chance = random.Random(seed)
        self._producer = Producer(seed)
        self._leader = cluster.names[0]
        self._turn = 0
        self._met = Counter[str]()
        self._idle = Counter[str]()

    def run(self, events: Iterable[Event], until: float) -> Findings:
        self._cluster.start()
        set_up(self._call)
        for event in events:
            if time.monotonic() > until:
                break
            self._until_met(event)
        return self._judge()

    def _until_met(self, event: Event) -> None:
        for _ in range(TRIES):
            if self._meets(event):
                self._met[event.name] += 1
                return
            self._idle[event.name] += 1

    def _meets(self, event: Event) -> bool:
        """Attempt an event once, and return whether its point was reached. All nodes are running afterwards."""
        leader = self._cluster.wait_leader()
        followers = [name for name in self._cluster.names if name != leader]
        armed = followers if event.kind == "taking over" else [leader]
        number = signal.SIGSTOP if event.kind == "deposed" else signal.SIGKILL
        for name in armed:
            order(self._orders[name], event.point, self._chance.randint(1, 2 if event.kind == "taking over" else 8), number)
            self._cluster.nodes[name].signal(signal.SIGUSR1)
        if event.kind == "taking over":
            self._cluster.kill(leader)
        self._load(lambda: self._was_met(armed), MEET_S)
        at_point = self._disarm(armed)
        for name in at_point:
            if event.kind == "deposed":
                self._cluster.wait_leader(followers)
                self._load(lambda: False, 2 * _AFTERWARDS_S, followers)
                self._cluster.resume(name)
            else:
                self._cluster.nodes[name].wait()
        self._restart_killed_nodes()
        self._load(lambda: False, _AFTERWARDS_S)
        return bool(at_point)

    def _was_met(self, armed: list[str]) -> bool:
        return any(not self._orders[name].exists() for name in armed)

    def _disarm(self, armed: list[str]) -> list[str]:
        """Cancel the nodes' orders, and return the nodes that have already reached their point."""
        at_point = []
        for name in armed:
            if claim(self._orders[name]):
                self._cluster.nodes[name].signal(signal.SIGUSR1)
            else:
                at_point.append(name)
        return at_point

    def _restart_killed_nodes(self) -> None:
        for name, node in self._cluster.nodes.items():
            if not node.running:
                assert node.exit_code == -signal.SIGKILL, node.stderr[-4000:]
                self._cluster.start(name)

    # -- the load ---------------------------------------------------------------------------------------------------
    def _load(self, over: Callable[[], bool], seconds: float, among: Sequence[str] | None = None) -> None:
        """Send batches to the leader, occasionally pausing and resuming a query, until ``over()`` or for ``seconds``."""
        end = time.monotonic() + seconds

        def is_over() -> bool:
            return over() or time.monotonic() > end

        def call(method: str, target: str, body: bytes = b"") -> Any:
            return self._call(method, target, body, is_over, among)

        with contextlib.suppress(_Over):
            while not is_over():
                self._producer.send(partial(call, "POST"))
                self._turn += 1
                if self._turn % 12 == 0:
                    name = self._chance.choice(list(QUERIES))
                    call("POST", f"/streams/{name}/pause")
                    call("POST", f"/streams/{name}/resume")
                time.sleep(0.004)

    def _call(
        self,
        method: str,
        target: str,
        body: bytes = b"",
        over: Callable[[], bool] = lambda: False,
        among: Sequence[str] | None = None,
    ) -> Any:
        """Retry an idempotent request until it gets a 200 response, and return the JSON body. Give up when ``over()``."""
        end = time.monotonic() + _CALL_S
        while time.monotonic() < end:
            reply = self._ask(method, target, body)
            if reply is not None and reply.status == 200:
                return reply.json
            assert reply is None or reply.status in (307, 503, 504), (target, reply)
            if over():
                raise _Over
            self._leader = self._cluster.leader(among) or self._leader
            time.sleep(0.02)
        raise TimeoutError(f"{method} {target}: nobody took it")

    def _ask(self, method: str, target: str, body: bytes) -> Reply | None:
        try:
            return self._cluster.client(self._leader).request(method, target, body, seconds=_ASK_S)
        except _LOST:
            return None

    # -- final check ---------------------------------------------------------------------------------------------------
    def _judge(self) -> Findings:
        self._cluster.wait_leader()
        found = check_output(self._call, self._producer)
        self._cluster.wait_agreed()
        return attrs.evolve(
            found, anomalies=[*found.anomalies, *self._differences(), *self._twins()], deaths=self._met, idle=self._idle
        )

    def _differences(self) -> Iterator[str]:
        """Yield the differences between the nodes' local states."""
        held = {name: read_found(partial(self._locally, name)) for name in self._cluster.names}
        first = self._cluster.names[0]
        for name in self._cluster.names[1:]:
            for what in attrs.fields(Found):
                if getattr(held[name], what.name) != getattr(held[first], what.name):
                    yield f"{first} and {name} hold different {what.name}"

    def _locally(self, name: str, target: str) -> Any:
        return self._cluster.client(name).get(f"{target}{'&' if '?' in target else '?'}consistency=local")

    def _twins(self) -> Iterator[str]:
        for term, leaders in self._cluster.leaders_by_term().items():
            if len(leaders) > 1:
                yield f"{sorted(leaders)} led in term {term}"


def main() -> int:
    parser = argument_parser("tests.system.cluster.stream_chaos")
    parser.add_argument("--event", action="append", choices=sorted(one.name for one in EVENTS), help="may be given several times")
    options = parser.parse_args()

    def run(directory, seed, deadline):
        events = [one for one in EVENTS if not options.event or one.name in options.event]
        random.Random(seed).shuffle(events)
        return run_cluster(directory, events, seed=seed, until=deadline)

    return run_seeds(options, run, lambda runs: f"events:\n{deaths_table(runs)}")


if __name__ == "__main__":
    sys.exit(main())
