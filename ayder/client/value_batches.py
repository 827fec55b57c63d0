"""Groups values into the requests with which a node encodes or decodes them by a topic's schema."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeVar

MAX_VALUE_BYTES: Final = 1 << 20
"""The size of the largest value that a schema accepts, which also limits a batch."""
_MAX_BATCH_VALUES: Final = 1000
T = TypeVar("T")


def value_batches(items: Iterable[T], value_of: Callable[[T], bytes]) -> Iterator[list[T]]:
    """Yield the items in batches that fit in a request. A value that is too large to convert is alone in its batch."""
    batch = list[T]()
    batch_bytes = 0
    for item in items:
        size = len(value_of(item))
        if batch and (len(batch) == _MAX_BATCH_VALUES or batch_bytes + size > MAX_VALUE_BYTES):
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(item)
        batch_bytes += size
    if batch:
        yield batch
