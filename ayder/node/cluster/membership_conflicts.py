"""Finds nodes that were started on disk snapshots from before a membership change, and keeps them from leading.

Such a node is *outdated*: it does not know the members that were added since, so it refuses their connections, and they cannot
tell it that its directory is stale (ADR 0030). Outdated nodes that form a majority of their old membership elect a leader, which
lacks all later writes, because no election waits for a node that the log does not name.

A refusal alone proves nothing, because nodes that have been removed, or not added yet, are refused too. The two nodes therefore
compare their *epochs*. An epoch is the log index of a node's membership.

1. The refusing node sends its epoch (``own_epoch``).
2. The refused node replies with its own, if both nodes are in its membership (``claim_for``).
3. If the refused node's epoch is higher, they are in *conflict*, and each records that (``refused_by`` and ``refused``).

Members do this in the peer handshake. A standalone node has no peer listener, and is asked over HTTP (``standalone_check.py``).

The two do connect if the snapshot already names the newer member, or if a third member supplies its address. Their ordinary
messages then show the conflict (``received_report`` and ``received_members``).

A conflict has two effects:

* If the higher epoch is known to be committed, the outdated node *withdraws* at once (``Consensus.withdraw``). It also tells its
  own peers, because their leader may have been removed since, and then hears from no current member (``received_notice``).
* If the conflict lasts, both nodes warn. A member that was merely down during a change withdraws too, but soon catches up.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Final

import attrs
import trio

from ayder.broker.broker import Broker
from ayder.model.entries import LogIndex, NodeId
from ayder.raft.messages import MembershipNotice, MembersReply, PeerReport
from ayder.raft.peers.handshake import Epoch

logger = logging.getLogger("ayder.node")

_MIN_DURATION_S: Final = 5.0
"""A shorter conflict is not reported. A member that was merely down during a change learns of it from its peers in this time."""
_EXPIRY_S: Final = 10.0
"""A conflict ends if it has not been seen for this long."""
_MAX_CONFLICTS: Final = 16
_ADVICE: Final = "Do not start, add or remove members before you have read `ayder docs operations/lost-disk`"


@attrs.define
class _Conflict:
    first_seen_at: float
    last_seen_at: float
    is_reported: bool = False


class _Conflicts:
    """The conflicts in one direction, by peer. ``event`` is logged when one has lasted long enough to be reported."""

    def __init__(self, event: str) -> None:
        self._event = event
        self._by_peer: dict[NodeId, _Conflict] = {}

    def record(self, peer: NodeId) -> None:
        self._by_peer = self._current()
        if peer not in self._by_peer and len(self._by_peer) >= _MAX_CONFLICTS:
            return
        now = trio.current_time()
        conflict = self._by_peer.setdefault(peer, _Conflict(now, now))
        conflict.last_seen_at = now
        if not conflict.is_reported and now - conflict.first_seen_at >= _MIN_DURATION_S:
            conflict.is_reported = True
            logger.warning("%s", self._event, extra={"peer": peer})

    def reported_peers(self) -> list[NodeId]:
        return sorted(peer for peer, conflict in self._current().items() if conflict.is_reported)

    def _current(self) -> dict[NodeId, _Conflict]:
        conflicts = self._by_peer.items()
        return {peer: conflict for peer, conflict in conflicts if trio.current_time() - conflict.last_seen_at < _EXPIRY_S}


class MembershipConflicts:
    """One node's conflicts with others, whether it is the outdated side or not."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._newer = _Conflicts("this node has an outdated membership, and may lack acknowledged writes")
        self._outdated = _Conflicts("a peer has an outdated membership, and may lack acknowledged writes")
        self._informant: NodeId = ""
        """The peer that last made this node withdraw."""

    def own_epoch(self) -> LogIndex | None:
        """Return this node's epoch, or ``None`` if it is expected to be behind, because the node is new or catching up."""
        driver = self._broker.driver
        consensus = driver.consensus
        is_following = consensus.hears_leader and not self._is_leader
        is_catching_up = is_following and not driver.has_caught_up
        if is_catching_up or consensus.last_index == 0:
            return None
        return self._committed_epoch

    def claim_for(self, peer: NodeId) -> LogIndex:
        """Return this node's epoch if its membership contains both itself and ``peer``, and otherwise 0."""
        consensus = self._broker.driver.consensus
        members = consensus.membership.members
        if consensus.node_id in members and peer in members:
            return self._committed_epoch
        return 0

    def refused_by(self, peer: NodeId, epoch: Epoch) -> None:
        """Record that ``peer``, at ``epoch``, does not know this node."""
        if epoch.index < self.claim_for(peer):
            self._outdated.record(peer)
        elif self._is_leader:  # if the peer's epoch is higher, this node leads although it has been removed
            self._record_if_newer(peer, epoch)

    def refused(self, peer: NodeId, claim: Epoch) -> None:
        """Record that this node does not know ``peer``, which claims that both are members at the epoch ``claim``."""
        self._record_if_newer(peer, claim)

    def received_report(self, report: PeerReport) -> None:
        """Record a peer whose stale directory ends before this node's membership, unless there is a leader to repair it."""
        lacks_membership = report.copied and report.last_index < self.claim_for(report.sender)
        if lacks_membership and not self._broker.driver.consensus.hears_leader:
            self._outdated.record(report.sender)

    def received_members(self, reply: MembersReply) -> None:
        """Record a peer that has applied another membership, unless the one that is behind may simply be catching up."""
        consensus = self._broker.driver.consensus
        can_be_repaired = consensus.hears_leader and not consensus.rollback.contradiction
        awaits_repair = consensus.is_stale or consensus.is_outdated
        if self._is_leader or (awaits_repair and not can_be_repaired):
            is_same_history = reply.sender not in consensus.rollback.unrelated
            self._record_if_newer(reply.sender, Epoch(reply.index, is_committed=is_same_history))

        # While there is a leader, a peer keeps sending its membership if its log contradicts the leader's.
        report = consensus.memory.reports.get(reply.sender)
        is_peer_stale = report is not None and report.copied
        if is_peer_stale and consensus.hears_leader and reply.index < self.claim_for(reply.sender):
            self._outdated.record(reply.sender)

    def received_notice(self, notice: MembershipNotice) -> None:
        """Withdraw if this node lacks the membership too. A notice is not passed on, so none outlives its conflict."""
        is_same_history = notice.sender not in self._broker.driver.consensus.rollback.unrelated
        is_expected_to_be_behind = self.own_epoch() is None
        if notice.index > self._broker.membership_epoch and is_same_history and not is_expected_to_be_behind:
            self._withdraw(notice.sender, notice.index)

    def _record_if_newer(self, peer: NodeId, epoch: Epoch) -> None:
        if epoch.index <= self._broker.membership_epoch:
            return
        self._newer.record(peer)
        if epoch.is_committed:  # an entry that may yet be discarded must not stop a leader
            self._withdraw(peer, epoch.index)
            self._notify_members(epoch.index)

    def _withdraw(self, informant: NodeId, index: LogIndex) -> None:
        if self._is_leader:
            logger.warning("this node stops leading, because it has an outdated membership", extra={"peer": informant})
        self._informant = informant
        self._broker.driver.consensus.withdraw(index)
        self._broker.driver.advance()

    def _notify_members(self, index: LogIndex) -> None:
        network = self._broker.driver.network
        consensus = self._broker.driver.consensus
        for name in consensus.membership.members:
            if network is not None and name != consensus.node_id:
                network.send(name, MembershipNotice(consensus.current_term, consensus.node_id, index))

    @property
    def _committed_epoch(self) -> LogIndex:
        return max(1, self._broker.state.membership_index)

    @property
    def _is_leader(self) -> bool:
        return self._broker.driver.consensus.leadership is not None

    @property
    def is_outdated(self) -> bool:
        """Whether this node is outdated. It must then not advise starting a missing voter, which may have been removed."""
        return self._broker.driver.consensus.is_outdated or bool(self._newer.reported_peers())

    @property
    def outdated_peers(self) -> list[NodeId]:
        return self._outdated.reported_peers()

    def no_leader_reasons(self) -> list[str]:
        """Say so if this node has withdrawn. Unlike the warning, that lasts when the other node has gone."""
        if not self._broker.driver.consensus.is_outdated:
            return []
        reason = (
            f"this node does not lead, because it has an outdated membership, according to {self._informant}. Reads with "
            f"consistency=local still work here. {_ADVICE}"
        )
        return [reason]

    def warnings(self) -> Iterator[str]:
        if newer := self._newer.reported_peers():
            yield (
                f"this node has an outdated membership, according to {', '.join(newer)}. If it was started on an old disk "
                f"snapshot, it lacks acknowledged writes: stop it. {_ADVICE}"
            )
        for peer in self.outdated_peers:
            yield (
                f"{peer} is running with an outdated membership. If it was started on an old disk "
                f"snapshot, it lacks acknowledged writes: stop it, and keep this node's data. {_ADVICE}"
            )
