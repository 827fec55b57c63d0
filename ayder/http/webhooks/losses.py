"""Reports the keys, deletions and order that a hook has lost.

A hook cannot reject an event for such a loss: some senders never retry, and others stop at the first error. So it counts the
loss in its status, and warns of the first one of each kind. A hook that loses nothing has no warning, whatever its settings.

Reordering is found by comparing a record with recent ones. Only digests of their keys are kept, and only a limited number.
"""

from __future__ import annotations

import logging
from collections import Counter
from enum import Enum
from typing import Final

import attrs

from ayder.broker.queues.dead_lettering.dead_letters import LeasedRecord
from ayder.http.bounded_cache import BoundedCache

logger = logging.getLogger("ayder.webhooks")

_REMEMBERED: Final = 1024
"""The number of keys with unaccepted records that one hook remembers."""
_REMEMBERED_OF_KEY: Final = 16


class Loss(Enum):
    """A kind of loss. Its value says what happened, and what to do."""

    MISSING_KEY = "events were stored without a key, because a field in key_fields is missing or empty, or the key is too long"
    IGNORED_KEY = "events were stored without a key, because key is not a parameter of a hook, nor is key_field; set key_fields"
    IGNORED_TOMBSTONE = "tombstones were stored as live records, because a hook ignores the header ayder-tombstone"
    REORDERED = "records were delivered after a newer one of their key; order the queue with `ayder queue update --order key`"


@attrs.define
class _Unaccepted:
    """The records of one key that were sent but not accepted, and the highest offset that has been accepted meanwhile."""

    offsets: set[int] = attrs.Factory(set)
    newest_accepted: int = -1


class Losses:
    """The losses of one hook. ``labels`` identify it in the log."""

    def __init__(self, **labels: str) -> None:
        self._labels = labels
        self._counts = Counter[Loss]()
        self._unaccepted = BoundedCache[int, _Unaccepted](_REMEMBERED)

    def hints(self, *, without: Loss | None = None) -> list[str]:
        return [f"{loss.value} ({count:,} so far)" for loss, count in self._counts.items() if loss is not without]

    def add(self, loss: Loss) -> bool:
        """Count a loss. Return whether it is the first of its kind, which is also logged."""
        self._counts[loss] += 1
        is_first = self._counts[loss] == 1
        if is_first:
            logger.warning("a webhook has lost information: %s", loss.value, extra=self._labels)
        return is_first

    def note_attempt(self, record: LeasedRecord) -> None:
        """Remember a record that is about to be sent, until the receiver accepts it."""
        key_digest = hash((record.partition, record.key))
        if key_digest not in self._unaccepted:
            self._unaccepted.add(key_digest, _Unaccepted())
        offsets = self._unaccepted[key_digest].offsets
        if len(offsets) < _REMEMBERED_OF_KEY:
            offsets.add(record.offset)

    def was_overtaken(self, record: LeasedRecord) -> bool:
        """Note that the receiver has accepted a record, and return whether it already had a newer one with that key."""
        key_digest = hash((record.partition, record.key))
        unaccepted = self._unaccepted.get(key_digest)
        if unaccepted is None:
            return False
        unaccepted.offsets.discard(record.offset)
        unaccepted.newest_accepted = max(unaccepted.newest_accepted, record.offset)
        if not unaccepted.offsets:
            del self._unaccepted[key_digest]
        return record.offset < unaccepted.newest_accepted
