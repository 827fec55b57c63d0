"""An in-memory log of KV commands, for tests."""

from __future__ import annotations

from ayder.kv.commands import KvResult, encode_delete, encode_expire, encode_put, stored_key
from ayder.kv.state_machine import KvStateMachine
from ayder.model.commands import KV_CLOCK_TICK, KV_DELETE, KV_EXPIRE, KV_PUT, encode_block
from ayder.model.entries import EntryKind, LogEntry, Placement

NOWHERE = Placement(1, 0)


def put(key: bytes, value: bytes = b"v", expected: int = -1, ttl_ms: int = 0, namespace: str = "ns") -> tuple[int, bytes]:
    return KV_PUT, encode_put(stored_key(namespace, key), value, expected, ttl_ms)


def delete(key: bytes, expected: int = -1, namespace: str = "ns") -> tuple[int, bytes]:
    return KV_DELETE, encode_delete(stored_key(namespace, key), expected)


def expire(*due: tuple[bytes, int]) -> tuple[int, bytes]:
    """Return an expire command for ``due``, a list of (stored key, version) pairs."""
    return KV_EXPIRE, encode_expire(due)


TICK = (KV_CLOCK_TICK, b"")


class KvLog:
    """Creates log entries, applies each to the current store, and keeps them for replay."""

    def __init__(self, store: KvStateMachine, log_time_ms: int = 1_000) -> None:
        self.store = store
        self.log_time_ms = log_time_ms
        self.entries: list[LogEntry] = []

    def entry(self, *commands: tuple[int, bytes], after_ms: int = 0) -> LogEntry:
        self.log_time_ms += after_ms
        entry = LogEntry(len(self.entries) + 1, 1, EntryKind.BLOCK, self.log_time_ms, encode_block(commands))
        self.entries.append(entry)
        return entry

    def apply(self, *commands: tuple[int, bytes], after_ms: int = 0) -> list[KvResult]:
        """Append one entry and return the results of its commands."""
        entry = self.entry(*commands, after_ms=after_ms)
        results = []
        position = 8
        for tag, body in commands:
            position += 8
            results.append(self.store.apply(tag, entry.payload, position, len(body), entry))
            position += len(body)
        self.store.applied(entry)
        return results

    def one(self, command: tuple[int, bytes], after_ms: int = 0) -> KvResult:
        """Append an entry with a single command."""
        return self.apply(command, after_ms=after_ms)[0]
