"""Decides how a cluster restored from disk snapshots resumes when a majority of its data directories are stale.

Disk snapshots of several machines are never taken at the same instant. The node with the newest one therefore remembers votes
and entries of the others that their own disks lack. Those disks count as *stale*, so their nodes are marked as *damaged* and
stop voting, which leaves no majority to repair them. But once every voter has reported, the most complete of their logs is known
to have every committed entry that the snapshots contain, so they can all resume from that log.

Each node decides for itself, so a majority may already have resumed when the last one does. That majority elects only a node
with the most complete log. If only stale nodes have that log, they therefore resume too, instead of waiting for a repair.

Invariant: the cluster never resumes before every voter has reported, and never with a disk that lost data or was wiped,
because such a log says nothing about what the node had acknowledged. See ADR 0030.
"""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from ayder.model.entries import LogIndex, NodeId, Term
from ayder.raft.membership import Membership
from ayder.raft.messages import PeerReport


@attrs.frozen(slots=True)
class RestoreAgreement:
    """The conditions under which a restored cluster resumes: its new term, and how complete a leader's log must be."""

    term: Term
    """A term later than any in which one of the nodes may have voted."""
    min_log_end: tuple[Term, LogIndex]
    """Term and index of the last entry of the most complete log. Only a node that has this entry may become leader."""


def restore_agreement(membership: Membership, reports: Mapping[NodeId, PeerReport]) -> RestoreAgreement | None:
    """Return the conditions under which nodes restored from old disk snapshots may vote again, or ``None`` if they must wait.

    ``reports`` holds the latest report from each node, including this one.
    """
    voters = membership.all_voters
    if any(name not in reports for name in voters):
        return None
    voter_reports = [reports[name] for name in voters]
    has_lost_disk = any(report.damaged and not report.copied for report in voter_reports)  # damaged, and not merely stale
    if has_lost_disk:
        return None

    last_term, last_index = max((report.last_term, report.last_index) for report in voter_reports)
    newest_term = max(last_term, *(report.term for report in voter_reports))
    intact = [report for report in voter_reports if not report.damaged]
    has_majority = membership.has_quorum([report.sender for report in intact])
    has_candidate = any((report.last_term, report.last_index) == (last_term, last_index) for report in intact)
    has_elected = last_term == newest_term  # this leader's entries can put a stale node ahead of the others' last reports
    can_be_repaired = has_majority and (has_candidate or has_elected)
    return None if can_be_repaired else RestoreAgreement(newest_term + 1, (last_term, last_index))
