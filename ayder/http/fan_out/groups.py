"""Subscriber groups: event streams that have caught up with the same feed are all written by one task.

Waking a stream's task and running its feed costs several times as much as the send itself. So the first stream to catch up
becomes the group's *writer*. It reads each chunk once and sends it to every *member*, whose own task sleeps.

A member leaves, and continues on its own from the group's position, when its client does not accept a whole chunk. All members
leave when the writer does, and form a new group once they have caught up again.

Invariants: a stream joins only at the group's position, with nothing left to send; the position advances and the chunk is queued
for all members in one synchronous step. No event is therefore lost, repeated or reordered.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, Final

import attrs
import trio

from ayder.http.fan_out.feeds import Feed

MIN_SUBSCRIBERS: Final = 16
"""Feeds with fewer subscribers form no groups."""
_MAX_CHUNK_BYTES: Final = 512 << 10
"""Each subscriber sends a larger chunk itself, in parts, so that the event loop is not blocked."""


@attrs.define(eq=False)
class _Subscriber:
    """A stream in a group. ``send_now`` queues encoded bytes and returns whether the client accepted all of them."""

    feed: Feed[Any]
    send_now: Callable[[bytes], bool]
    has_left: trio.Event = attrs.field(factory=trio.Event)


@attrs.define(eq=False)
class _Group:
    writer: _Subscriber
    members: dict[_Subscriber, None] = attrs.field(factory=dict)

    async def write(self, encode: Callable[[bytes], bytes]) -> None:
        """Read events once and send them to every stream in the group, until the stream that reads them has to leave.

        Raises ``AyderError``.
        """
        feed = self.writer.feed
        while not feed.end_reason:
            chunk = await feed.next()
            if chunk is None:
                await feed.wait()
            elif len(chunk.data) > _MAX_CHUNK_BYTES:
                return
            elif data := feed.take(chunk, 1 + len(self.members)):
                feed.sent_at, piece = trio.current_time(), encode(data)
                for member in [member for member in self.members if not member.send_now(piece)]:
                    self.release(member)
                if not self.writer.send_now(piece):
                    return

    def release(self, member: _Subscriber) -> None:
        """Remove a stream from the group and wake its task, which continues from the group's position."""
        if member in self.members:
            del self.members[member]
            member.feed.position, member.feed.sent_at = self.writer.feed.position, self.writer.feed.sent_at
            member.has_left.set()


class SubscriberGroups:
    """The subscriber groups of one server. ``encode`` frames a feed's data for the wire."""

    def __init__(self, encode: Callable[[bytes], bytes]) -> None:
        self._encode = encode
        self._groups: dict[Hashable, _Group] = {}

    def __len__(self) -> int:
        """Return the number of streams that are in groups."""
        return sum(1 + len(group.members) for group in self._groups.values())

    def admits(self, feed: Feed[Any]) -> bool:
        """Return whether a stream that has caught up with ``feed`` may join a group now."""
        if feed.pacer.subscribers < MIN_SUBSCRIBERS:
            return False
        group = self._groups.get(feed.kind)
        return group is None or group.writer.feed.position == feed.position

    async def follow(self, feed: Feed[Any], send_now: Callable[[bytes], bool]) -> None:
        """Share one writing task with the other streams of the same events, and return when this stream must continue alone.

        Call ``admits`` first. ``send_now`` queues bytes and returns whether the client took them all. Raises ``AyderError``.
        """
        subscriber, kind = _Subscriber(feed, send_now), feed.kind
        group = self._groups.get(kind)
        if group is not None:
            group.members[subscriber] = None
            try:
                await subscriber.has_left.wait()
            finally:
                group.release(subscriber)
            return
        group = self._groups[kind] = _Group(subscriber)
        try:
            await group.write(self._encode)
        finally:
            del self._groups[kind]
            for member in list(group.members):
                group.release(member)
