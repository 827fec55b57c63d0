"""Quorum arithmetic for votes and commitment.

While the voters change, the configuration is *joint*, and a decision needs a majority of both halves: the old voters
(``outgoing``) and the new ones (``incoming``).

Invariant: any two quorums of one configuration share a member, and so do a quorum of a joint configuration and a quorum of
either of its halves. References: thesis 3.4 (votes), 3.6 (commitment), 4.3 (joint consensus).
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping


class VoteResult(enum.Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority(voters: int) -> int:
    assert voters > 0, voters
    return voters // 2 + 1


def committed_index(voters: Collection[str], match_index: Mapping[str, int]) -> int:
    """Return the highest index that a majority of the voters has synced. Voters missing from ``match_index`` count as 0."""
    ranked = sorted((match_index.get(voter, 0) for voter in voters), reverse=True)
    return ranked[majority(len(voters)) - 1]


def joint_committed_index(incoming: Collection[str], outgoing: Collection[str], match_index: Mapping[str, int]) -> int:
    """Return the highest index synced by a majority of the new voters (``incoming``) and of any old ones (``outgoing``)."""
    index = committed_index(incoming, match_index)
    return min(index, committed_index(outgoing, match_index)) if outgoing else index


def vote_won(voters: Collection[str], granted: Collection[str]) -> bool:
    """Return whether a majority granted their vote. Duplicates and votes from non-voters are ignored (guarantee R-9)."""
    return len(set(voters) & set(granted)) >= majority(len(voters))


def vote_lost(voters: Collection[str], rejected: Collection[str]) -> bool:
    """Return whether so many voters rejected the candidate that the rest cannot form a majority."""
    return len(set(voters) - set(rejected)) < majority(len(voters))


def joint_vote(
    incoming: Collection[str], outgoing: Collection[str], granted: Collection[str], rejected: Collection[str]
) -> VoteResult:
    """Return an election's result. Winning needs a majority of the new voters (``incoming``) and any old ones (``outgoing``)."""
    halves = [incoming, outgoing] if outgoing else [incoming]
    if all(vote_won(half, granted) for half in halves):
        return VoteResult.WON
    if any(vote_lost(half, rejected) for half in halves):
        return VoteResult.LOST
    return VoteResult.PENDING
