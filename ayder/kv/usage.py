"""What takes the space of the KV store, and the advice that a full store gives.

Besides clients' keys, the store holds the history of changes and *internal items*, whose namespaces start with an underscore.
Only the totals of all items are stored. So the internal ones are counted after the store is opened, and the rest are clients'.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from ayder.kv.commands import STREAM_STATE, namespace_prefix
from ayder.kv.idempotency import KEY_ITEMS

INTERNAL_START: Final = b"_"
INTERNAL_END: Final = b"`"  # the byte after "_"
_PAGE_OVERHEAD_BYTES: Final = 110
"""The space that each of an idempotency key's two items takes in LMDB beyond its length, because pages are partly empty."""
_MIN_NAMED_SHARE: Final = 0.1


class Part(StrEnum):
    """A kind of data in the store."""

    KEYS = "keys"
    IDEMPOTENCY_KEYS = "idempotency_keys"
    HISTORY = "history"
    QUERIES = "continuous_queries"
    SCHEDULES = "schedules"
    SCHEMAS = "schemas"
    OTHER = "other"


_PREFIXES: Final = (
    (KEY_ITEMS, Part.IDEMPOTENCY_KEYS),
    (namespace_prefix(STREAM_STATE), Part.QUERIES),
    (namespace_prefix("_schedules"), Part.SCHEDULES),
    (namespace_prefix("_schemas"), Part.SCHEMAS),
)
_DESCRIPTIONS: Final = {
    Part.KEYS: "keys and values",
    Part.IDEMPOTENCY_KEYS: "idempotency keys, which ayder's clients add to every write",
    Part.HISTORY: "the history for watchers",
    Part.QUERIES: "the state of continuous queries",
    Part.SCHEDULES: "schedules",
    Part.SCHEMAS: "schemas",
    Part.OTHER: "other internal data",
}
_REMEDIES: Final = {
    Part.KEYS: "find the largest namespaces with `ayder kv usage`, and delete keys with `ayder kv rm NAMESPACE/KEY...` "
    "or `ayder kv rm --prefix NAMESPACE`",
    Part.QUERIES: "delete a query with `ayder stream rm NAME`",
    Part.SCHEDULES: "delete schedules with `ayder schedule rm NAME...`",
    Part.SCHEMAS: "delete a schema with `ayder schema rm NAME`",
    Part.OTHER: "restart each node with a larger kv.map_bytes",
}


class InternalUsage:
    """The number and size of the internal items, by part.

    They are counted in key order, a few at a time. A command that changes an item that was counted must call ``replace``.
    """

    def __init__(self) -> None:
        self.items: Counter[Part] = Counter()
        self.size_bytes: Counter[Part] = Counter()
        self.counted_until: bytes = INTERNAL_START
        """The items before this stored key have been counted."""

    def replace(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        part = _part_of(key)
        if old is not None:
            self.items[part] -= 1
            self.size_bytes[part] -= len(key) + len(old)
        if new is not None:
            self.items[part] += 1
            self.size_bytes[part] += len(key) + len(new)

    @property
    def idempotency_bytes(self) -> int:
        """The estimated space of all idempotency keys, which ``kv.idempotency_budget_bytes`` limits."""
        return self.size_bytes[Part.IDEMPOTENCY_KEYS] + self.items[Part.IDEMPOTENCY_KEYS] * _PAGE_OVERHEAD_BYTES

    def parts(self, live_bytes: int, history_bytes: int) -> dict[Part, int]:
        """Return the size of every part, given those of all items and of the history."""
        sizes = {part: self.size_bytes[part] for part in Part}
        sizes[Part.KEYS] = live_bytes - self.size_bytes.total()
        sizes[Part.IDEMPOTENCY_KEYS] = self.idempotency_bytes
        sizes[Part.HISTORY] = history_bytes
        return sizes


def _part_of(key: bytes) -> Part:
    for prefix, part in _PREFIXES:
        if key.startswith(prefix):
            return part
    return Part.OTHER


def advice(sizes: Mapping[Part, int] | None, budget_bytes: int) -> str:
    """Say which parts are large and how to shrink them, largest first. ``sizes`` is ``None`` while they are being counted.

    No namespace is named, because the text reaches every client, and ``/ready`` is public.
    """
    if sizes is None or not any(sizes.values()):
        return "Run `ayder kv usage` to see whether keys or idempotency keys take the space"
    total = sum(sizes.values())
    large = [part for part, size in Counter(sizes).most_common() if size >= total * _MIN_NAMED_SHARE]
    remedies = {**_REMEDIES, Part.IDEMPOTENCY_KEYS: _idempotency_remedy(sizes[Part.IDEMPOTENCY_KEYS], budget_bytes)}
    sentences = []
    for part in large:
        sentence = f"{sizes[part] / total:.0%} of its data is {_DESCRIPTIONS[part]}"
        if part in remedies:
            sentence += f": {remedies[part]}"
        sentences.append(sentence)
    return ". ".join(sentences)


def _idempotency_remedy(used_bytes: int, budget_bytes: int) -> str:
    if 0 < budget_bytes <= used_bytes // 2:
        return "retry later, because those beyond kv.idempotency_budget_bytes are forgotten once they are two minutes old"
    suggested_bytes = 1 << (used_bytes // 8).bit_length()  # a round number, up to a quarter of their size
    return (
        f"set `kv.idempotency_budget_bytes = {suggested_bytes}` in each node's configuration file, which is reloaded "
        "without a restart"
    )
