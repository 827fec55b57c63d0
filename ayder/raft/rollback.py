"""Recognises that this node was started on an older copy of its data directory: its peers remember more of it than its disk.

Owns: when a node that was just started may vote, what tells an older copy, and what tells that older copies made the cluster lose
entries. Must not know: how damage is repaired (``repair.py``), what is remembered of others (``peer_memory.py``), disks.

A restored disk snapshot has a valid log, so the node itself cannot see that its last votes and acknowledgements are missing. Its
peers were told of them. So after a start it asks them, and has no vote until those that answered are a majority together with
this node, and of the others each cannot be reached or had half an election timeout to answer.

Invariants: an answer counts only if it was given to this process; what a peer saw before this process is compared with what the
disk held when it began. Source: guarantee R-16; ADR 0030.
"""

from __future__ import annotations

from collections.abc import Iterable

from ayder.model.entries import LogIndex, NodeId, Term
from ayder.raft.membership import Membership
from ayder.raft.messages import PeerReport
from ayder.storage.start_record import StartRecord

__all__ = ["RollbackCheck"]


class RollbackCheck:
    """The check of one start. ``start``: ``None`` where starts are not counted; such a node may vote at once.

    ``term`` and ``last_index`` are those of the log as the disk held it; ``patience_ticks`` is half an election timeout.
    """

    def __init__(self, start: StartRecord | None, node_id: NodeId, term: Term, last_index: LogIndex, patience_ticks: int) -> None:
        self.starts = start.starts if start is not None else 0
        """The number of this start; 0: not known."""
        self.run_id = start.run_id if start is not None else 0
        """The random number of this process; 0 where starts are not counted."""
        self._node_id = node_id
        self._term = term
        self._last_index = last_index
        self._patience_ticks = patience_ticks
        self._ticks = 0
        self._reported: set[NodeId] = set()
        """The peers that said what they are. They also answer."""
        self._answered: set[NodeId] = set()
        self._unreachable: set[NodeId] = set()
        self._passed = start is None
        self.reason = ""
        """What told that this is an older copy; empty for all others."""
        self.contradiction = ""
        """Why this node takes no part: the leader's log has another version of a committed entry."""
        self.has_other_history = False
        """Whether the contradiction is that the leader's log belongs to another history (``history.py``)."""
        self.unrelated: set[NodeId] = set()
        """The peers whose last report showed a log of another history. This node neither votes for them nor follows them."""
        self.refused_by: frozenset[NodeId] = frozenset()
        """The peers that have a connection with another process of the same name."""

    # -- asking ---------------------------------------------------------------------------------------------------
    def may_vote(self, membership: Membership) -> bool:
        """Whether nothing speaks against a vote of this node, and enough peers were asked."""
        if not self._passed:
            silent = set(membership.all_voters) - {self._node_id} - self._answered
            complete = self._ticks >= self._patience_ticks or silent <= self._unreachable
            self._passed = complete and membership.has_quorum([self._node_id, *self._answered])
        return self._passed and not self.contradiction and not self.refused_by

    def tick(self) -> int:
        """One tick passed; returns how many there were, 0 once nobody has to be asked any more."""
        if self._passed:
            return 0
        self._ticks += 1
        return self._ticks

    def unheard(self, voters: Iterable[NodeId]) -> list[NodeId]:
        """The other voters that did not answer."""
        return [name for name in voters if name != self._node_id and name not in self._answered]

    def wants_answer(self, peer: NodeId) -> bool:
        """Whether this peer is to say what it remembers."""
        return self.run_id != 0 and peer not in self._answered

    # -- who cannot answer ----------------------------------------------------------------------------------------
    def spoke(self, peer: NodeId) -> None:
        """A message of a peer arrived. A release that remembers its peers begins each connection with a report."""
        if not self._passed and peer not in self._reported:
            self._answered.add(peer)

    def knows_nothing(self, peer: NodeId) -> None:
        """This peer runs a release that remembers nothing."""
        self._answered.add(peer)
        self.unrelated.discard(peer)

    def cannot_reach(self, peer: NodeId) -> None:
        """An attempt to connect to this peer failed."""
        self._unreachable.add(peer)

    # -- answers --------------------------------------------------------------------------------------------------
    def reported(self, report: PeerReport, incarnation: int, committed_term: Term) -> str:
        """Why the report says that this node began with an older copy; empty when it does not.

        ``incarnation`` is the present one, ``committed_term`` the term of the last entry that is known to be committed. An answer
        may come after this node was given its vote. If that term is later than all that the peer remembers by then, a leader that
        was elected since has brought this log up to its own, as in a repair, and the answer changes nothing any more.
        """
        self._reported.add(report.sender)
        if not self.run_id or report.receiver_run_id != self.run_id:
            return ""
        self._answered.add(report.sender)
        seen = report.remembered
        if seen.incarnation < incarnation or (self._passed and committed_term > seen.term):
            return ""
        if seen.incarnation > incarnation:
            return f"{report.sender} knows a later incarnation of this node's log"
        if self.starts and seen.starts >= self.starts:
            return f"{report.sender} saw start {seen.starts} of this node before this one, which is start {self.starts}"
        if seen.term > self._term:
            return f"{report.sender} heard this node in term {seen.term}, and its log began with term {self._term}"
        if seen.confirmed_index > self._last_index:
            return (
                f"{report.sender} knows that this node had confirmed entry {seen.confirmed_index}, "
                f"and its log ended with entry {self._last_index}"
            )
        return ""

    # -- others that forgot ---------------------------------------------------------------------------------------
    def contradicted(self, leader_id: NodeId, index: LogIndex, *, is_committed: bool) -> None:
        """A leader has another version of entry ``index``, which this node knows to be committed, or has in the same term.

        So the cluster lost entries: those that had acknowledged them were started on older copies of their disks, and nobody who
        knew was there to say so. This log may be the last one that has them, and is not changed any more.
        """
        why = "where it was committed" if is_committed else "of the same term"
        self.contradiction = f"the log of {leader_id} has another entry {index} than this node, {why}"

    def led_by_other_history(self, leader_id: NodeId) -> None:
        """The leader's log belongs to another history. This log is not changed any more."""
        self.has_other_history = True
        self.contradiction = f"the log of the leader, {leader_id}, belongs to another history than this node's"
