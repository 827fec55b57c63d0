"""Decides how a cluster restored from disk snapshots resumes when a majority of its data directories are stale.

Nodes send each other *reports* of their own state and of what they remember about the receiver (``PeerReport``). A node whose
peers remember more about it than its own disk does is *stale*. It is marked as *damaged*, and stops voting until it is repaired.

Disk snapshots of several machines are never taken at the same instant, so a restore can make most nodes stale. For example, A's
snapshot ends at entry 100, and A remembers that B and C had that entry too. Their snapshots are older, and end at entry 90. B and
C stop voting, so no leader can be elected to repair them.

But once every voter has reported, the most complete of their logs (here A's) is known to have every committed entry that the
snapshots contain, so they can all resume from that log. The *agreement* to do so is not a message. Each stale node derives it
from the reports, and then goes through two steps:

1. It votes, but only for a candidate that has the most complete log. It remains damaged, on disk and in its messages. If it
   restarts, it forgets the agreement and stops voting.
2. Once its own log is as complete, it is marked as repaired. Raft's ordinary rule for votes then protects the same entries.

Invariant: the cluster never resumes before every voter has reported, and never with a disk that lost data or was wiped,
because such a log says nothing about what the node had acknowledged. See ADR 0030.
"""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from ayder.model.entries import LogIndex, NodeId, Term
from ayder.raft.membership import Membership
from ayder.raft.messages import PeerReport

LogEnd = tuple[Term, LogIndex]
"""Term and index of a log's last entry. The greater of two belongs to the more complete log (paper 5.4.1)."""


@attrs.frozen(slots=True)
class RestoreAgreement:
    """The conditions under which a restored cluster resumes: its new term, and how complete a leader's log must be."""

    term: Term
    """A term later than any in which one of the nodes may have voted."""
    min_log_end: LogEnd
    """The end of the most complete log. A stale node votes only for a candidate whose log reaches it."""


def restore_agreement(membership: Membership, reports: Mapping[NodeId, PeerReport]) -> RestoreAgreement | None:
    """Return the conditions under which a stale node may vote again, or ``None`` if it must wait.

    ``reports`` holds the latest report from each node, including that one. In a report, ``damaged`` means that the sender has
    lost synced data, and ``copied`` that this is only because it is stale. A node that is not damaged is *intact*.
    """
    voters = membership.all_voters
    if any(name not in reports for name in voters):
        return None  # the missing voter may be the only one that has an acknowledged entry
    voter_reports = [reports[name] for name in voters]
    has_lost_disk = any(report.damaged and not report.copied for report in voter_reports)
    if has_lost_disk:
        return None  # the lost disk may have had an acknowledged entry that no other has
    intact = [report.sender for report in voter_reports if not report.damaged]
    if membership.has_quorum(intact):
        return None  # they can elect a leader, which repairs the stale nodes

    most_complete = max(log_end(report) for report in voter_reports)
    last_term, _ = most_complete
    newest_term = max(last_term, *(report.term for report in voter_reports))
    # A stale node may have forgotten its vote in any term up to the newest, so it must not vote in those again.
    return RestoreAgreement(term=newest_term + 1, min_log_end=most_complete)


def log_end(report: PeerReport) -> LogEnd:
    """Return the term and index of the last entry in the log of the report's sender."""
    return (report.last_term, report.last_index)
