"""The exchange of ``PeerReport``: peers say how they were started, and what they remember of each other.

Owns: when a report is sent, what is written before it leaves, and how a node whose log turns out to be an older copy gives up its
vote. Must not know: what tells an older copy (``rollback.py``), connections. Source: guarantee R-16; ADR 0030.
"""

from __future__ import annotations

import attrs

from ayder.model.entries import NodeId
from ayder.raft.messages import Outbound, PeerReport
from ayder.raft.node_state import NodeState
from ayder.raft.peer_memory import PeerMemory
from ayder.raft.repair import Repair
from ayder.raft.restored_cluster import NewBeginning, new_beginning
from ayder.raft.rollback import RollbackCheck
from ayder.storage.start_record import StartRecord

__all__ = ["ReportingNode"]


class ReportingNode(NodeState):
    """The part of the rules that handles reports. ``Consensus`` adds the others."""

    def begin_reports(self, start: StartRecord) -> None:
        """This node ran alone until now. From now on its peers know its starts, and it remembers them."""
        self.memory = PeerMemory(start, self._election_ticks)
        last = self.node_id, self.current_term, self.last_index
        self.rollback = RollbackCheck(start, *last, patience_ticks=self._election_ticks // 2)
        assert self.may_vote, self  # there is nobody to ask yet

    def report_to(self, peer: NodeId) -> PeerReport:
        """What this node says of itself to a peer. What the peer will remember, term and confirmed index, is on disk."""
        known, check = self.memory.of(peer), self.rollback
        return PeerReport(
            self.log.durable_term, self.node_id, self.repair.incarnation, check.starts, check.run_id,
            min(self.log.commit_index, self.log.persisted_index), self.last_index, self.last_term,
            known.run_id, known.before, asks=check.wants_answer(peer), damaged=self.damaged, copied=self.is_copy,
            marks=self.log.history.marks,
        )  # fmt: skip

    def reports_to_voters(self) -> list[Outbound]:
        """Tell the other voters that this node lost or regained its vote: the first election and ``/ready`` depend on that."""
        return [Outbound(name, self.report_to(name)) for name in self._other_voters] if self.rollback.run_id else []

    @property
    def is_copy(self) -> bool:
        """Whether this node is damaged only because it was started on an older copy of its disk."""
        return self.damaged and self.memory.copied_incarnation == self.repair.incarnation

    @property
    def _other_voters(self) -> list[NodeId]:
        return [name for name in self.membership.all_voters if name != self.node_id]

    def _tick_reports(self) -> None:
        """Ask again those who did not answer, and have what was remembered written once in an election timeout.

        Followers are told at the pace of heartbeats what their leader has confirmed: its own copy counts, and no acknowledgement
        tells them of it.
        """
        if self.memory.tick():
            self.remember()
            if self.is_copy:
                self._send_now += [Outbound(name, attrs.evolve(self.report_to(name), asks=True)) for name in self._other_voters]
        if self.leadership is not None and self.leadership.now % self._heartbeat_ticks == 0:
            confirmed = min(self.log.commit_index, self.log.persisted_index)
            if self.memory.tells(confirmed):
                self._send_now += [Outbound(name, self.report_to(name)) for name in self.leadership.progress]
        ticks = self.rollback.tick()
        if ticks and ticks % self._heartbeat_ticks == 0 and not self.may_vote:
            unheard = self.rollback.unheard(self._other_voters)
            self._send_now += [Outbound(name, self.report_to(name)) for name in unheard]

    def remember(self) -> None:
        """Have what this node remembers written with the next batch."""
        self._remember_followers()
        self.memory.hurry()

    def _remember_followers(self) -> None:
        lead = self.leadership
        if lead is not None:
            self.memory.replicated(lead.progress.values(), lead.term, self.log.commit_index)

    def _on_peer_report(self, message: PeerReport) -> bool:
        """Take note of a peer, and answer it if it asks. Returns whether it tells that this log is an older copy."""
        self._remember_followers()  # what the process before this one confirmed
        self.memory.reported(message)
        self.rollback.unrelated.discard(message.sender)
        if self.log.history.excludes(message.marks):
            self.rollback.unrelated.add(message.sender)
        if message.asks:
            answer = Outbound(message.sender, self.report_to(message.sender))
            unwritten = self.memory.is_due or (self.in_flight is not None and self.in_flight.remembered is not None)
            (self._send_after_sync if unwritten else self._send_now).append(answer)
        committed_term = self.log.term_at(self.log.commit_index) or 0
        reason = self.rollback.reported(message, self.repair.incarnation, committed_term)
        if reason:
            self.rollback.reason = "" if self.damaged else reason  # an emptied disk whose clock is wrong is no copy
            self._give_up_vote(max(self.repair.incarnation, message.remembered.incarnation) + 1)
        return bool(reason)

    def _give_up_vote(self, incarnation: int) -> None:
        """Be damaged from now on, in a later incarnation. No answer leaves before the disk knows."""
        self.memory.copied_incarnation = 0 if self.damaged else incarnation
        self.repair = Repair(incarnation, damaged=True, unsaved=True)
        self._had_log = True
        self.memory.reports.clear()
        self.memory.hurry()
        self._send_after_sync.clear()

    def _begin_anew(self) -> NewBeginning | None:
        """Get the vote back without a repair, if a majority are older copies and every voter is there."""
        if not self.is_copy or self.repair.unsaved or self.repair.begins_anew:
            return None
        known = {**self.memory.reports, self.node_id: self.report_to(self.node_id)}
        beginning = new_beginning(self.membership, known)
        if beginning is not None:
            self.repair.begins_anew = True
            self.log.least_end = beginning.least_end
        return beginning
