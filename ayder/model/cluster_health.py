"""The health of a cluster, and the rule for its fault tolerance.

The leader judges each member (``node/cluster/health.py``), and the console and the command line show the result. The command line
calls ``assess`` itself only for a leader of 0.15.0, which lists its members without a conclusion.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Annotated, Literal, TypedDict

MemberRole = Literal["leader", "voter", "learner"]
MemberState = Literal["ready", "behind", "repairing", "unreachable", "unknown"]


class MemberHealth(TypedDict):
    node_id: str
    role: MemberRole
    state: MemberState
    lag_entries: Annotated[int | None, "Number of log entries that are not yet on the member's disk"]
    reason: Annotated[str | None, "Why the member is not healthy, if its state does not say"]
    healthy: Annotated[bool, "Whether the member is `ready`, and has disk space for new records"]


class ClusterHealth(TypedDict):
    healthy: Annotated[bool, "Whether every member is healthy, and a cluster of several members has at least three voters"]
    fault_tolerance: Annotated[
        int | None, "How many more voters can fail before writes stop. Null if writes have stopped, or the leader has not said"
    ]
    summary: Annotated[str, "The number of voters and the fault tolerance, in words"]
    nodes: list[MemberHealth]


def assess(nodes: list[MemberHealth], quorums: Sequence[Collection[str]] = (), *, needs_all: bool = False) -> ClusterHealth:
    """Return the health of a cluster that has a leader.

    A write needs a majority of the voters, or with ``needs_all`` every one. While the voters change, that holds for both the
    old and the new ones, which are then given as ``quorums``.
    """
    voters = {node["node_id"] for node in nodes if node["role"] != "learner"}
    healthy = {node["node_id"] for node in nodes if node["healthy"]}
    spare = min(
        len(healthy.intersection(quorum)) - (len(quorum) if needs_all else len(quorum) // 2 + 1) for quorum in quorums or [voters]
    )

    summary = f"{len(healthy & voters)} of {_count(len(voters), 'voter')} healthy"
    if learners := len(nodes) - len(voters):
        summary += f", and {_count(learners, 'learner')} without a vote"
    if spare < 0:
        summary += ": too few to accept writes"
    elif spare == 0:
        summary += ": the loss of one voter would stop writes"
    else:
        summary += f": writes survive the loss of {_count(spare, 'voter')}"
    if needs_all and len(voters) > 1:
        summary += ", because cluster.write_mode is sync-all"

    has_enough_voters = len(nodes) == 1 or len(voters) >= 3
    return {
        "healthy": len(healthy) == len(nodes) and has_enough_voters,
        "fault_tolerance": None if spare < 0 else spare,
        "summary": summary,
        "nodes": nodes,
    }


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
