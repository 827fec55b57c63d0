"""Redrive: dead letters of a queue go back to the topic that they come from.

Owns: which dead letters one call looks at. Must not know: HTTP, how a letter is moved (``dead_letters.py``).

It is a worker like others, of a group of its own on the topic with the dead letters: what it does not choose it gives back, for
the next redrive.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs
import trio

from ayder.broker.broker import Broker
from ayder.broker.queues.dead_letters import GROUP, TOPIC, Letter, letters, revive
from ayder.broker.queues.desk import QueueDesk
from ayder.broker.queues.handout import Wanted
from ayder.broker.queues.last_attempts import Range
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic

__all__ = ["Redriven", "redrive"]

_MOST_LOOKED_AT: Final = 100_000
"""Dead letters that one call looks at."""
_BATCH: Final = Wanted(limit=250, max_bytes=4 << 20, lease_ms=60_000)
"""A batch is processed without yielding to the event loop, and each record may have dozens of headers."""
_GIVE_BACK_S: Final = 5.0
_MAX_RELEASED_PER_ENTRY: Final = 2_000
_SUFFIX: Final = ".redrive"
_MOST_GROUP_CHARACTERS: Final = 128 - len(_SUFFIX)


@attrs.define(slots=True)
class Redriven:
    """What one call did. ``more``: there may be others that it did not look at."""

    redriven: int = 0
    looked_at: int = 0
    more: bool = False


async def redrive(
    broker: Broker, desk: QueueDesk, queue: Queue, topic: Topic, chosen: Callable[[Letter], bool], most: int
) -> Redriven:
    """Move up to ``most`` dead letters of ``queue`` that are ``chosen`` back to ``topic``. Raises ``AyderError``.

    What was moved before an error stays moved.
    """
    dead = broker.topic(queue.settings.dead_letter)
    group = queue.group[:_MOST_GROUP_CHARACTERS] + _SUFFIX
    source = desk.find(dead, group) or await desk.open(dead, group)
    found, kept = Redriven(), list[Range]()
    try:
        while found.redriven < most and found.looked_at < _MOST_LOOKED_AT:
            handout = await desk.receive(source, dead, _BATCH, 0)
            if not handout.leased:
                return found
            for leased in handout.leased:
                wanted = list[Letter]()
                for letter in letters(leased.page, leased.lease):
                    found.looked_at += 1
                    origin = letter.origin
                    is_own = (origin.get(TOPIC), origin.get(GROUP)) == (topic.name, queue.group)
                    if is_own and len(wanted) + found.redriven < most and chosen(letter):
                        wanted.append(letter)
                    else:
                        kept.append((letter.partition, letter.offset, 1, letter.lease))
                if wanted:
                    found.redriven += await revive(broker, source, wanted, topic, queue.group)
        found.more = True
        return found
    finally:
        if kept:  # also when the client has left: others would have to wait for the end of the leases
            with trio.move_on_after(_GIVE_BACK_S, shield=True):
                for at in range(0, len(kept), _MAX_RELEASED_PER_ENTRY):
                    await desk.give_back(source, dead, kept[at : at + _MAX_RELEASED_PER_ENTRY], 0, "")
