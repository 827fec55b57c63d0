"""Reject stale or duplicate commands of a continuous query, by its incarnation and its last step number.

A step is one atomic batch of a query's output and progress. A duplicate step, or one from a deposed leader, does not have the
next sequence number, so each step takes effect only once. The *incarnation* tells a query from a deleted one with the same name.

A *fence* holds these two numbers. The broker's state and the KV store each keep their own, because they may be at different log
indexes after a restart. Both call ``check_fence``, so they reach the same decisions.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from ayder.model.commands import DeleteStream, ErasingStep, PutStream, SetStreamState, StreamCommand, StreamStep

RUNNING: Final = "running"
PAUSED: Final = "paused"
FAILED: Final = "failed"


class Fence(NamedTuple):
    """The part of a continuous query's state that determines whether its next command is accepted."""

    incarnation: int
    seq: int
    """Sequence number of the last accepted step."""
    running: bool


def check_fence(fence: Fence | None, command: StreamCommand) -> tuple[bool, Fence | None]:
    """Return whether the command is accepted, and the resulting fence. A fence of ``None`` means the query does not exist."""
    match command:
        case PutStream():
            return (True, Fence(command.incarnation, 0, True)) if fence is None else (False, fence)
        case DeleteStream():
            return fence is not None, None
        case SetStreamState():
            if fence is None or command.incarnation not in (0, fence.incarnation):  # 0 matches any incarnation
                return False, fence
            return True, fence._replace(running=command.state == RUNNING)
        case StreamStep():
            if fence is None or command.incarnation != fence.incarnation or command.seq != fence.seq + 1:
                return False, fence
            if not (fence.running or isinstance(command, ErasingStep)):
                return False, fence
            return True, fence._replace(seq=command.seq)
