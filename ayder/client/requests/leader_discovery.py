"""Moves a client that a follower keeps forwarding to the leader, whose address it was not given (ADR 0051).

That address may be private: from the client, it may lead nowhere, or to another cluster. So the client moves only if

* it reaches the follower without an HTTP proxy, which it must not bypass;
* the address uses HTTPS if the follower's does; and
* a request to the address, without the token, shows the same ``Ayder-Instance`` as one that the follower forwards. That header
  is a random name of a node's process.

The given addresses remain, and the client returns to them if the leader fails (``nodes.py``).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress

from ayder.client.requests.nodes import Nodes, address, is_downgrade
from ayder.client.requests.plans import Broken, Exchange, Plan, Reply, Unreachable

FORWARDED_CALLS = 20
"""The number of forwarded calls before each probe. A program that makes fewer would gain nothing."""
CONNECT_S = 0.25
"""How long an address that drops packets delays the call that probes it."""
SILENCE_S = 0.5
MAX_PROBE_S = 2 * (2 * CONNECT_S + SILENCE_S)
"""The time for both requests of a probe, if each needs a new connection with TLS."""
FIRST_INTERVAL_S = 2.0
MAX_INTERVAL_S = 600.0
"""The same address is probed ever more rarely, whether it has failed a probe or the requests that followed one."""


class LeaderDiscovery:
    """Threads may share it without a lock: at worst, a race sends a probe twice."""

    def __init__(self, nodes: Nodes, now: Callable[[], float]) -> None:
        self._nodes = nodes
        self._now = now
        self._forwarded_calls = 0
        self._leader = ""
        self._next_at = -math.inf
        self._interval_s = FIRST_INTERVAL_S
        self.follower = ""
        """The node that has named the leader. It is set only while a probe is due."""

    def forwarded(self, follower: str, reply: Reply) -> None:
        """Note a successful response that has the header ``Ayder-Leader``."""
        self._forwarded_calls += 1
        if self._forwarded_calls < FORWARDED_CALLS or not reply.pipeline_depth:
            return
        self._forwarded_calls = 0
        with suppress(ValueError):
            leader = address(reply.headers["ayder-leader"])
            if leader != self._leader:
                self._leader = leader
                self._next_at = -math.inf
                self._interval_s = FIRST_INTERVAL_S
            if self._now() >= self._next_at and leader not in self._nodes.given and not is_downgrade(follower, leader):
                self.follower = follower

    def run(self) -> Plan[None]:
        """Send the probe that is due, and direct later requests to the leader if it succeeds."""
        follower = self.follower
        leader = self._leader
        self.follower = ""
        self._next_at = self._now() + self._interval_s  # now, so that concurrent calls send no probes of their own
        self._interval_s = min(4 * self._interval_s, MAX_INTERVAL_S)
        with suppress(Unreachable, Broken):
            expected = follower and (yield from _instance(f"{follower}/health?leader=1&forward=1"))
            if expected and expected == (yield from _instance(f"{leader}/health")):
                self._nodes.redirected(follower, leader, self._now())


def _instance(url: str) -> Plan[str]:
    reply: Reply = yield Exchange("GET", url, {}, b"", CONNECT_S, SILENCE_S, is_urgent=True)
    return reply.headers.get("ayder-instance", "")
