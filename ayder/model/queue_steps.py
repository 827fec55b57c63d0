"""The steps of queues, and the receipts of leased records: a packed form for both.

One command (``QUEUE_STEPS``) carries all that the workers of one queue did while the block before it was being written: leases,
acknowledgements, records given back. So a lease of 100 records costs as much as one of a single record, and 64 workers cost one
command a block.

Owns: this byte layout. Must not know: what a step does (``broker/state/queues.py``).

The body is ``u64 queue id`` and the steps, little-endian: ``u8 kind | u8 flags | u16 partition | u32 count | u64 first | u64
lease | i64 milliseconds``. With flag 1, ``count`` numbers of 64 bits follow that stand for the records' keys. With flag 2 each
record has a lease of its own, numbered upwards from ``lease``: so workers that take one record each share a step.

A receipt is 32 hexadecimal digits: the offset (16), the partition (4) and the number of the lease (12). No lease number is ever
used twice, so a receipt of an earlier lease is recognised without a table.
"""

from __future__ import annotations

import enum
import struct
from array import array
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from ayder.model.errors import CorruptLog

__all__ = [
    "BACKOFF_MS",
    "LEASE_BITS",
    "QUEUE_HEAD",
    "STEP_BYTES",
    "Step",
    "StepKind",
    "coalesced",
    "decode_steps",
    "encode_step",
    "lengthen_step",
    "read_receipts",
    "write_receipts",
]

QUEUE_HEAD: Final = struct.Struct("<Q")
_STEP: Final = struct.Struct("<BBHIQQq")
STEP_BYTES: Final = _STEP.size
"""Length of a step without keys."""
_COUNT: Final = struct.Struct("<I")
_COUNT_AT: Final = 4
_HAS_KEYS: Final = 1
_IS_EACH: Final = 2
_RECEIPT_CHARACTERS: Final = 32
LEASE_BITS: Final = 48
"""Of a receipt: those below the partition."""
_LEASE_MASK: Final = (1 << LEASE_BITS) - 1
BACKOFF_MS: Final = -1
"""As the delay of a record that is given back: the one that the queue sets for this attempt."""


class StepKind(enum.IntEnum):
    """What happens to a range of records of one partition."""

    LEASE = 1
    """They belong to a worker for ``ms``."""
    PARK = 2
    """They were read and are not given out before log time ``ms``, or before those of their key that come first."""
    PASS = 3
    """They were read, and are not for this queue."""
    ACK = 4
    NACK = 5
    """They are given back, and wait for ``ms``."""
    EXTEND = 6
    """Their lease ends ``ms`` from now."""
    BURY = 7
    """They were tried for the last time: a dead letter of each follows in the same entry."""


class Step(NamedTuple):
    """One step, of the records ``first`` to ``first + count - 1``."""

    kind: int
    partition: int
    first: int
    count: int  # type: ignore[assignment]  # hides tuple.count, which has no use here
    lease: int
    """The lease that they must belong to; 0 for records that belong to none."""
    ms: int
    keys: array[int] | None = None
    """For queues ordered by key: a number for each record's key, 0 for none."""
    is_each: bool = False
    """Whether each record has a lease of its own; ``lease`` is that of the first one. Of ``LEASE`` and ``ACK`` only."""


_EACH_KINDS: Final = (StepKind.LEASE, StepKind.ACK)


def encode_step(step: Step) -> bytes:
    """A step as part of a command's body."""
    kind, partition, first, count, lease, ms, keys, is_each = step
    if keys is None:
        return _STEP.pack(kind, _IS_EACH if is_each else 0, partition, count, first, lease, ms)
    assert len(keys) == count and not is_each, (len(keys), count)
    return _STEP.pack(kind, _HAS_KEYS, partition, count, first, lease, ms) + keys.tobytes()


def lengthen_step(body: bytearray, at: int, count: int) -> None:
    """Have the step at this place stand for ``count`` records."""
    _COUNT.pack_into(body, at + _COUNT_AT, count)


def decode_steps(payload: bytes, position: int, length: int) -> Iterator[Step]:
    """The steps of a body. Raises ``CorruptLog`` where it ends inside of one."""
    at, end = position + QUEUE_HEAD.size, position + length
    while at < end:
        if at + _STEP.size > end:
            raise CorruptLog("the steps of a queue end inside a step")
        kind, flags, partition, count, first, lease, ms = _STEP.unpack_from(payload, at)
        at += _STEP.size
        keys = None
        if flags == _HAS_KEYS:
            if at + 8 * count > end:
                raise CorruptLog("the steps of a queue end inside its keys")
            keys = array("Q", payload[at : at + 8 * count])
            at += 8 * count
        elif flags and (flags != _IS_EACH or kind not in _EACH_KINDS):
            raise CorruptLog(f"a step of a queue of kind {kind} has the flags {flags}, which this release does not know")
        yield Step(kind, partition, first, count, lease, ms, keys, flags == _IS_EACH)


# -- receipts -----------------------------------------------------------------------------------------------------
def write_receipts(partition: int, first: int, count: int, lease: int) -> list[bytes]:
    """The receipts of consecutive records of one lease."""
    tail = b"%016x" % (partition << LEASE_BITS | lease)
    return [b"%016x%b" % (offset, tail) for offset in range(first, first + count)]


def read_receipts(receipts: Sequence[str]) -> list[tuple[int, int, int, int]]:
    """What receipts stand for, as (partition, first offset, count, lease), in the order of the receipts.

    Raises ``ValueError`` for one that no queue gave out.
    """
    for receipt in receipts if set(map(len, receipts)) != {_RECEIPT_CHARACTERS} else ():
        if len(receipt) != _RECEIPT_CHARACTERS:
            raise ValueError(receipt[:64])
    try:
        data = bytes.fromhex("".join(receipts))
    except ValueError:
        raise ValueError(next(filter(_is_foreign, receipts))) from None
    if len(data) != len(receipts) * _RECEIPT_CHARACTERS // 2:  # ``fromhex`` passes over spaces
        raise ValueError(next(filter(_is_foreign, receipts)))
    numbers = struct.unpack(f">{2 * len(receipts)}Q", data)
    offsets, tails = numbers[::2], numbers[1::2]
    if tails.count(tails[0]) == len(tails) and offsets == tuple(range(offsets[0], offsets[0] + len(offsets))):
        return [(tails[0] >> LEASE_BITS, offsets[0], len(offsets), tails[0] & _LEASE_MASK)]
    ranges: list[tuple[int, int, int, int]] = []
    first, last, held_by = offsets[0], offsets[0], tails[0]
    for offset, tail in zip(offsets[1:], tails[1:], strict=True):
        if tail != held_by or offset != last + 1:
            ranges.append((held_by >> LEASE_BITS, first, last - first + 1, held_by & _LEASE_MASK))
            first, held_by = offset, tail
        last = offset
    ranges.append((held_by >> LEASE_BITS, first, last - first + 1, held_by & _LEASE_MASK))
    return ranges


def coalesced(ranges: Sequence[tuple[int, int, int, int]]) -> list[tuple[int, int, int, int]]:
    """The same records by partition and offset, with adjacent ranges of one lease joined. Duplicates are kept."""
    joined: list[tuple[int, int, int, int]] = []
    for one in sorted(ranges):
        partition, first, count, lease = one
        if joined and (last := joined[-1])[1] + last[2] == first and last[0] == partition and last[3] == lease:
            joined[-1] = (partition, last[1], last[2] + count, lease)
        else:
            joined.append(one)
    return joined


def _is_foreign(receipt: str) -> bool:
    return not (receipt.isascii() and receipt.isalnum() and all(c in "0123456789abcdefABCDEF" for c in receipt))
