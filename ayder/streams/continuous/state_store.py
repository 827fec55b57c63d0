"""Reads and writes the state that continuous queries keep in the KV store.

A query's state is a set of numbered entries, for example one for each open group. An entry's KV key consists of the query's
*incarnation*, which is its unique id, and the entry's number. Entries are read from this node's store, but are written through
the log, so that every member has them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from ayder.broker.cleaning.erasure_streams import STATE_KEY_BYTES, mark_key, state_prefix
from ayder.kv.commands import ANY_VERSION, encode_delete, encode_put
from ayder.kv.state_machine import KvEntry, KvStateMachine
from ayder.model.commands import KV_DELETE, KV_PUT

_PAGE_ENTRIES: Final = 200
_PAGE_BYTES: Final = 256 << 10

LogCommand = tuple[int, bytes]
"""A command's type tag and its encoded body."""


def state_key(incarnation: int, number: int) -> bytes:
    return state_prefix(incarnation) + number.to_bytes(STATE_KEY_BYTES, "big")


def state_pages(store: KvStateMachine, prefix: bytes) -> Iterator[list[KvEntry]]:
    """Yield the KV entries with this prefix in pages, so that the caller can pause between them. May raise ``KvDamaged``."""
    after: bytes | None = b""
    while after is not None:
        page = store.page(prefix, after, _PAGE_ENTRIES, _PAGE_BYTES)
        yield page.entries
        after = page.next_after


def operator_state(store: KvStateMachine, incarnation: int) -> Iterator[list[tuple[int, bytes]]]:
    """Yield a query's state as pages of ``(entry number, value)``, in the order of the numbers. May raise ``KvDamaged``."""
    # This key records the last erasure that the query has processed. It shares the prefix, but is not an entry.
    erasure_marker = mark_key(incarnation)
    for entries in state_pages(store, state_prefix(incarnation)):
        page = []
        for entry in entries:
            if entry.key != erasure_marker:
                number = int.from_bytes(entry.key[-STATE_KEY_BYTES:], "big")
                page.append((number, entry.value))
        yield page


def kv_command(key: bytes, value: bytes | None, ttl_ms: int = 0) -> LogCommand:
    """Return the log command that writes a KV key, or deletes it if ``value`` is ``None``."""
    if value is None:
        return KV_DELETE, encode_delete(key, ANY_VERSION)
    return KV_PUT, encode_put(key, value, ANY_VERSION, ttl_ms)
