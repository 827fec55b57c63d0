"""The encoding of queue operations is stored in logs, and must never change."""

from array import array

import pytest

from ayder.model.errors import CorruptLog
from ayder.model.queue_ops import QUEUE_HEAD, QueueOp, QueueOpKind, decode_ops, encode_op, read_receipts

PLACE = "0200 03000000 2900000000000000 0000000000010000"
"""Partition 2, three records from offset 41, and lease 2**40."""
KINDS = {"LEASE": 1, "PARK": 2, "SKIP": 3, "ACK": 4, "NACK": 5, "EXTEND": 6, "DEAD_LETTER": 7, "RELEASE": 8, "END_DELAY": 9}
KINDS |= {"PAUSE": 10, "CANCEL": 11, "RUN_NOW": 12, "NOTE_FAILURE": 13, "POSTPONE": 14, "MOVE_DELAY": 15}
GOLDEN = {
    **{name: ({"kind": QueueOpKind[name], "ms": 0}, f"{kind:02x} 00 {PLACE} 0000000000000000") for name, kind in KINDS.items()},
    "backoff": ({"kind": QueueOpKind.NACK, "ms": -1}, f"05 00 {PLACE} ffffffffffffffff"),
    "single leases": ({"kind": QueueOpKind.LEASE, "ms": 256, "is_each": True}, f"01 02 {PLACE} 0001000000000000"),
    "reason": ({"kind": QueueOpKind.NOTE_FAILURE, "ms": 0, "data": b"ab"}, f"0d 04 {PLACE} 0000000000000000 0200 6162"),
    "keys": (
        {"kind": QueueOpKind.PARK, "ms": 1, "keys": array("Q", [7, 0, 9])},
        f"02 01 {PLACE} 0100000000000000 0700000000000000 0000000000000000 0900000000000000",
    ),
}


@pytest.mark.parametrize(("fields", "golden"), GOLDEN.values(), ids=GOLDEN)
def test_an_operation_matches_its_golden_bytes(fields, golden):
    op, body = QueueOp(partition=2, first=41, count=3, lease=1 << 40, **fields), QUEUE_HEAD.pack(1) + bytes.fromhex(golden)
    assert encode_op(op) == bytes.fromhex(golden)
    assert list(decode_ops(body, 0, len(body))) == [op]


def test_every_kind_has_golden_bytes():
    assert {kind.name for kind in QueueOpKind} == set(KINDS)


@pytest.mark.parametrize("name", ["ACK", "reason", "keys"])
def test_a_truncated_operation_is_corrupt_even_if_more_bytes_follow(name):
    body = QUEUE_HEAD.pack(1) + bytes.fromhex(GOLDEN[name][1])
    with pytest.raises(CorruptLog):
        next(decode_ops(body, 0, len(body) - 1))


def test_a_long_receipt_does_not_make_up_for_a_short_one():
    with pytest.raises(ValueError, match="a" * 30):
        read_receipts(["a" * 30, "b" * 34])
