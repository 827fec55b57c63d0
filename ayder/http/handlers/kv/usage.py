"""``GET /kv?usage=1``: what takes the space of the KV store.

The store keeps no totals by namespace, which would slow every write. Instead, each request reads a limited number of keys, and
the client adds up the pages. ``next_after`` is the last stored key that was read, in hexadecimal.
"""

from __future__ import annotations

from typing import Final

from ayder.broker.time_slices import TimeSlice
from ayder.http.api import kv as api
from ayder.http.authentication.auth import Principal
from ayder.http.messages import Response, json_response
from ayder.http.parsing.params import invalid
from ayder.kv.api import KvApi
from ayder.kv.commands import namespace_prefix, split_key
from ayder.kv.state_machine import KvStateMachine, prefix_end
from ayder.storage.interface import SCAN_BYTES, KvDamaged
from ayder.storage.kv_items import ITEM_HEADER_BYTES

_KEYS_AT_ONCE: Final = 250
_MAX_READS: Final = 200
"""The number of reads after which a request returns what it has."""


def parse_position(after: bytes) -> bytes:
    try:
        return bytes.fromhex(after.decode())
    except ValueError:
        raise invalid("after", "with usage=1, it must be the next_after of the previous page") from None


async def usage_page(kv: KvApi, principal: Principal, after: bytes, limit: int, map_bytes: int) -> Response:
    try:
        sizes, last_key = await _namespace_sizes(kv.store, principal, after, limit)
    except KvDamaged as damage:
        raise kv.unreadable(damage) from damage
    totals = api.StoreUsage(
        used_bytes=round(kv.fill_ratio() * map_bytes),
        map_bytes=map_bytes,
        idempotency_budget_bytes=kv.idempotency_budget_bytes,
        parts=await _parts(kv),
    )
    names = [size["namespace"] for size in sizes]
    next_after = None if last_key is None else last_key.hex()
    return json_response(api.NamespaceList(ok=True, namespaces=names, next_after=next_after, sizes=sizes, store=totals))


async def _parts(kv: KvApi) -> dict[str, int] | None:
    time_slice = TimeSlice()
    for _ in range(_MAX_READS):
        if (parts := kv.parts()) is not None:
            return {part.value: size for part, size in parts.items()}
        await time_slice.next_if_over()
    return None


async def _namespace_sizes(
    store: KvStateMachine, principal: Principal, after: bytes, limit: int
) -> tuple[list[api.NamespaceSize], bytes | None]:
    """Measure keys after the stored key ``after``. If more may follow, also return the last one, which the principal may read."""
    sizes: dict[str, api.NamespaceSize] = {}
    time_slice = TimeSlice()
    reads = 0
    first: bytes | None = after + b"\0"
    while first is not None and (key := store.key_from(first)) is not None:
        name, _ = split_key(key)
        prefix = namespace_prefix(name)
        first = prefix_end(prefix)
        if not name.startswith("_") and principal.allows("kv", name):
            page = store.page(prefix, after, _KEYS_AT_ONCE, SCAN_BYTES)
            size = sizes.setdefault(name, api.NamespaceSize(namespace=name, keys=0, bytes=0))
            size["keys"] += len(page.entries)
            size["bytes"] += sum(len(entry.key) + ITEM_HEADER_BYTES + len(entry.value) for entry in page.entries)
            after = page.next_after or (page.entries[-1].key if page.entries else key)
            reads += 1
            if reads == _MAX_READS or len(sizes) == limit:
                return list(sizes.values()), after
            first = after + b"\0"
        await time_slice.next_if_over()
    return list(sizes.values()), None
