"""Cluster bootstrap: how nodes with empty disks establish that their cluster is new, before its first election (ADR 0019).

The *founders* are the initial members. A node is *blank* if it has no term, vote or entry. An empty disk may also be a
replacement for a lost one, so every founder starts as *damaged*, which means that it may not vote (``repair.py``).

1. The founder sends ``FoundingQuery`` to the other founders. Once all have replied that they are blank, it is no longer damaged.
2. It then waits until every other founder reports that it is not damaged either, and only then campaigns.

Step 2 is needed because no node is blank after the first election. A slow founder could then never finish step 1, and would stay
damaged although it lost nothing, so that one failure among the others would stop the cluster.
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
        return self.current_term == 0 and self.voted_for is None and self.log.last_index == 0 and not self._had_log

    @property
    def awaited_founders(self) -> list[NodeId]:
        """The initial members that the first election waits for, because they have not yet reported that they may vote.

        The list is empty once this node has a term, because the node that started that term has already waited. Older releases
        send no such reports, so for a peer that runs one, any message ends the wait.
        """
        # Step 1 is done if the node was damaged (its incarnation number is then above 0) and no longer is.
        has_founded = self.repair.incarnation > 0 and not self.damaged
        if not (has_founded and self.is_blank and self.rollback.run_id):  # ``run_id`` is 0 if reports are not in use
            return []
        unheard, reports = self.rollback.unheard(self._other_voters), self.memory.reports

        def is_awaited(name: NodeId) -> bool:
            return reports[name].damaged if name in reports else name in unheard

        return [name for name in self._other_voters if is_awaited(name)]

    def _ask_founders(self) -> None:
        """Query the initial members that have not yet confirmed that their disks are empty, or that they may vote."""
        if self.is_blank:
            query = FoundingQuery(0, self.node_id, self.repair.incarnation)
            self._send_now += [Outbound(name, query) for name in self.repair.unheard_founders]
            self._send_now += [Outbound(name, attrs.evolve(self.report_to(name), asks=True)) for name in self.awaited_founders]

    def _on_founding_query(self, message: FoundingQuery) -> None:
        self._reply(message.sender, FoundingReply(self.current_term, self.node_id, message.incarnation, self.is_blank))

    def _on_founding_reply(self, message: FoundingReply) -> None:
        if message.blank:
            self.repair.founder_is_blank(message.sender, message.incarnation)
