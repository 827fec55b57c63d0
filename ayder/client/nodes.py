"""Which node to ask next, and when: the addresses a client was given, and the leader that one of them named.

Owns: who is thought to lead, and how long a node is left alone after it gave no result. Must not know: requests, clocks (``now``
is an argument).

Each attempt without a result leaves its node alone for a while, so no order of answers makes a client ask without a pause.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from urllib.parse import urlsplit

__all__ = ["Nodes", "address"]

FIRST_PAUSE_S = 0.05
MAX_PAUSE_S = 1.0
TIMEOUT_PAUSE_S = 1.0
"""A node that took a request and did not answer is left alone for so long."""
REDIRECT_PAUSE_S = 0.1
"""A node that named another one is not asked again before."""
FORWARD_S = 10.0
"""For so long nodes are asked to forward, when the leader they name cannot be reached from here."""


class Nodes:
    """The nodes of one cluster. Threads may share it: what is lost in a race is a better guess."""

    def __init__(self, urls: Sequence[str], jitter: Callable[[], float]) -> None:
        """``jitter`` gives numbers from 0 to 1, so that clients that were refused together do not return together."""
        if not urls:
            raise ValueError("a client needs the address of a node")
        self.given = [address(url) for url in urls]
        self._leader = self.given[0]
        self._free_at: dict[str, float] = dict.fromkeys(self.given, 0.0)
        self._failures: dict[str, int] = {}
        self._forward_until = 0.0
        self._jitter = jitter

    def choose(self, now: float) -> tuple[str, float]:
        """The node to ask next, and the seconds until then."""
        free_at = self._free_at
        if free_at.get(leader := self._leader, math.inf) <= now:
            return leader, 0.0
        soonest = max(now, min(free_at.values()))
        node = next(one for one in (self._leader, *free_at) if free_at.get(one, math.inf) <= soonest)
        return node, soonest - now

    def answered(self, node: str) -> None:
        """It gave a result, so it is asked first from now on."""
        self._failures.pop(node, None)
        self._leader = node

    def forwards(self, now: float) -> bool:
        """Whether a node that does not lead should call the leader for us."""
        return now < self._forward_until

    def named(self, by: str, leader: str, now: float) -> None:
        """One node said that another leads. Only here does an address enter that the user did not give."""
        leader = address(leader)
        if leader == by:
            self.failed(by, now)
            return
        self._back_off(by, now, REDIRECT_PAUSE_S)
        if by.startswith("https:") and not leader.startswith("https:"):  # the token would travel in the clear
            self._forward_until = now + FORWARD_S
            return
        if leader not in self._free_at:  # at most one address is kept beside the given ones
            self._free_at = {**{node: self._free_at[node] for node in self.given}, leader: 0.0}
        self._leader = leader

    def busy(self, node: str, now: float, seconds: float) -> None:
        """It asked for some time (``Retry-After``)."""
        self._back_off(node, now, seconds)

    def unreachable(self, node: str, now: float) -> None:
        """There is no way to it, at least from here."""
        if node in self.given:
            self._failures[node] = max(1, self._failures.get(node, 0))  # no connection was old: it is not asked again at once
            self.failed(node, now)
        else:  # the others know a way
            self._forward_until = now + FORWARD_S
            self._free_at = {one: self._free_at[one] for one in self.given}
            self._leader = self.given[0]

    def failed(self, node: str, now: float, *, silent: bool = False) -> None:
        """It did not answer. The first time that may be for an old connection, so it is asked again at once."""
        failures = self._failures[node] = self._failures.get(node, 0) + 1
        pause = (
            TIMEOUT_PAUSE_S if silent else min(FIRST_PAUSE_S * 2 ** min(failures - 2, 10), MAX_PAUSE_S) if failures > 1 else 0.0
        )
        self._back_off(node, now, pause)

    def _back_off(self, node: str, now: float, seconds: float) -> None:
        if node in self._free_at:
            self._free_at[node] = now + seconds * (1 + 0.2 * self._jitter())


def address(url: str) -> str:
    """Scheme, host and port of a node's URL. Raises ``ValueError``."""
    parts = urlsplit(url if "://" in url else f"http://{url}")
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError(f"{url!r} is not the address of a node: http://HOST:PORT")
    if parts.path.strip("/") or parts.query or parts.fragment or parts.username is not None:
        raise ValueError(f"the address of a node is http://HOST:PORT with nothing else, not {parts.hostname}{parts.path}")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    port = parts.port or (443 if parts.scheme == "https" else 80)
    return f"{parts.scheme}://{host}:{port}"
