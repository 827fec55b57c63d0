"""Counts a read as a use of its consumer group for as long as the read lasts (``broker/group_activity.py``)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from ayder.broker.group_activity import GroupActivity
from ayder.broker.rocket_topics import ROCKET
from ayder.http.context import Context
from ayder.http.messages import ChunkSender, Request, Response, Work


def note_group_read(context: Context, request: Request, topic: str, group: str, *, uses_commits: bool = True) -> bool:
    """Count ``request`` as a use of ``group``, on this node and on the leader, and return whether it counts.

    It does not with a ``read`` scope, which must leave no trace. ``uses_commits`` is false if the client chooses its own offsets,
    so that the absence of commits says nothing about its lag.
    """
    if not request.principal.allows("consume", topic):
        return False
    context.broker.group_activity.read(group)
    context.follower_reads.add(request, topic, group)
    if uses_commits and context.broker.driver.ready:
        _note_if_uncommitted(context, topic, group)
    return True


def _note_if_uncommitted(context: Context, name: str, group: str) -> None:
    state, activity = context.broker.state, context.broker.group_activity
    topic = state.catalogue.by_name[name]
    offsets = (context.rocket.groups if topic.storage == ROCKET else state.groups).committed.get(group)
    if offsets and any(partition.uid in offsets for partition in topic.partitions):
        return
    if topic.topic_id not in activity.uncommitted.get(group, ()):
        for partition in topic.partitions if topic.storage != ROCKET else ():
            state.removed_records.start(group, partition)
    activity.read_without_commit(group, topic.topic_id)


def as_group_read(
    context: Context, request: Request, topic: str, group: str | None, answer: Response | Work, *, uses_commits: bool
) -> Response | Work:
    """Return ``answer``, and keep ``group`` in use until the response, which may be an event stream, has ended."""
    if group and note_group_read(context, request, topic, group, uses_commits=uses_commits) and isinstance(answer, Work):
        return Work(partial(_run, context.broker.group_activity, group, answer))
    return answer


async def _run(activity: GroupActivity, group: str, work: Work) -> Response:
    with activity.reading(group):
        response = await work.run()
    if response.stream is not None:
        response.stream = partial(_stream, activity, group, response.stream)
    return response


async def _stream(
    activity: GroupActivity, group: str, stream: Callable[[ChunkSender], Awaitable[None]], send: ChunkSender
) -> None:
    with activity.reading(group):
        await stream(send)
