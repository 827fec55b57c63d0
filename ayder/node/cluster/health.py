"""Decides the role and the health of each member, for ``/ready``, ``/ha/nodes``, the console, ``ayder status`` and the doctor.

Only the leader can judge a member, because only it sees who stores its entries. A connection proves nothing: a process that
hangs keeps it open.
"""

from __future__ import annotations

from typing import NamedTuple

import attrs

from ayder.config.settings import Config
from ayder.model.cluster_health import ClusterHealth, MemberHealth, MemberRole, MemberState, assess
from ayder.model.entries import NodeId
from ayder.node.cluster.member_directory import MemberDirectory
from ayder.node.cluster.placement import Placement
from ayder.raft.driver import Driver
from ayder.raft.follower_lag import MAX_LAG_S
from ayder.raft.leader import Leader
from ayder.raft.progress import ProgressState


class _Replication(NamedTuple):
    state: MemberState
    lag_entries: int | None = None
    reason: str | None = None


@attrs.frozen
class HealthJudge:
    _config: Config
    _driver: Driver
    _members: MemberDirectory
    _placement: Placement

    def judge(self) -> ClusterHealth:
        """Return the cluster's health. A node that does not lead knows only the roles, and whom it cannot reach."""
        consensus = self._driver.consensus
        membership = consensus.membership
        nodes = [self._member(name) for name in membership.members]
        if consensus.leadership is not None:
            quorums = [voters for voters in (membership.voters, membership.outgoing) if voters]
            return assess(nodes, quorums, needs_all=self._config.cluster.write_mode == "sync-all")
        if consensus.hears_leader:
            summary = f"the fault tolerance is unknown, because the leader {consensus.leader_id} has not reported it"
        else:
            summary = "no leader is known, so no writes are accepted"
        return {"healthy": False, "fault_tolerance": None, "summary": summary, "nodes": nodes}

    def _member(self, name: NodeId) -> MemberHealth:
        state, lag, reason = self._replication(name)
        if state == "ready" and name in self._driver.consensus.members_with_full_disks:
            reason = "its disk is full"  # it can still store a deletion, in its reserved space
        is_healthy = state == "ready" and reason is None
        return MemberHealth(node_id=name, role=self._role(name), state=state, lag_entries=lag, reason=reason, healthy=is_healthy)

    def _role(self, name: NodeId) -> MemberRole:
        consensus = self._driver.consensus
        if not consensus.membership.is_voter(name):
            return "learner"
        return "leader" if name == consensus.leader_id else "voter"

    def _replication(self, name: NodeId) -> _Replication:
        consensus = self._driver.consensus
        lead = consensus.leadership
        if name == consensus.node_id:
            return _Replication("unknown") if lead is None else self._own_replication()
        peer = self._members.peer_status().get(name)
        status = _Replication("unknown") if lead is None else self._follower_replication(lead, name)
        if peer is None or not peer.connected:
            return _Replication("unreachable", status.lag_entries, (peer.refusal or None) if peer else None)
        return status

    def _own_replication(self) -> _Replication:
        """Judge the leader, which keeps leading with a failed disk if no other voter can take over."""
        driver = self._driver
        lag = driver.consensus.last_index - driver.consensus.persisted_index
        if not driver.alone and driver.stalls.is_disk_stalled:
            return _Replication("behind", lag, "its disk does not respond")
        if not driver.alone and driver.refuse_until_ns and lag:
            return _Replication("behind", lag, "its disk is full")
        return _Replication("ready", 0)

    def _follower_replication(self, lead: Leader, name: NodeId) -> _Replication:
        raft = self._config.raft
        consensus = self._driver.consensus
        progress = lead.progress[name]
        # After an election, the lag is unknown until the follower has responded.
        lag = consensus.last_index - progress.match_index if progress.match_index else None
        needs_snapshot = progress.state is ProgressState.SNAPSHOT
        if (lead.now - progress.last_contact) * raft.tick_ms > 2 * raft.election_timeout_ms:
            return _Replication("unreachable", lag)
        if progress.damaged:
            return _Replication("repairing", lag)
        if lead.has_stopped_storing(name):
            stalled_s = (lead.now - progress.last_stored) * raft.tick_ms / 1000
            cause = "it needs a snapshot first" if needs_snapshot else "check whether its disk is full or hangs"
            return _Replication("behind", lag, f"it has stored no log entry for {stalled_s:.0f} s; {cause}")
        if lag is None or needs_snapshot:
            return _Replication("behind", lag)
        # A distant follower of a busy leader always lacks many entries, so they must also be old.
        is_late = lag > consensus.limits.catch_up_entries and self._placement.backlog_ages().get(name, 0) > MAX_LAG_S
        return _Replication("behind" if is_late else "ready", lag)
