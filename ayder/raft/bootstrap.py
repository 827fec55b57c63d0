"""Cluster bootstrap: how nodes with empty disks establish that their cluster is new, before its first election (ADR 0019).

The *founders* are the initial members. A node is *blank* if it has no term, vote or entry. An empty disk may also be a
replacement for a lost one, so every founder starts as *damaged*, which means that it may not vote (``repair.py``).

1. The founder sends ``FoundingQuery`` to the other founders. Once all have replied that they are blank, it is no longer damaged.
2. It then waits until every other founder says in a *report* (``peer_reports.py``) that it is not damaged either. Only then does
   it campaign.

Step 2 is needed because no node is blank after the first election. A slow founder could then never finish step 1, and would stay
damaged although it lost nothing, so that one failure among the others would stop the cluster.

``BootstrapNode`` inherits the attributes that it uses from ``NodeState`` and ``ReportingNode``:

* ``repair`` tracks step 1 and the *incarnation*, a number that is 0 until the node is first marked as damaged, and then grows.
* ``memory.reports`` has each peer's latest report, and ``report_to`` builds this node's own.
* ``rollback`` is the check with which a starting node asks each peer for a report. It knows which peers have yet to reply.
* ``_had_log`` is true if an earlier log was set aside as unusable, or the data directory turned out to be an old copy.
* ``_send_now`` is the list of outgoing messages, and ``_reply`` queues a reply.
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
        is_empty = self.current_term == 0 and self.voted_for is None and self.log.last_index == 0
        # Founders with empty disks would otherwise take this node for new, and start a new cluster.
        return is_empty and not self._had_log

    @property
    def awaited_founders(self) -> list[NodeId]:
        """The founders that this node waits for in step 2, because they have not yet reported that they are undamaged.

        The list is empty once this node has a term, because the node that started that term has already waited.
        """
        was_damaged = self.repair.incarnation > 0
        has_finished_step_1 = was_damaged and not self.damaged
        # ``run_id`` is a random number that identifies this process in reports. A standalone node sends none, and has 0.
        exchanges_reports = self.rollback.run_id != 0
        if not (has_finished_step_1 and self.is_blank and exchanges_reports):
            return []

        reports = self.memory.reports
        still_damaged = {name for name, report in reports.items() if report.damaged}
        silent = {name for name in self.rollback.unheard(self._other_voters) if name not in reports}
        return [name for name in self._other_voters if name in still_damaged or name in silent]

    def _ask_founders(self) -> None:
        """Query the founders that this node still waits for, in either step. This is repeated at the rate of heartbeats."""
        if self.is_blank:
            query = FoundingQuery(term=0, sender=self.node_id, incarnation=self.repair.incarnation)
            self._send_now += [Outbound(name, query) for name in self.repair.unheard_founders]  # step 1
            self._send_now += [self._request_report(name) for name in self.awaited_founders]  # step 2

    def _request_report(self, peer: NodeId) -> Outbound:
        """Return this node's report to ``peer``, marked so that the peer replies with its own."""
        report = attrs.evolve(self.report_to(peer), asks=True)
        return Outbound(peer, report)

    def _on_founding_query(self, message: FoundingQuery) -> None:
        """Tell a founder that is in step 1 whether this node is blank."""
        reply = FoundingReply(self.current_term, self.node_id, incarnation=message.incarnation, blank=self.is_blank)
        self._reply(message.sender, reply)

    def _on_founding_reply(self, message: FoundingReply) -> None:
        """Count a blank founder towards step 1. Any other reply is ignored, and this node goes on waiting."""
        if message.blank:
            self.repair.founder_is_blank(message.sender, message.incarnation)
