"""Rounding and formatting of single-precision numbers, the ``float`` type of Avro and Protobuf."""

from __future__ import annotations

import math
import struct
from typing import Final

_SINGLE = struct.Struct("<f")
_PRECISION_BITS: Final = 24


def shortest_decimal(value: float) -> float:
    """Return the shortest decimal that rounds to the same single-precision value: 0.1, not 0.10000000149011612."""
    rounded = single(value)
    if not math.isfinite(rounded):
        return value
    for digits in range(6, 9):  # ``g`` drops trailing zeros, so 6 covers shorter numbers too, and 9 is always enough
        short = float(f"{rounded:.{digits}g}")
        if single(short) == rounded:
            return short
    return float(f"{rounded:.9g}")


def single(value: float) -> float:
    """Round to single precision, returning infinity on overflow."""
    try:
        rounded: float = _SINGLE.unpack(_SINGLE.pack(value))[0]
    except OverflowError:
        return math.inf
    return rounded


def nearest_single(number: int) -> float:
    """Round an integer to the nearest single-precision value, with ties to even.

    Going through ``float()`` would round twice, first to double precision, and could be off by one unit in the last place.
    """
    excess_bits = number.bit_length() - _PRECISION_BITS
    if excess_bits <= 0:
        return float(number)
    kept, dropped = divmod(number, 1 << excess_bits)
    half = 1 << (excess_bits - 1)
    is_odd = kept % 2 == 1
    if dropped > half or (dropped == half and is_odd):
        kept += 1
    return float(kept << excess_bits)
