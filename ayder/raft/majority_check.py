"""Refuses a membership change that would leave the cluster without a working majority.

A configuration takes effect when it is appended. Without a majority, it could be neither committed nor undone.

A voter counts if it has stored a recent entry. One with a full disk may still do that in its reserved space, but not for long.
It therefore does not count if the change removes a healthy voter. It counts for any other change, such as its own removal.
"""

from __future__ import annotations

from collections.abc import Collection

from ayder.model.entries import LogIndex, NodeId
from ayder.model.errors import AyderError, ErrorCode
from ayder.raft.leader import Leader
from ayder.raft.membership import Membership


class TooFewVoters(AyderError):
    """A membership change was refused. If ``may_still_reply`` is true, voters that the leader hears could yet allow it."""

    def __init__(self, causes: Collection[str], advice: str, *, may_still_reply: bool) -> None:
        super().__init__(
            ErrorCode.CHANGE_IN_PROGRESS,
            f"this change would leave the cluster without a majority, because {' and '.join(causes)}; "
            f"nothing was changed. {advice}",
        )
        self.may_still_reply = may_still_reply


def require_majority(lead: Leader, proposed: Membership, stored_index: LogIndex, full: set[NodeId]) -> None:
    """Raise ``TooFewVoters`` unless enough voters have the entry at ``stored_index``. ``full`` has those with a full disk."""
    heard = set(lead.recently_heard())
    storing = set(lead.responsive(stored_index))
    removed_voters = set(lead.membership.voters) - set(proposed.voters)
    removes_healthy_voter = bool(removed_voters & (heard - full))
    discounted = full if removes_healthy_voter else set()
    if proposed.has_quorum(storing - discounted):
        return

    voters = set(proposed.all_voters)
    may_still_reply = proposed.has_quorum(heard)
    # Without enough voters to wait for, the refusal comes before any of them could store the entry.
    working = storing if may_still_reply else heard
    causes = []
    if lagging := voters & (heard - working):
        causes.append(f"{_listed(lagging)} did not store a new log entry in time")
    if on_reserve := voters & working & discounted:
        causes.append(f"a full disk is reported by {_listed(on_reserve)}")
    if silent := voters - heard:
        causes.append(f"the leader does not hear from {_listed(silent)}")

    if lead.membership.has_quorum(working):
        advice = "First repair those members, or remove only them"
    else:
        advice = "No change is possible until a majority stores entries: start those members, or free or repair their disks"
    raise TooFewVoters(causes, advice, may_still_reply=may_still_reply)


def _listed(names: Collection[NodeId]) -> str:
    return ", ".join(sorted(names))
