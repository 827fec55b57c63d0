"""Store why an attempt failed, encrypted so that the reason cannot be read once its record is erased.

A reason is often an exception's message, and may quote personal data. It is replicated, so it is copied to the log, checkpoints,
backups and the archive, where it would be hard to find when its record is erased. It is therefore encrypted with a secret that is
derived from the record's key, value and headers. Erasing the record destroys the secret, which makes every copy unreadable, even
of a reason that a worker reports while the erasure is in progress.

The cipher is XOR with a SHAKE-256 keystream. The offset and the lease number are hashed too, so no keystream is used twice.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from ayder.broker.queues.dead_lettering.dead_letters import EXPIRED_REASON, LeasedRecord
from ayder.broker.queues.dead_lettering.record_lookup import look_up
from ayder.broker.reading.record_reader import Fetcher
from ayder.broker.state.in_flight import InFlightRecords, StoredFailure
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic
from ayder.model.errors import AyderError
from ayder.model.queue_ops import QueueOp, QueueOpKind, coalesced

_MAX_REASON_BYTES: Final = 1024
_MAX_REQUEST_BYTES: Final = 128 << 10
"""Total size of the reasons of one nack. Each record stores its own copy, so the reason for a large batch is shortened."""
_HASHED_VALUE_BYTES: Final = 4096
_NONCE: Final = struct.Struct("<QQ")


async def failure_notes(
    fetcher: Fetcher, queue: Queue, topic: Topic, ranges: Sequence[tuple[int, int, int, int]], reason: str
) -> list[QueueOp]:
    """Return a ``NOTE_FAILURE`` operation with ``reason`` for each record in the (partition, first, count, lease) ranges.

    Records that are erased or unreadable are left out without an error, so that they can still be nacked.
    """
    total = sum(count for _, _, count, _ in ranges)
    size = min(_MAX_REASON_BYTES, _MAX_REQUEST_BYTES // max(1, total))
    text = reason.encode("utf-8", "replace")[:size].decode("utf-8", "ignore").encode()

    def note(lease: int, record: LeasedRecord, _timestamp_ms: int) -> QueueOp:
        return QueueOp(QueueOpKind.NOTE_FAILURE, record.partition, record.offset, 1, lease, 0, data=_cipher(record, lease, text))

    notes = list[QueueOp]()
    for number, first, count, lease in coalesced(ranges):
        if number < len(topic.partitions) and lease:
            partition = topic.partitions[number]
            records = queue.in_flight.get(partition.uid)
            held = [offset for offset in range(first, first + count) if records and records.lease_of(offset) == lease]
            with suppress(AyderError):
                notes += (await look_up(fetcher, partition, held, partial(note, lease))).values()
    return notes


def last_reason(records: InFlightRecords, record: LeasedRecord, now_ms: int) -> str | None:
    """Return why the last attempt of a record that awaits a retry failed, or ``None`` if that is not known."""
    state = records.state_of(record.offset)
    if state is None or (state.lease and state.until_ms > now_ms):
        return None
    if state.lease:  # it has expired without a response from the worker
        return EXPIRED_REASON
    return stored_reason(records, record, state.attempts)


def stored_reason(records: InFlightRecords, record: LeasedRecord, attempt: int) -> str | None:
    failure = records.failures.get(record.offset)
    if failure is None or failure.attempt != attempt:
        return None
    return decrypted(failure, record)


def decrypted(failure: StoredFailure, record: LeasedRecord) -> str:
    return _cipher(record, failure.lease, failure.encrypted).decode("utf-8", "replace")


def _cipher(record: LeasedRecord, lease: int, data: bytes) -> bytes:
    """Encrypt or decrypt a reason. Stored reasons depend on this function, so it must not change."""
    stream = hashlib.shake_256(_NONCE.pack(record.offset, lease) + record.key + record.value[:_HASHED_VALUE_BYTES])
    for _, value in record.headers:
        stream.update(value)
    return (int.from_bytes(data) ^ int.from_bytes(stream.digest(len(data)))).to_bytes(len(data))
