"""Cluster bootstrap: nodes with empty disks find out whether the other initial members (founders) are empty too.

A founder counts as damaged until every other founder has told it that it is blank (``repair.py``), and after the first
election no node is blank any more. The first election therefore waits until all founders have had that confirmation.
Otherwise a slow founder would stay damaged although it lost nothing, and one failure among the others would stop the cluster.
See ADR 0019.
"""

from __future__ import annotations

import attrs

from ayder.model.entries import NodeId
from ayder.raft.messages import FoundingQuery, FoundingReply, Outbound
from ayder.raft.peer_reports import ReportingNode


class BootstrapNode(ReportingNode):
    """The rules for starting a new cluster from empty disks. ``Consensus`` extends this class with the rest of Raft."""

    @property
    def is_blank(self) -> bool:
        """Whether this node has no term, vote or entry, and its disk has never held a log."""
        return (self.current_term, self.voted_for, self.log.last_index, self._had_log) == (0, None, 0, False)

    @property
    def awaited_founders(self) -> list[NodeId]:
        """The initial members that the first election waits for, because they have not reported yet or report damage.

        The list is empty once this node has a term, because the node that started that term has already waited. A peer whose
        release sends no reports is not waited for once any message from it has arrived.
        """
        has_founded = self.repair.incarnation > 0 and not self.damaged  # a node in incarnation 0 was never damaged
        if not (has_founded and self.is_blank and self.rollback.run_id):
            return []
        unheard, reports = self.rollback.unheard(self._other_voters), self.memory.reports
        return [name for name in self._other_voters if (reports[name].damaged if name in reports else name in unheard)]

    def _ask_founders(self) -> None:
        """Ask the other initial members whether their disks are empty too, which shows that the cluster is new.

        Once all have confirmed that, ask them whether they have reached the same conclusion (ADR 0019).
        """
        if self.is_blank:
            query = FoundingQuery(0, self.node_id, self.repair.incarnation)
            self._send_now += [Outbound(name, query) for name in self.repair.unheard_founders]
            self._send_now += [Outbound(name, attrs.evolve(self.report_to(name), asks=True)) for name in self.awaited_founders]

    def _on_founding_query(self, message: FoundingQuery) -> None:
        self._answer(message.sender, FoundingReply(self.current_term, self.node_id, message.incarnation, self.is_blank))

    def _on_founding_reply(self, message: FoundingReply) -> None:
        if message.blank:
            self.repair.is_blank(message.sender, message.incarnation)
