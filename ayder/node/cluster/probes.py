"""Measures the links to the other members, and learns their sync times.

Once a second, a node sends each peer a ``Probe``, and the peer replies at once. Both messages use the connections that carry
log entries, so the round-trip time includes any queue on the link.

A peer is *reachable* while there is a connection in each direction. A peer that hangs loses its connection after ten seconds.
That is too late for choosing a leader, so a voter already counts as *unreached* if it has not replied to a probe for three.
"""

from __future__ import annotations

import statistics
import time
from collections import deque
from collections.abc import Callable
from typing import Final

import attrs
import trio

from ayder.model.entries import NodeId
from ayder.node.cluster.member_directory import MemberDirectory
from ayder.raft.driver import Driver
from ayder.raft.hand_overs import HandOverPolicy
from ayder.raft.messages import Probe, ProbeReply
from ayder.raft.peers.network import PeerStatus

_ROUND_TRIPS: Final = 5
_MAX_SILENCE_S: Final = 3.0
_US_PER_S: Final = 1_000_000


@attrs.frozen(kw_only=True)
class PeerHealth:
    """This node's measurements of a peer. The times are in seconds, and ``None`` if unknown."""

    is_reachable: bool
    unreachable_s: float = 0.0
    is_too_old: bool = False
    """Whether the peer is running, but is refused because of its release."""
    round_trip_s: float | None = None
    """The median of the latest round trips."""
    sync_s: float | None = None
    is_ready: bool = False
    """Whether the peer reports that it is ready."""
    unreached_voters: int = 0
    """The number of voters that the peer reports as unreached."""


@attrs.define
class _Peer:
    reached_at: float
    """The Trio time at which the peer was last found reachable, or else at which it became known."""
    replied_at: float = attrs.Factory(trio.current_time)
    """The Trio time of the peer's latest reply, or else at which it became reachable."""
    round_trips_s: deque[float] = attrs.Factory(lambda: deque(maxlen=_ROUND_TRIPS))
    probe: Probe | None = None
    """The latest probe from the peer."""


class Probes:
    """Sends and receives one node's probes, which also spread the hand-overs that ``policy`` knows of."""

    def __init__(self, driver: Driver, members: MemberDirectory, policy: HandOverPolicy) -> None:
        self._driver = driver
        self._members = members
        self._policy = policy
        self._peers: dict[NodeId, _Peer] = {}
        self.is_ready: Callable[[], bool] = lambda: False
        """Returns whether this node is ready."""

    def send(self) -> None:
        """Probe every peer, and forget the measurements of those that are gone."""
        network = self._members.network
        if network is None:
            return
        self._update_peers()
        sync_s = self._driver.sync_times.seconds
        consensus = self._driver.consensus
        probe = Probe(
            consensus.current_term,
            consensus.node_id,
            number=_now_us(),
            sync_us=0 if sync_s is None else max(1, round(sync_s * _US_PER_S)),
            is_ready=self.is_ready(),
            hand_overs_ms=self._policy.recent_ms,
            unreached_voters=self.unreached_voters(),
        )
        for name in network.peers:
            network.send(name, probe)

    def _update_peers(self) -> None:
        now = trio.current_time()
        known = self._peers
        self._peers = {}
        for name, status in self._members.peer_status().items():
            peer = known.get(name) or _Peer(now)
            if _is_reachable(status):
                peer.reached_at = now
            else:  # it may come back on another machine
                peer = _Peer(peer.reached_at)
            self._peers[name] = peer

    def receive(self, message: Probe | ProbeReply) -> None:
        peer = self._peers.setdefault(message.sender, _Peer(trio.current_time()))
        if isinstance(message, ProbeReply):
            peer.replied_at = trio.current_time()
            elapsed_us = _now_us() - message.number
            if elapsed_us >= 0:  # otherwise the probe was sent before this machine was restarted
                peer.round_trips_s.append(elapsed_us / _US_PER_S)
            return
        peer.probe = message
        self._policy.learn(message.hand_overs_ms)
        consensus = self._driver.consensus
        assert self._members.network is not None
        self._members.network.send(message.sender, ProbeReply(consensus.current_term, consensus.node_id, message.number))

    def unreached_voters(self) -> int:
        """Return the number of other voters that are unreachable or have stopped replying."""
        consensus = self._driver.consensus
        reached = {name for name, status in self._members.peer_status().items() if self._is_replying(name, status)}
        return len(set(consensus.voters) - reached - {consensus.node_id})

    def _is_replying(self, name: NodeId, status: PeerStatus) -> bool:
        if not _is_reachable(status):
            return False
        if name not in self._peers:  # it has not been probed yet
            return True
        return trio.current_time() - self._peers[name].replied_at <= _MAX_SILENCE_S

    def health(self) -> dict[NodeId, PeerHealth]:
        """Return the measurements of each peer. Empty for a standalone node."""
        return {name: self._health_of(name, status) for name, status in self._members.peer_status().items()}

    def _health_of(self, name: NodeId, status: PeerStatus) -> PeerHealth:
        now = trio.current_time()
        peer = self._peers.get(name) or _Peer(now)
        if not _is_reachable(status):
            return PeerHealth(is_reachable=False, unreachable_s=now - peer.reached_at, is_too_old=status.is_too_old)
        round_trip_s = statistics.median_low(peer.round_trips_s) if peer.round_trips_s else status.rtt_s
        if peer.probe is None:
            return PeerHealth(is_reachable=True, round_trip_s=round_trip_s)
        sync_s = peer.probe.sync_us / _US_PER_S or None
        return PeerHealth(
            is_reachable=True,
            round_trip_s=round_trip_s,
            sync_s=sync_s,
            is_ready=peer.probe.is_ready,
            unreached_voters=peer.probe.unreached_voters,
        )


def _is_reachable(status: PeerStatus) -> bool:
    return status.connected and status.connected_to_us


def _now_us() -> int:
    return time.monotonic_ns() // 1000
