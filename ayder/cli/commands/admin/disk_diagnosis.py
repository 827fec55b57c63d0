"""The checks of ``ayder doctor`` for what full disks do to a cluster and to its queues. ``diagnosis.py`` runs them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

_WARNING: Final = "warning"
_PROBLEM: Final = "problem"
_Results = Iterator[tuple[str, str, str]]


def rejected_writes(nodes: list[dict[str, Any]], reports: list[dict[str, Any]]) -> _Results:
    """Report that full disks make the leader reject writes, whichever node was asked."""
    voters = [node for node in nodes if node.get("role") in ("leader", "voter")]
    remedies = {report["node_id"]: use["remedy"] for report in reports for use in report["resources"] if use.get("is_full")}
    full = [node for node in voters if node["node_id"] in remedies]
    if not full:
        return

    usable = [node for node in voters if node not in full and node["state"] not in ("unreachable", "repairing")]
    has_majority = 2 * len(usable) > len(voters)
    is_leader_full = any(node["role"] == "leader" for node in full)
    if is_leader_full or not has_majority:
        names = [node["node_id"] for node in full]
        yield _PROBLEM, f"writes are rejected, because the disk is full on {' and '.join(names)}", remedies[names[0]]


def waits_for_space(queue: Mapping[str, Any]) -> _Results:
    """Report that a queue waits for space, and name the job or the worker if the node cannot tell why an attempt failed."""
    arguments = f"{queue['topic']} {queue['group']}"
    for problem in queue.get("problems", ()):
        if problem["kind"] != "waiting_for_space":
            continue
        text = f"the queue of {queue['group']} on {queue['topic']} waits for disk space"
        fix = f"free some, or try again with `ayder queue resume {arguments}`"
        if failure := problem.get("doubtful_failure"):
            description, advice = _describe_failure(failure, arguments)
            text += f"; {description}"
            fix += f". {advice}"
        yield _WARNING, text, fix


def _describe_failure(failure: Mapping[str, Any], arguments: str) -> tuple[str, str]:
    job = f"{failure['partition']}:{failure['offset']}"
    worker = f"the worker {failure['worker']}" if failure["worker"] else "a worker without a name"
    if failure["used_attempt"]:
        advice = (
            f"If its jobs write to ayder, run `ayder queue pause {arguments}` until there is space, and then `ayder queue "
            f"redrive {arguments}`. Upgrade that worker, or make it send `Ayder-Failure-Cause: disk_full`. Under `ayder work`, "
            "exit with 4"
        )
        return f"job {job} has used an attempt, because {worker} did not blame the disk for its failure", advice
    advice = (
        f"If that job always fails, it may keep the disk full, so run `ayder queue cancel {arguments} {job}` between its "
        "attempts. Give the workers a token that no producer uses"
    )
    return f"job {job} has failed in {worker} without a known cause, so its attempts do not count", advice
