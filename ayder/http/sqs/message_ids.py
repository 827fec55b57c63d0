"""Derives message ids, which have the form of a version 4 UUID.

An id is not stored, so a retried send gets the same id and records written through the native API have one too. It is made from
the topic's identity, the record's position, and the time at which the record was appended. The time distinguishes a record from
one that had the same position before a restore.

Release 0.3.0 derived ids without the time, and an upgrade must not change the id of an existing message. The time is therefore
used only for records that were appended after a cut-off. The cut-off is the first use of SQS after all nodes were upgraded to
0.4.0 (feature level 3). It is stored in a KV key and never changes.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import Final
from weakref import WeakKeyDictionary

from ayder.broker.queues.dead_lettering import dead_letters
from ayder.broker.queues.dead_lettering.dead_letters import LeasedRecord
from ayder.broker.state.topics import Topic
from ayder.http.context import Context
from ayder.http.sqs.catalog import read_key
from ayder.kv.commands import encode_put, namespace_prefix
from ayder.model.commands import KV_PUT
from ayder.model.errors import AyderError

_KEY: Final = namespace_prefix("_sqs_ids") + b"timed_since_ms"
_IF_ABSENT: Final = 0
_timed_since_ms: WeakKeyDictionary[Context, int] = WeakKeyDictionary()


def _stored_since_ms(context: Context) -> int | None:
    since_ms = _timed_since_ms.get(context)
    if since_ms is None and (value := read_key(context, _KEY)) is not None:
        since_ms = _timed_since_ms[context] = int(value)
    return since_ms


def start_timed_ids(context: Context) -> None:
    """Store the moment from which message ids depend on their record's append time, unless it is already stored.

    The caller need not wait for this write, because it precedes every later record in the log.
    """
    broker = context.broker
    if _stored_since_ms(context) is None:
        now_ms = broker.state.timestamps.timestamp_of(broker.now_ms())
        with suppress(AyderError):  # the next request tries again
            broker.submit(KV_PUT, encode_put(_KEY, b"%d" % now_ms, _IF_ABSENT, 0), None)


class MessageIds:
    def __init__(self, context: Context, topic: Topic) -> None:
        self._broker = context.broker
        self._topic = topic
        self._identity = topic.identity(context.broker.store.cluster_id)
        self._since_ms = _stored_since_ms(context)

    def _is_timed(self, appended_ms: int) -> bool:
        return self._since_ms is not None and appended_ms >= self._since_ms

    def of(self, partition: int, offset: int, appended_ms: int, identity: str = "") -> str:
        """Return the SQS message id of a record. For a record of another topic, ``identity`` is that topic's unique id."""
        prefix = _prefix(identity or self._identity, appended_ms if self._is_timed(appended_ms) else 0)
        return f"{prefix}{partition & 0xFFF:03x}-{offset & 0xFFFF_FFFF_FFFF:012x}"

    def of_dead_letter(self, record: LeasedRecord) -> str | None:
        """Return the id that a dead letter had in its first queue, or ``None`` if that is unknown."""
        if (first := record.first_position) is not None:
            return self.of(first.partition, first.offset, first.appended_ms, first.topic_identity)
        # Dead letters written before the upgrade to 0.4.0 identify their topic only by name. The id can be derived only if that
        # name still refers to the same topic, and not to one that was deleted and created again.
        origin = self._broker.state.catalogue.by_name.get(record.origin.get(dead_letters.TOPIC, ""))
        if origin is None or self._is_timed(record.appended_ms):
            return None
        may_be_recreated = origin.created_index > self._topic.created_index
        if may_be_recreated and origin.created_index != record.number(dead_letters.TOPIC_CREATED):
            return None
        identity = origin.identity(self._broker.store.cluster_id)
        return self.of(record.number(dead_letters.PARTITION), record.number(dead_letters.OFFSET), 0, identity)


@lru_cache(64)
def _prefix(identity: str, time_ms: int) -> str:
    """Return the part of a UUID that precedes the partition and offset. 4 and 8 are its version and variant."""
    digits = f"{(int(identity[:15], 16) + time_ms) % (1 << 60):015x}"
    return f"{digits[:8]}-{digits[8:12]}-4{digits[12:]}-8"
