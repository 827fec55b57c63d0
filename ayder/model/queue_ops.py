"""The binary encoding of queue operations, and the receipts of leased records.

One ``QUEUE_OPS`` command carries all the leases, acknowledgements and nacks that a queue's workers submitted while the
previous log entry was being written. A lease of 100 records therefore costs as much as a lease of one, and 64 workers cost one
command per entry. ``broker/state/queues.py`` applies the operations.

A record is *finished* once it is acknowledged, dead-lettered, cancelled or deleted.

The body is ``u64 queue id`` followed by the operations, little-endian: ``u8 kind | u8 flags | u16 partition | u32 count | u64
first offset | u64 lease | i64 milliseconds``. At most one flag is set:

* 1: ``count`` 64-bit hashes of the records' keys follow.
* 2: each record has its own lease, numbered upwards from ``lease``. One operation can then serve many single-record workers.
* 4: ``u16 length`` and that many bytes of data follow.

A receipt is 32 hexadecimal digits: the offset (16), the partition (4) and the lease number (12). Lease numbers are never
reused, so a stale receipt is detected without a lookup table.
"""

from __future__ import annotations

import enum
import string
import struct
from array import array
from binascii import unhexlify
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from ayder.model.errors import CorruptLog

QUEUE_HEAD: Final = struct.Struct("<Q")
_OP: Final = struct.Struct("<BBHIQQq")
OP_BYTES: Final = _OP.size
"""Size of an encoded operation, excluding key hashes."""
KEY_BYTES: Final = 8
_COUNT: Final = struct.Struct("<I")
_COUNT_AT: Final = 4
_HAS_KEYS: Final = 1
_IS_EACH: Final = 2
_HAS_DATA: Final = 4
_LENGTH: Final = struct.Struct("<H")
_RECEIPT: Final = struct.Struct(">QQ")
_RECEIPT_CHARACTERS: Final = 32
LEASE_BITS: Final = 48
"""Width of the lease number in a receipt. The partition number occupies the bits above it."""
_LEASE_MASK: Final = (1 << LEASE_BITS) - 1
BACKOFF_MS: Final = -1
"""Special nack delay that selects the queue's configured backoff for the current attempt."""
STILL_NEW: Final = 1
"""The ``ms`` of a ``RELEASE`` of records that no handler has seen. It only tells the leader that they are not redeliveries.

The replicated state is the same without it, so it needs no feature level.
"""
RELEASE_LEVEL: Final = 2
"""Feature level required for ``QueueOpKind.RELEASE`` and ``QueueOpKind.END_DELAY``."""


ReceiptRange = tuple[int, int, int, int]
"""Consecutive records of one lease, as (partition, first offset, count, lease).

It is a plain tuple because one is created for nearly every acknowledgement, and a named tuple takes about ten times as long.
"""


class QueueOpKind(enum.IntEnum):
    """The action that an operation performs on a range of records. The numeric values are stored in the log."""

    LEASE = 1
    """Lease the records to a worker for ``ms`` milliseconds."""
    PARK = 2
    """Mark the records as read, but withhold them until log time ``ms`` and until earlier records with their key are finished."""
    SKIP = 3
    """Skip records that were erased or are meant for another group."""
    ACK = 4
    NACK = 5
    """Redeliver the records after ``ms`` milliseconds. With partition ordering, also end the leases of all later records."""
    EXTEND = 6
    """Make the records' lease expire ``ms`` milliseconds from now."""
    DEAD_LETTER = 7
    """Remove records after their last attempt. Their dead letters are appended in the same log entry."""
    RELEASE = 8
    """End the lease without counting the attempt. With partition ordering, also release all later records."""
    END_DELAY = 9
    """Make the records that are not leased due at once. Used for erased records, so that they can be removed."""
    PAUSE = 10
    """Pause the whole queue if ``ms`` is 1, or resume it if ``ms`` is 0. The range of records is ignored."""
    CANCEL = 11
    """Finish the records, except those that a worker currently holds. The queue need not have read them yet."""
    RUN_NOW = 12
    """End the records' delay or backoff. It selects records as ``CANCEL`` does."""
    NOTE_FAILURE = 13
    """Keep ``data`` as the reason why the current attempt of the leased record ``first`` failed. A ``NACK`` follows."""
    POSTPONE = 14
    """Release the records as ``RELEASE`` does, but redeliver them only after ``ms`` milliseconds."""
    MOVE_DELAY = 15
    """Make the records that are delayed until log time ``lease`` wait until log time ``ms`` instead. Others are unaffected."""


LEVEL_OF_KIND: Final[dict[int, int]] = {
    **dict.fromkeys(range(QueueOpKind.LEASE, QueueOpKind.RELEASE), 1),
    **dict.fromkeys((QueueOpKind.RELEASE, QueueOpKind.END_DELAY), RELEASE_LEVEL),
    **dict.fromkeys((QueueOpKind.PAUSE, QueueOpKind.CANCEL, QueueOpKind.RUN_NOW, QueueOpKind.NOTE_FAILURE), 3),
    **dict.fromkeys((QueueOpKind.POSTPONE, QueueOpKind.MOVE_DELAY), 4),
}
"""The feature level that the proposer of each kind must first require."""


class QueueOp(NamedTuple):
    """An operation on the records ``first`` to ``first + count - 1`` of one partition."""

    kind: int
    partition: int
    first: int
    count: int  # type: ignore[assignment]  # hides tuple.count, which has no use here
    lease: int
    """The lease that must hold the records, or 0 if the operation does not require one."""
    ms: int
    keys: array[int] | None = None
    """A hash of each record's key (0 for no key). Set only in queues that are ordered by key."""
    is_each: bool = False
    """Whether each record has its own lease, numbered upwards from ``lease``. Valid only for ``LEASE`` and ``ACK``."""
    data: bytes = b""
    """The encrypted reason of a ``NOTE_FAILURE``."""


_EACH_KINDS: Final = (QueueOpKind.LEASE, QueueOpKind.ACK)


def encode_op(op: QueueOp) -> bytes:
    kind, partition, first, count, lease, ms, keys, is_each, data = op
    if data:
        return _OP.pack(kind, _HAS_DATA, partition, count, first, lease, ms) + _LENGTH.pack(len(data)) + data
    if keys is None:
        return _OP.pack(kind, _IS_EACH if is_each else 0, partition, count, first, lease, ms)
    assert len(keys) == count and not is_each, (len(keys), count)
    return _OP.pack(kind, _HAS_KEYS, partition, count, first, lease, ms) + keys.tobytes()


def set_op_count(body: bytearray, at: int, count: int) -> None:
    _COUNT.pack_into(body, at + _COUNT_AT, count)


def decode_ops(payload: bytes, position: int, length: int) -> Iterator[QueueOp]:
    """Iterate over the operations in a command's body. Raises ``CorruptLog`` if the body is truncated or has unknown flags."""
    at = position + QUEUE_HEAD.size
    end = position + length
    while at < end:
        if at + _OP.size > end:
            raise CorruptLog("a queue command is truncated inside an operation")
        kind, flags, partition, count, first, lease, ms = _OP.unpack_from(payload, at)
        at += _OP.size
        keys = None
        data = b""
        if flags == _HAS_KEYS:
            if at + KEY_BYTES * count > end:
                raise CorruptLog("a queue command is truncated inside an operation's keys")
            keys = array("Q", payload[at : at + KEY_BYTES * count])
            at += KEY_BYTES * count
        elif flags == _HAS_DATA and kind == QueueOpKind.NOTE_FAILURE:
            start = at + _LENGTH.size
            at = start + int.from_bytes(payload[at:start], "little")
            if at > end:
                raise CorruptLog("a queue command is truncated inside an operation's data")
            data = bytes(payload[start:at])
        elif flags and not (flags == _IS_EACH and kind in _EACH_KINDS):
            raise CorruptLog(f"a queue operation of kind {kind} has flags {flags}, which this release does not support")
        yield QueueOp(kind, partition, first, count, lease, ms, keys, flags == _IS_EACH, data)


# -- receipts -----------------------------------------------------------------------------------------------------
def write_receipts(partition: int, first: int, count: int, lease: int) -> list[bytes]:
    tail = b"%016x" % (partition << LEASE_BITS | lease)
    return [b"%016x%b" % (offset, tail) for offset in range(first, first + count)]


def receipt_template(partition: int, lease: int) -> str:
    """Return a string for which ``template % offset`` is that record's receipt."""
    return f"%016x{partition << LEASE_BITS | lease:016x}"


def read_receipts(receipts: Sequence[str]) -> list[ReceiptRange]:
    """Parse receipts into ranges, preserving their order.

    Raises ``ValueError``, with the receipt as its message, if one is malformed.
    """
    try:
        data = unhexlify("".join(receipts))
    except ValueError:
        data = b""
    # If the total length is right and no receipt is too long, none is too short.
    if 2 * len(data) != _RECEIPT_CHARACTERS * len(receipts) or max(map(len, receipts)) > _RECEIPT_CHARACTERS:
        raise ValueError(next(filter(_is_malformed, receipts))[:64])

    first, held_by = _RECEIPT.unpack_from(data)  # ``held_by`` is the partition and the lease number
    if len(receipts) == 1 or _is_one_range(data):
        return [(held_by >> LEASE_BITS, first, len(receipts), held_by & _LEASE_MASK)]
    ranges: list[ReceiptRange] = []
    end = first
    for offset, tail in _RECEIPT.iter_unpack(data):
        if tail != held_by or offset != end:
            ranges.append((held_by >> LEASE_BITS, first, end - first, held_by & _LEASE_MASK))
            first = offset
            held_by = tail
        end = offset + 1
    ranges.append((held_by >> LEASE_BITS, first, end - first, held_by & _LEASE_MASK))
    return ranges


def _is_one_range(data: bytes) -> bool:
    """Return whether binary receipts are for consecutive records of one lease, without a Python loop over them."""
    numbers = struct.unpack(f">{len(data) // 8}Q", data)
    offsets = numbers[::2]
    tails = numbers[1::2]
    return tails.count(tails[0]) == len(tails) and offsets == tuple(range(offsets[0], offsets[0] + len(offsets)))


def coalesced(ranges: Sequence[ReceiptRange]) -> list[ReceiptRange]:
    """Sort ranges by partition and offset, and merge adjacent ranges of the same lease. Duplicates are kept."""
    joined: list[ReceiptRange] = []
    for receipt_range in sorted(ranges):
        if joined:
            partition, first, count, lease = receipt_range
            last_partition, last_first, last_count, last_lease = joined[-1]
            if first == last_first + last_count and partition == last_partition and lease == last_lease:
                joined[-1] = (partition, last_first, last_count + count, lease)
                continue
        joined.append(receipt_range)
    return joined


def _is_malformed(receipt: str) -> bool:
    return len(receipt) != _RECEIPT_CHARACTERS or not all(character in string.hexdigits for character in receipt)
