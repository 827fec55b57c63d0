"""Refuses to delete a group's progress under its running workers or members, which would start again at the oldest records."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from ayder.broker.local_state.group_activity import now_ms
from ayder.broker.state.queues import Queue
from ayder.http.context import Context
from ayder.http.parsing.parameter_types import Flag
from ayder.model.errors import AyderError, ErrorCode

FORCE: Final = Flag("force", "1: delete even under running workers or members, which then repeat all records")
LIVE_WORKER: Final = (
    "a worker was using this queue in the last minute; if it is still running, it will start the queue again from the "
    "beginning of the topic, with default settings, so stop it and delete the queue again"
)


def require_stopped(context: Context, group: str, queues: Iterable[Queue], topic_ids: Collection[int]) -> None:
    """Raise ``AyderError`` (condition_failed) if a worker waits or holds a lease, or a member reads one of the topics."""
    has_workers = any(context.queues.has_live_worker(queue, within_ms=-1) for queue in queues)  # a past poll does not count
    if has_workers or context.broker.group_activity.members.count_reading(group, topic_ids, now_ms()):
        text = (
            f"group {group!r} has a waiting receive, a lease or a member, and those workers would repeat all records; nothing "
            "was deleted. Stop them. If they have died, add force=1 (--force)"
        )
        raise AyderError(ErrorCode.CONDITION_FAILED, text, group=group)
