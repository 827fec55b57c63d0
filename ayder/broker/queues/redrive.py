"""Redrive: move a queue's dead letters back to their original topic.

A redrive acts as an ordinary worker on the dead-letter topic, in a group of its own. It nacks the dead letters that it does
not select, so that they are available to the next redrive.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs
import trio

from ayder.broker.broker import Broker
from ayder.broker.queues.coordinator import QueueCoordinator
from ayder.broker.queues.dead_letters import GROUP, TOPIC, LeasedRecord, leased_records, move_to_origin
from ayder.broker.queues.last_attempts import Range
from ayder.broker.queues.leased_batch import ReceiveOptions
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic

__all__ = ["RedriveResult", "redrive"]

_MAX_EXAMINED: Final = 100_000
"""Maximum number of dead letters that one redrive examines."""
_BATCH: Final = ReceiveOptions(limit=250, max_bytes=4 << 20, lease_ms=60_000)
"""Limits of one redrive batch. It is small because it is processed without yielding to the event loop."""
_RELEASE_TIMEOUT_S: Final = 5.0
_MAX_RELEASED_PER_ENTRY: Final = 2_000
_SUFFIX: Final = ".redrive"
_MAX_GROUP_CHARACTERS: Final = 128 - len(_SUFFIX)


@attrs.define(slots=True)
class RedriveResult:
    """The result of a redrive. ``more`` is true if it stopped at a limit, so that unexamined dead letters may remain."""

    redriven: int = 0
    looked_at: int = 0
    more: bool = False


async def redrive(
    broker: Broker, coordinator: QueueCoordinator, queue: Queue, topic: Topic, chosen: Callable[[LeasedRecord], bool], limit: int
) -> RedriveResult:
    """Move up to ``limit`` of the queue's dead letters for which ``chosen`` returns true back to ``topic``.

    Raises ``AyderError``. Records that were moved before the error stay moved.
    """
    dead = broker.topic(queue.settings.dead_letter)
    group = queue.group[:_MAX_GROUP_CHARACTERS] + _SUFFIX
    source = coordinator.find(dead, group) or await coordinator.open(dead, group)
    found, unselected = RedriveResult(), list[Range]()
    try:
        while found.redriven < limit and found.looked_at < _MAX_EXAMINED:
            batch = await coordinator.receive(source, dead, _BATCH, 0)
            if not batch.leased:
                return found
            for leased in batch.leased:
                selected = list[LeasedRecord]()
                for letter in leased_records(leased.page, leased.lease):
                    found.looked_at += 1
                    origin = letter.origin
                    is_own = (origin.get(TOPIC), origin.get(GROUP)) == (topic.name, queue.group)
                    if is_own and len(selected) + found.redriven < limit and chosen(letter):
                        selected.append(letter)
                    else:
                        unselected.append((letter.partition, letter.offset, 1, letter.lease))
                if selected:
                    found.redriven += await move_to_origin(broker, source, selected, topic, queue.group)
        found.more = True
        return found
    finally:
        # Release these even if the client has disconnected, or other redrives would have to wait for the leases to expire.
        if unselected:
            with trio.move_on_after(_RELEASE_TIMEOUT_S, shield=True):
                for at in range(0, len(unselected), _MAX_RELEASED_PER_ENTRY):
                    await coordinator.nack(source, dead, unselected[at : at + _MAX_RELEASED_PER_ENTRY], 0, "")
