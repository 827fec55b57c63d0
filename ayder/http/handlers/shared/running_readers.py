"""Refuses to delete a group's progress under its running workers or members, which would start again at the oldest records.

A waiting receive, a lease or a member shows that a reader is running. A worker that only polls cannot be told from one that has
exited, so it causes a warning.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

from ayder.broker.local_state.group_activity import now_ms
from ayder.broker.state.queues import Queue
from ayder.http.context import Context
from ayder.http.parsing.parameter_types import Flag
from ayder.model.errors import AyderError, ErrorCode

FORCE: Final = Flag("force", "1: delete even under running workers or members, which then repeat all records")
_LIVE_WORKER: Final = (
    "a worker was using this queue in the last minute; if it is still running, it will start the queue again from the "
    "beginning of the topic, with default settings, so stop it and delete the queue again"
)


def check_readers(context: Context, group: str, queues: Iterable[Queue], topic_ids: Container[int], *, is_forced: bool) -> str:
    """Check that a group's ``queues`` and its offsets in these topics may be deleted, and return a warning or ``""``.

    Raises ``AyderError`` (condition_failed) if a reader is running, unless ``is_forced``.
    """
    if members := context.broker.group_activity.members.count_reading(group, topic_ids, now_ms()):
        if not is_forced:
            raise _refusal(group, f"running members ({members}), which would repeat all records")
        return f"the group has running members ({members}), which start again at the oldest records"

    warning = ""
    for queue in queues:
        if not is_forced and context.queues.is_in_use(queue):
            topic = context.broker.state.catalogue.by_id[queue.topic_id].name
            raise _refusal(group, f"a worker or webhook that waits for or holds a job of {topic!r}, and would repeat all jobs")
        if context.queues.has_live_worker(queue):
            warning = _LIVE_WORKER
    return warning


def _refusal(group: str, readers: str) -> AyderError:
    message = f"group {group!r} has {readers}; nothing was deleted. Stop them first. If they have died, add force=1 (--force)"
    return AyderError(ErrorCode.CONDITION_FAILED, message, group=group)
