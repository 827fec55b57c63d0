"""Adds two things to a follower's ``/ready`` response: the leader's warnings, and a warning if forwarding to the leader fails.

Queues, webhooks, continuous queries and the archive run only on the leader, so only the leader knows of their problems. The
follower learns of them by a *probe*: it requests the leader's ``/ready``, in the same way as it forwards requests. It probes only
when its own ``/ready`` is requested, so an idle cluster stays idle.

Invariants: at most one probe is in progress; a result is shown only while the node that it describes is still the leader.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec
import trio

from ayder.http.middleware.forwarding import Forwarder
from ayder.http.upstream.connection import UpstreamError

logger = logging.getLogger("ayder.http.app")

_FRESH_S: Final = 1.0
_MAX_DELAY_S: Final = 0.3
"""Maximum time for which a probe delays ``/ready``. Health checks commonly time out after a second."""


class Leader(NamedTuple):
    """The node that this follower hears from."""

    node_id: str
    url: str


class _Readiness(msgspec.Struct):
    ready: bool
    warnings: list[str] = []


class LeaderProbe:
    """A follower's view of the leader's health. ``run`` must be running.

    ``leader`` returns ``None`` unless this node follows another.
    """

    def __init__(self, leader: Callable[[], Leader | None]) -> None:
        self._leader = leader
        self._wanted = trio.Event()
        self._finished = trio.Event()
        self._started_at = -math.inf
        self._probed: Leader | None = None
        self._leader_warnings: list[str] = []
        self._has_failed = False
        self._failure = ""
        """The warning about a failed probe. Empty after a successful one, and if nothing needs forwarding."""

    @property
    def is_due(self) -> bool:
        """Whether this node is a follower without a recent, successful probe of its leader."""
        leader = self._leader()
        if leader is None:
            return False
        return leader != self._probed or self._has_failed or trio.current_time() >= self._started_at + _FRESH_S

    def warnings(self, own: list[str]) -> list[str]:
        """Return the warnings to show in addition to this node's ``own``."""
        leader = self._leader()
        if leader is None or leader != self._probed:
            return []
        if self._failure:
            return [self._failure]
        warnings = [warning.replace("this node", "the leader") for warning in self._leader_warnings if warning not in own]
        return [f"leader {leader.node_id}: {warning}" for warning in warnings]

    async def refresh(self) -> None:
        """Request the leader's ``/ready`` and wait briefly. A response that arrives too late is kept for the next caller."""
        if not self._wanted.is_set():
            self._started_at = trio.current_time()
            self._wanted.set()
        with trio.move_on_at(self._started_at + _MAX_DELAY_S):
            await self._finished.wait()

    async def run(self, forwarder: Forwarder) -> None:
        while True:
            await self._wanted.wait()
            if (leader := self._leader()) is not None:
                await self._probe(forwarder, leader)
            self._finished.set()
            self._wanted, self._finished = trio.Event(), trio.Event()

    async def _probe(self, forwarder: Forwarder, leader: Leader) -> None:
        warnings: list[str] = []
        try:
            response = await forwarder.fetch(leader.url, b"/ready")
            readiness = msgspec.json.decode(response.body, type=_Readiness)
        except UpstreamError as error:
            problem = str(error)
        except ValueError:
            problem = "the server there is not an ayder node"
        else:
            if dict(response.headers).get(b"ayder-node") == leader.node_id.encode():
                problem, warnings = "", readiness.warnings
            else:
                problem = "another node responds there"
        failure = ""
        if problem and forwarder.is_needed:
            failure = (
                f"this follower cannot forward requests to the leader {leader.node_id} at {forwarder.url_for(leader.url)} "
                f"({problem}); check the leader's http_url, or set cluster.forward_url"
            )
            if failure != self._failure and leader == self._leader():
                logger.warning("%s", failure)
        self._probed, self._leader_warnings = leader, warnings
        self._has_failed, self._failure = bool(problem), failure
