"""Counts a read as a use of its consumer group for as long as the read lasts (``broker/group_activity.py``)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from ayder.broker.group_activity import GroupActivity
from ayder.http.context import Context
from ayder.http.messages import ChunkSender, Request, Response, Work

__all__ = ["as_group_read", "note_group_read"]


def note_group_read(context: Context, request: Request, topic: str, group: str) -> None:
    """Count ``request`` as a use of ``group``, on this node and on the leader."""
    context.broker.group_activity.read(group)
    context.follower_reads.add(request, topic, group)


def as_group_read(context: Context, request: Request, topic: str, group: str | None, answer: Response | Work) -> Response | Work:
    """Return ``answer``, and keep ``group`` in use until the response, which may be an event stream, has ended."""
    if not group:
        return answer
    note_group_read(context, request, topic, group)
    return Work(partial(_run, context.broker.group_activity, group, answer)) if isinstance(answer, Work) else answer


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
