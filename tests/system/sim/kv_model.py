"""A reference model of the KV store, computed from the committed log.

It is a simple, independent implementation, so that it does not share bugs with ``ayder/kv/state_machine.py``. It keeps every
version of every key, the log time of every entry and the result of every write, and serves as the specification of K-2 to
K-5, TTL-1, TTL-2, TTL-6 and TTL-7.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import NamedTuple

from ayder.kv.commands import decode_delete, decode_expire, decode_put
from ayder.kv.idempotency import _decode
from ayder.model.commands import KV_DELETE, KV_EXPIRE, KV_ONCE, KV_PUT, decode_block
from ayder.model.entries import EntryKind, LogEntry, LogIndex

__all__ = ["Held", "KeyModel"]


class Held(NamedTuple):
    """One version of a key. Version 0 means that the key does not exist."""

    version: int
    value: bytes = b""
    expires_at_ms: int = 0


NOTHING = Held(0)


class KeyModel:
    """The full history of the KV store. Pass every committed entry to ``apply``, in order."""

    def __init__(self) -> None:
        self.revision = 0
        self.items: dict[bytes, Held] = {}
        self._past: dict[bytes, tuple[list[LogIndex], list[Held]]] = {}
        self.changes: list[tuple[int, bytes, bytes, LogIndex]] = []
        """Every change as (kind, key, value, log index), at position ``revision - 1``."""
        self.written: dict[bytes, tuple[LogIndex, bytes, Held]] = {}
        """Every successful put as (log index, key, new version), by value."""
        self.met: dict[bytes, list[tuple[LogIndex, bytes, int]]] = {}
        """Every failed condition as (log index, value of the put, version found), by key."""
        self.deletes: dict[LogIndex, list[tuple[bytes, int]]] = {}
        """The deletes in each log entry as (key, revision). The revision is 0 if the key did not exist."""
        self.retries: dict[bytes, LogIndex] = {}
        """The log index of each idempotency key's first use. Runs are too short for these keys to expire."""
        self.log_times: list[int] = [0]
        self._reached: list[tuple[int, float]] = [(0, 0.0)]
        """Each log time, with the simulated time at which it was first committed."""

    def apply(self, entry: LogEntry, now: float) -> None:
        """Apply the next committed entry. ``now`` is the simulated time at which a leader first committed it."""
        assert entry.index == len(self.log_times), (entry.index, len(self.log_times))
        assert entry.log_time_ms >= self.log_times[-1], ("TTL-1: log time goes back", entry, self.log_times[-1])
        self.log_times.append(entry.log_time_ms)
        if entry.log_time_ms > self._reached[-1][0]:
            self._reached.append((entry.log_time_ms, now))
        if entry.kind is not EntryKind.BLOCK:
            return
        for tag, position, length, _ in decode_block(entry.payload):
            if tag in (KV_PUT, KV_DELETE):
                self._write(entry, tag, position, length)
            elif tag == KV_ONCE:
                once = _decode(entry.payload, position, length)
                if once.use.identity not in self.retries:
                    self.retries[once.use.identity] = entry.index
                    self._write(entry, once.tag, once.position, once.length)
            elif tag == KV_EXPIRE:
                for key, version in decode_expire(entry.payload, position, length):
                    held = self.items.get(key, NOTHING)
                    if held.version == version and 0 < held.expires_at_ms <= entry.log_time_ms:
                        self._change(3, key, NOTHING, entry.index)

    def _write(self, entry: LogEntry, tag: int, position: int, length: int) -> None:
        (self._put if tag == KV_PUT else self._delete)(entry, position, length)

    def _put(self, entry: LogEntry, position: int, length: int) -> None:
        expected, ttl_ms, key, value = decode_put(entry.payload, position, length)
        found = self._visible(key, entry.log_time_ms)
        if expected not in (-1, found.version):
            self.met.setdefault(key, []).append((entry.index, value, found.version))
            return
        held = Held(self.revision + 1, value, entry.log_time_ms + ttl_ms if ttl_ms else 0)
        assert value not in self.written, ("K-1: a put took effect twice", entry, value)
        self.written[value] = (entry.index, key, held)
        self._change(1, key, held, entry.index)

    def _delete(self, entry: LogEntry, position: int, length: int) -> None:
        expected, key = decode_delete(entry.payload, position, length)
        found = self._visible(key, entry.log_time_ms)
        done = found.version and expected in (-1, found.version)
        if done:
            self._change(2, key, NOTHING, entry.index)
        if expected in (-1, found.version):
            self.deletes.setdefault(entry.index, []).append((key, self.revision if done else 0))
        else:
            self.met.setdefault(key, []).append((entry.index, b"", found.version))

    def _change(self, kind: int, key: bytes, held: Held, index: LogIndex) -> None:
        self.revision += 1
        self.items[key] = held
        indexes, past = self._past.setdefault(key, ([], []))
        indexes.append(index)
        past.append(held)
        self.changes.append((kind, key, held.value, index))

    def _visible(self, key: bytes, log_time_ms: int) -> Held:
        held = self.items.get(key, NOTHING)
        return NOTHING if 0 < held.expires_at_ms <= log_time_ms else held

    # -- queries for the oracle ---------------------------------------------------------------------------------------
    def at(self, key: bytes, index: LogIndex) -> Held:
        """Return the version of a key that a reader sees once ``index`` is applied."""
        indexes, past = self._past.get(key, ([], []))
        place = bisect_right(indexes, index)
        held = past[place - 1] if place else NOTHING
        return NOTHING if 0 < held.expires_at_ms <= self.log_times[index] else held

    def stored_at(self, index: LogIndex) -> dict[bytes, Held]:
        """Return all keys stored at ``index``, including expired keys that have not been removed yet."""
        found = {}
        for key, (indexes, past) in self._past.items():
            place = bisect_right(indexes, index)
            if place and past[place - 1].version:
                found[key] = past[place - 1]
        return found

    def was_met(self, key: bytes, value: bytes, version: int, after: LogIndex) -> bool:
        """Return whether a condition failed against ``version`` at an index above ``after``. A delete has an empty ``value``."""
        return any(index > after and (value, version) == met for index, *met_ in self.met.get(key, ()) if (met := tuple(met_)))

    def when_reached(self, log_time_ms: int) -> float | None:
        """Return the simulated time at which committed log time first reached this value, or ``None`` if it has not."""
        place = bisect_right(self._reached, (log_time_ms, -1.0))
        return self._reached[place][1] if place < len(self._reached) else None
