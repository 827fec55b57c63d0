"""Generates binary sample values of an Avro schema, which must come from ``checked_schema``.

Registering a schema version tries it on samples of the earlier versions, to warn of values that it would misread. There are two
series, both deterministic:

* ``boundary_samples`` has the extremes of each type, which show whether the new version rounds or rejects a value.
* ``small_samples`` mixes small numbers, because those are the ones that a wrong schema takes for lengths and union branches.

References between types can make a single value exponentially large. A sample is therefore generated lazily, as a sequence of
*parts*: short byte strings that are counted against a limit, and then joined. A record also yields empty parts,
so that its work is counted even if it has no bytes.

Binary Avro writes integers, lengths, item counts and the indexes of symbols and branches as ``zigzag`` varints.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import count, cycle, islice
from typing import Any, Final

from ayder.schemas.avro.logical_types import logical_type
from ayder.schemas.avro.names import ITEMS_KEY, Definitions, definitions, kind_of, resolved
from ayder.schemas.confluent import zigzag

_SIZES: Final = {"null": 0, "boolean": 1, "float": 4, "double": 8}
"""The size in bytes of the primitives whose size never varies."""
_ONE_ITEM: Final = zigzag(1)
_END_OF_ITEMS: Final = zigzag(0)
_WILDCARD_KEY: Final = zigzag(1) + b"*"
"""The map key ``*``, which reads as "any key" in the path of a warning."""
_EMPTY_KEY: Final = zigzag(0)
_SMALL_LIMITS: Final = (1, 2, 3, 4, 9, 18)
"""Bounds on the numbers in successive small samples. The last two allow a string to be as long as one or two doubles."""


def _with_lengths(*values: bytes) -> list[bytes]:
    return [zigzag(len(value)) + value for value in values]


_BOUNDARIES: Final = {
    "null": [b""],
    "boolean": [b"\0", b"\1"],
    "int": [zigzag(number) for number in (0, 1, -1, 2**31 - 1, -(2**31))],
    "long": [zigzag(number) for number in (0, 1, -1, 2**63 - 1, -(2**63))],
    "float": [struct.pack("<f", number) for number in (0, 19.99, -1)],
    "double": [struct.pack("<d", number) for number in (0, 0.1, -1e308)],
    "string": _with_lengths(b"", "é".encode()),
    "bytes": _with_lengths(b"", b"a", b"\xff"),
}
# Logical types get milder values. The largest integer is not a valid date, and would make the whole sample undecodable.
_VALID_IN_LOGICAL_TYPES: Final = {
    "int": [zigzag(0), zigzag(1)],
    "long": [zigzag(0), zigzag(1)],
    "string": _with_lengths(b"00000000-0000-0000-0000-000000000001"),
    "bytes": _with_lengths(b"\0", b"\1"),
}


def boundary_samples(schema: Any, max_parts: int) -> Iterator[bytes]:
    """Yield values that together have each field's zero and extremes, every enum symbol and every union branch."""
    series = _BoundarySeries(definitions(schema))
    return _joined_within(max_parts, (series.sample(schema, number) for number in range(series.length(schema))))


def small_samples(schema: Any, max_parts: int) -> Iterator[bytes]:
    """Yield arbitrary values whose numbers and lengths are small.

    The caller must limit their number: a schema such as ``"null"`` has no parts, and so never reaches ``max_parts``.
    """
    known = definitions(schema)
    random_numbers = _pseudo_random_numbers()
    return _joined_within(max_parts, (_small_sample(schema, known, random_numbers, limit) for limit in cycle(_SMALL_LIMITS)))


def _pseudo_random_numbers() -> Iterator[int]:
    """Yield the same 16-bit numbers each time, so that a schema always gets the same warnings."""
    for number in count():
        digest = blake2b(b"%d" % number, digest_size=2).digest()
        yield int.from_bytes(digest)


def _joined_within(max_parts: int, samples: Iterable[Iterator[bytes]]) -> Iterator[bytes]:
    """Join the parts of each sample, until ``max_parts`` are used up."""
    for sample in samples:
        parts = list(islice(sample, max_parts))
        max_parts -= len(parts)
        if max_parts == 0:  # this sample may be incomplete
            return
        yield b"".join(parts)


class _BoundarySeries:
    """Numbers the boundary values of each type, from 0 to ``length(type) - 1``.

    * A union has the values of its first branch, followed by those of the next: null, false, true.
    * Value ``n`` of a record has value ``n`` of each field. This covers every field without trying all combinations.
    * An array or a map is empty at first, and then has each value of its item type as its only item.
    """

    def __init__(self, known: Definitions) -> None:
        self._known = known
        self._lengths: dict[int, int] = {}
        """The lengths so far, by the ``id`` of the type, because dicts and lists are not hashable."""

    def length(self, schema: Any) -> int:
        schema = resolved(schema, self._known)
        if isinstance(schema, str):
            return len(_scalars(schema))
        if id(schema) not in self._lengths:
            self._lengths[id(schema)] = max(1, self._compute_length(schema))  # ``sample`` divides by it
        return self._lengths[id(schema)]

    def _compute_length(self, schema: Any) -> int:
        match kind := kind_of(schema):
            case "record":
                return max((self.length(field["type"]) for field in schema["fields"]), default=1)
            case "union":
                return sum(map(self.length, schema))
            case "array" | "map":
                return 1 + self.length(schema[ITEMS_KEY[kind]])
            case "enum":
                return len(schema["symbols"])
            case "fixed":
                return 2  # all zeros, and zeros followed by a one
        return len(_scalars(schema))

    def sample(self, schema: Any, number: int) -> Iterator[bytes]:
        """Yield the parts of a type's value with this number. The series repeats."""
        schema = resolved(schema, self._known)
        number %= self.length(schema)
        match kind := kind_of(schema):
            case "record":
                yield b""  # counts towards the limit even if the record has no bytes
                for field in schema["fields"]:
                    yield from self.sample(field["type"], number)
            case "union":
                yield from self._branch(schema, number)
            case "array" | "map":
                if number > 0:
                    key = _WILDCARD_KEY if kind == "map" else b""
                    yield _ONE_ITEM + key
                    yield from self.sample(schema[ITEMS_KEY[kind]], number - 1)
                yield _END_OF_ITEMS
            case "enum":
                yield zigzag(number)
            case "fixed" if schema["size"]:
                yield from [b"\0"] * (schema["size"] - 1)
                yield bytes([number])
            case "fixed":
                yield b""
            case _:
                yield _scalars(schema)[number]

    def _branch(self, union: list[Any], number: int) -> Iterator[bytes]:
        """Yield the parts of a union's value with this number, by skipping the values of the earlier branches."""
        for index, branch in enumerate(union):
            if number < self.length(branch):
                yield zigzag(index)
                yield from self.sample(branch, number)
                return
            number -= self.length(branch)
            yield b""  # skipping a branch counts towards the limit too


def _scalars(schema: Any) -> list[bytes]:
    table = _VALID_IN_LOGICAL_TYPES if logical_type(schema) else _BOUNDARIES
    return table[kind_of(schema)]


def _small_sample(schema: Any, known: Definitions, random_numbers: Iterator[int], limit: int) -> Iterator[bytes]:
    """Yield the parts of an arbitrary value whose numbers and lengths are below ``limit``."""
    schema = resolved(schema, known)
    small = next(random_numbers) % limit
    match kind := kind_of(schema):
        case "record":
            for field in schema["fields"]:
                yield b""  # counts towards the limit even if the field has no bytes
                yield from _small_sample(field["type"], known, random_numbers, limit)
        case "union":
            index = next(random_numbers) % len(schema)
            yield zigzag(index)
            yield from _small_sample(schema[index], known, random_numbers, limit)
        case "enum":
            yield zigzag(next(random_numbers) % len(schema["symbols"]))
        case "array" | "map":
            if small > 0:
                key = _EMPTY_KEY if kind == "map" else b""
                yield _ONE_ITEM + key
                yield from _small_sample(schema[ITEMS_KEY[kind]], known, random_numbers, limit)
            yield _END_OF_ITEMS
        case "int" | "long":
            yield zigzag(small)
        case "string" | "bytes":
            yield zigzag(small) + b"a" * small
        case _:
            size = schema["size"] if kind == "fixed" else _SIZES[kind]
            byte = bytes([small % 2])  # 0 and 1 are valid in all of these types, including boolean
            yield from [byte] * size
