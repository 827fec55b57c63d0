"""Reports the keys, deletions, events and order that a hook has lost.

A hook cannot reject an event for such a loss: some senders never retry, and others stop at the first error. So it counts the
loss in its status, and warns of the first one of each kind. A hook that loses nothing has no warning, whatever its settings.

Two kinds are found by comparing a record with recent ones. Only digests of those are kept, and only a limited number.
"""

from __future__ import annotations

import logging
from collections import Counter
from enum import Enum
from typing import Final

from ayder.broker.queues.dead_lettering.dead_letters import LeasedRecord
from ayder.http.bounded_cache import BoundedCache

logger = logging.getLogger("ayder.webhooks")

_REMEMBERED: Final = 2048
"""The number of recent event ids or record keys that one hook remembers."""


class Loss(Enum):
    """A kind of loss. Its value says what happened, and what to do."""

    MISSING_KEY = "events were stored without a key, because a field in key_fields is missing or empty, or the key is too long"
    IGNORED_KEY = "events were stored without a key, because key is not a parameter of a hook, nor is key_field; set key_fields"
    IGNORED_TOMBSTONE = "tombstones were stored as live records, because a hook ignores the header ayder-tombstone"
    REUSED_ID = "events were dropped as duplicates although their data differs; give each CloudEvent its own id"
    UNSENT_KEY = "empty tombstones were sent without the key that they delete; set key_header"
    REORDERED = "records were delivered after a newer one of their key; order the queue with `ayder queue update --order key`"


class Losses:
    """The losses of one hook. ``labels`` identify it in the log."""

    def __init__(self, **labels: str) -> None:
        self._labels = labels
        self._counts = Counter[Loss]()
        self._data_by_id = BoundedCache[bytes, bytes](_REMEMBERED)
        self._newest_offsets = BoundedCache[int, int](_REMEMBERED)

    @property
    def hints(self) -> list[str]:
        return [f"{loss.value} ({count:,} so far)" for loss, count in self._counts.items()]

    def add(self, loss: Loss) -> bool:
        """Count a loss. Return whether it is the first of its kind, which is also logged."""
        self._counts[loss] += 1
        is_first = self._counts[loss] == 1
        if is_first:
            logger.warning("a webhook has lost information: %s", loss.value, extra=self._labels)
        return is_first

    def forget(self, loss: Loss) -> None:
        del self._counts[loss]

    def reuses_id(self, id_digest: bytes, data_digest: bytes, *, is_duplicate: bool) -> bool:
        """Remember an inbound event, and return whether it was taken for a duplicate of one with other data."""
        if is_duplicate:
            return self._data_by_id.get(id_digest, data_digest) != data_digest
        self._data_by_id.add(id_digest, data_digest)
        return False

    def was_overtaken(self, record: LeasedRecord) -> bool:
        """Remember that the receiver has accepted a record, and return whether it already had a newer one with that key."""
        key_digest = hash((record.partition, record.key))
        if record.offset < self._newest_offsets.get(key_digest, record.offset):
            return True
        self._newest_offsets.add(key_digest, record.offset)
        return False
