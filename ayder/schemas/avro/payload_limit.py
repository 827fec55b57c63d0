"""Limits the number of values in a binary Avro payload, so that decoding cannot block the event loop for long.

The payload's size is no guide, because a single byte can decode to many nested records. fastavro does not count its values
either, but we can count its *reads*: each number, length or string that it takes from the payload.

``max_reads`` therefore finds the most values that one read can produce under a schema. In an array of records with one ``int``,
each read produces four values: one for the number, and three for the record, which is slower to decode. A limit of 50,000 values
then allows 12,500 reads, and ``LimitedReader`` enforces that.
"""

from __future__ import annotations

import io
from typing import Any, Final, NamedTuple

from ayder.schemas.errors import OverLimit

_MAX_VALUES: Final = 50_000
MAX_SCALE: Final = 8
"""The largest factor by which callers raise the limit for a large payload, which is decoded in a thread.

It is generous, because the limit assumes the costliest branch of every union, and few payloads are like that.
"""
_CONTAINER_VALUES: Final = 3
"""Number of scalar values that take as long to decode as one array, map or record."""


class Cost(NamedTuple):
    """The work of decoding one value of an Avro type."""

    reads: int
    values: int


class LimitedReader:
    """A file-like view of a payload whose ``read`` raises ``Undecodable`` once a read limit is exceeded."""

    __slots__ = ("_read", "_reads_left", "tell")

    def __init__(self, payload: bytes, reads: int) -> None:
        source = io.BytesIO(payload)
        self._read = source.read
        self.tell = source.tell
        self._reads_left = reads

    def read(self, size: int = -1, /) -> bytes:
        data = self._read(size)
        # A varint is read byte by byte. Count only its last byte, in which the high bit is clear.
        if size != 1 or data < b"\x80":
            self._reads_left -= 1
            if self._reads_left < 0:
                raise OverLimit("the payload has too many values to decode")
        return data


def max_reads(layout: Any) -> int:
    """Return how many reads (numbers, lengths and strings) to allow per payload, so that it has at most ``_MAX_VALUES`` values.

    ``layout`` is the simplified Avro schema that fastavro decodes with (``resolution.Layout``).
    """
    costs = _Costs()
    costs.of(layout)
    return int(_MAX_VALUES / costs.max_values_per_read)


class _Costs:
    """Walks an Avro schema to find how many decoded values a single read from the payload can produce."""

    def __init__(self) -> None:
        self.max_values_per_read = 1.0
        """Highest number of values per read among the item types of arrays and maps, which can repeat without limit."""
        self._named: dict[str, Cost] = {}

    def of(self, layout: Any) -> Cost:
        """Return a type's cost, and update ``max_values_per_read`` for the arrays and maps in it."""
        if layout == "null":
            return Cost(reads=0, values=1)
        if isinstance(layout, str):  # a reference, or else a primitive
            return self._named.get(layout, Cost(reads=1, values=1))
        if isinstance(layout, list):
            return self._of_union(layout)
        if layout["type"] == "array":
            return self._of_collection(layout["items"], reads_per_key=0)
        if layout["type"] == "map":
            return self._of_collection(layout["values"], reads_per_key=2)  # the key's length and its text

        if layout["type"] == "record":
            fields = [self.of(field["type"]) for field in layout["fields"]]
            reads = sum(field.reads for field in fields)
            values = _CONTAINER_VALUES + sum(field.values for field in fields)
            cost = Cost(reads, values)
        else:  # an enum or a fixed type
            cost = Cost(reads=1, values=1)
        self._named[layout["name"]] = cost
        return cost

    def _of_union(self, branches: list[Any]) -> Cost:
        """Return the cost of the branch with the most values per read, including one of each for the branch's index."""
        costs = [Cost(branch.reads + 1, branch.values + 1) for branch in map(self.of, branches)]
        return max(costs, key=lambda cost: cost.values / cost.reads)

    def _of_collection(self, item_layout: Any, *, reads_per_key: int) -> Cost:
        """Return the cost of an empty array or map. Its items count towards ``max_values_per_read`` instead."""
        item = self.of(item_layout)
        reads = max(item.reads + reads_per_key, 1)
        self.max_values_per_read = max(self.max_values_per_read, item.values / reads)
        return Cost(reads=1, values=_CONTAINER_VALUES)
