"""Approximate distinct counts and percentiles, whose memory use does not grow with the number of records.

A *sketch* is a small summary of many values. ``DistinctSketch`` computes ``approx_distinct``, and ``PercentileSketch`` computes
``approx_p50``, ``approx_p95`` and ``approx_p99``. Both implement the ``Accumulator`` protocol of ``aggregates.py``.

Both are mergeable: the result depends only on the values, not on their order or on how they were split between sketches.
``add`` returns the bytes by which a sketch grew. It ignores ``time_ms`` and ``arrival``, which only other aggregates need.

Continuous queries save these sketches to disk, so the hash function, the bucket boundaries and ``dump`` must not change.
"""

from __future__ import annotations

import math
from decimal import Context, Decimal
from hashlib import blake2b
from typing import Any, Final

import msgspec

from ayder.streams.aggregation.measured_values import number_of
from ayder.streams.fields.group_keys import scalar_key
from ayder.streams.values.comparisons import text_key

# Distinct counts. A value's 64-bit hash is split into the index of a register and the bits that determine its rank.
_INDEX_BITS: Final = 12
_REGISTERS: Final = 1 << _INDEX_BITS
_RANK_BITS: Final = 64 - _INDEX_BITS
MAX_EXACT_VALUES: Final = 100
"""Number of distinct values up to which they are kept and counted exactly, so that small groups stay small."""
_MAX_EXACT_BYTES: Final = 16 << 10
_EXACT_VALUE_BYTES: Final = 100
"""Estimated memory overhead of each value that is kept."""

# Percentiles. Bucket ``_BUCKET_OF_ONE + n`` counts the numbers above ``_GAMMA ** (n - 1)`` and up to ``_GAMMA ** n``.
# A negative number has the negated bucket of its absolute value, and 0 has bucket 0. Buckets therefore sort as their numbers do.
_GAMMA: Final = 1.009 / 0.991
"""Ratio between the upper and the lower bound of a percentile's bucket."""
_LOG10_GAMMA: Final = math.log10(_GAMMA)
_LOG10_MIDDLE: Final = math.log10(2 / (_GAMMA + 1))
"""Logarithm of the ratio between the number that represents a bucket and the bucket's upper bound."""
_BUCKET_OF_ONE: Final = 1 << 28
"""The bucket of the number 1. It is so high that even the smallest positive number has a positive bucket."""
_INFINITE_BUCKET: Final = 2 * _BUCKET_OF_ONE
_MAX_EXPONENT: Final = 999_999
"""Numbers with a higher power of ten count as infinite, and those with one below its negative as 0."""
_BUCKET_BYTES: Final = 100
"""Estimated memory of each bucket in use."""
_FOUR_DIGITS: Final = Context(prec=4, Emax=2 * _MAX_EXPONENT, Emin=-2 * _MAX_EXPONENT, traps=[])
_decode_buckets: Final = msgspec.msgpack.Decoder(dict[int, int]).decode


class DistinctSketch(msgspec.Struct, gc=False):
    """Estimates the number of distinct values with HyperLogLog. The standard error is 1.04 / sqrt(``_REGISTERS``), or 1.6%.

    A sketch starts by keeping its values in ``exact``. Once they are too many or too long, it switches to ``registers`` for good.

    The estimator needs no bias tables. See Ertl, "New cardinality estimation algorithms for HyperLogLog sketches" (2017).
    """

    exact: dict[Any, Any] | None = None
    """Maps the form in which each value is compared to the value as it was written."""
    exact_bytes: int = 0
    registers: bytearray | None = None
    """The highest rank that each register has seen (see ``_add_to_registers``), or 0 if it has seen no value."""

    def add(self, value: Any, time_ms: int, arrival: int) -> int:
        stored = value if type(value) in (str, bytes) else scalar_key(value)
        if stored is None or stored != stored:  # NaN differs from itself
            return 0
        return self._take(stored)

    def _take(self, value: Any) -> int:
        key = text_key(value) if type(value) is str else value
        if self.registers is not None:
            _add_to_registers(self.registers, _canonical(key))
            return 0
        if self.exact is None:
            self.exact = {}
        elif key in self.exact:
            return 0
        before = self.exact_bytes
        self.exact[key] = value
        self.exact_bytes += _EXACT_VALUE_BYTES + len(_canonical(key))
        if len(self.exact) <= MAX_EXACT_VALUES and self.exact_bytes <= _MAX_EXACT_BYTES:
            return self.exact_bytes - before
        self._use_registers(bytearray(_REGISTERS))
        return _REGISTERS - before  # the registers, of one byte each, replace the exact values

    def _use_registers(self, registers: bytearray) -> None:
        for key in self.exact or ():
            _add_to_registers(registers, _canonical(key))
        self.registers = registers
        self.exact = None
        self.exact_bytes = 0

    def merge(self, other: DistinctSketch) -> None:
        if other.registers is None:
            self.load(other.dump())  # loading exact values adds them to those already here
        elif self.registers is None:
            self._use_registers(other.registers)
        else:
            self.registers = bytearray(map(max, self.registers, other.registers))

    def dump(self) -> Any:
        if self.registers is not None:
            return bytes(self.registers)
        if self.exact is None:
            return ()
        return tuple(self.exact.values())

    def load(self, state: Any) -> None:
        if isinstance(state, bytes):
            self.registers = bytearray(state)
        else:
            for value in state:
                self._take(value)

    def result(self) -> int:
        if self.registers is None:
            return len(self.exact or ())
        # Ertl's estimator: sum 2**-rank over the registers, with a separate term for the empty ones.
        empty = self.registers.count(0)
        total = _REGISTERS * _sigma(empty / _REGISTERS)
        uncounted = _REGISTERS - empty
        rank = 0
        while uncounted:
            rank += 1
            count = self.registers.count(rank)
            total += math.ldexp(count, -rank)
            uncounted -= count
        return round(_REGISTERS**2 / (2 * math.log(2) * total))


def _canonical(key: Any) -> bytes:
    """Encode a value so that equal values, such as ``1`` and ``1.0``, give the same bytes in every process."""
    # The first byte stands for the type, so that values of different types never give the same bytes.
    if type(key) is str:
        return b"s" + key.encode("utf-8", "surrogatepass")
    if type(key) is bytes:
        return b"b" + key
    if type(key) is tuple:  # ``scalar_key`` wraps a boolean in a tuple, so that ``True`` differs from ``1``
        return b"t" if key[0] else b"f"
    number = Decimal(key)
    if not number or not number.is_finite():
        return b"n%f" % float(number or 0)  # -0 becomes 0
    mantissa, _, _ = f"{number:e}".partition("e")
    digits = mantissa.replace(".", "").rstrip("0")
    return f"n{digits}e{number.adjusted()}".encode()


def _add_to_registers(registers: bytearray, encoded: bytes) -> None:
    """Add the value ``encoded`` to HyperLogLog ``registers``.

    The low bits of its hash select a register, which keeps the highest *rank*: the position of the first 1 in the other bits.
    """
    hashed = int.from_bytes(blake2b(encoded, digest_size=8).digest(), "big")
    index = hashed % _REGISTERS
    leading_zeros = _RANK_BITS - (hashed >> _INDEX_BITS).bit_length()
    rank = leading_zeros + 1
    registers[index] = max(registers[index], rank)


def _sigma(fraction: float) -> float:
    """Return the estimator's correction for this fraction of empty registers, which must be below 1."""
    # Sum the series x + x**2 + 2 * x**4 + 4 * x**8 + ... until its terms are too small to change a float.
    total = fraction
    weight = 1.0
    while True:
        fraction *= fraction
        before = total
        total = total + fraction * weight
        weight = 2 * weight
        if total == before:
            return total


class PercentileSketch(msgspec.Struct, gc=False):
    """Estimates a nearest-rank percentile by counting numbers in buckets of equal relative width, 128 per power of ten.

    The relative error is at most 1%: 0.9% from the width of a bucket, and the rest from rounding to four digits. See
    Masson et al., "DDSketch" (VLDB 2019).
    """

    percent: int
    buckets: dict[int, int] = {}
    """How many numbers each bucket has. msgspec gives each instance its own dict."""

    def add(self, value: Any, time_ms: int, arrival: int) -> int:
        number = number_of(value)
        if number is None:
            return 0
        bucket = _bucket_of(number)
        count = self.buckets[bucket] = self.buckets.get(bucket, 0) + 1
        return _BUCKET_BYTES if count == 1 else 0

    def merge(self, other: PercentileSketch) -> None:
        for bucket, count in other.buckets.items():
            self.buckets[bucket] = self.buckets.get(bucket, 0) + count

    def dump(self) -> Any:
        return msgspec.msgpack.encode(self.buckets)

    def load(self, state: Any) -> None:
        self.buckets = _decode_buckets(state)

    def result(self) -> int | Decimal | None:
        rank = (self.percent * sum(self.buckets.values()) + 99) // 100  # rounded up
        for bucket in sorted(self.buckets):
            rank -= self.buckets[bucket]
            if rank <= 0:
                return _value_of(bucket)
        return None


def _bucket_of(number: int | Decimal) -> int:
    if not number:
        return 0
    if isinstance(number, int):
        log10 = math.log10(abs(number))
    elif number.is_infinite() or number.adjusted() > _MAX_EXPONENT:
        return _INFINITE_BUCKET if number > 0 else -_INFINITE_BUCKET
    elif number.adjusted() < -_MAX_EXPONENT:
        return 0
    else:  # the exponent is split off because it may be outside the range of a float
        digits, _, exponent = f"{number.copy_abs():.15e}".partition("e")
        log10 = math.log10(float(digits)) + int(exponent)
    bucket = _BUCKET_OF_ONE + math.ceil(log10 / _LOG10_GAMMA)
    return bucket if number > 0 else -bucket


def _value_of(bucket: int) -> int | Decimal | None:
    """Return the number that represents a bucket, or ``None`` for infinity, which JSON cannot represent."""
    if not bucket:
        return 0
    if abs(bucket) == _INFINITE_BUCKET:
        return None
    log10_upper_bound = (abs(bucket) - _BUCKET_OF_ONE) * _LOG10_GAMMA
    # The number is built from a mantissa and an exponent, because it may be outside the range of a float.
    exponent, log10_mantissa = divmod(log10_upper_bound + _LOG10_MIDDLE, 1)
    mantissa = math.copysign(10**log10_mantissa, bucket)
    number = _FOUR_DIGITS.create_decimal(f"{mantissa}e{int(exponent)}")
    is_short_integer = 3 <= exponent < 20  # four significant digits leave no fraction from 1,000 on
    if is_short_integer:
        return int(number)  # write 12340 instead of 1.234E+4
    return number
