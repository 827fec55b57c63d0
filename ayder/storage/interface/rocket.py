"""The protocols for the records of rocket topics. They are internal, because rocket has one backend and no plug-ins.

Every method runs on the event loop and never blocks. Epochs and idempotency keys belong to the broker (``broker/rocket``).
Times are log times in milliseconds, and the *size* of a record is that of its value and key.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Protocol

from ayder.model.cached_runs import CachedRun
from ayder.model.resources import Use


class RocketRecords(Protocol):
    """One partition's records. Offsets increase by one and are never reused."""

    next_offset: int
    log_start_offset: int
    bytes_taken: int
    """Total size of the records since offset 0, of which ``bytes_before_start`` have been dropped."""
    bytes_before_start: int
    ttl_ms: int
    """How long a record is retained, or 0 for no limit."""
    max_bytes: int
    """The total size of the records that are retained, or 0 for no limit."""

    def append_value(self, value: bytes, now_ms: int, key: bytes = b"", headers: bytes = b"") -> int:
        """Append one record and return its offset. Raises ``AyderError`` (memory_full, payload_too_large)."""

    def append_fields(self, fields: list[bytes], now_ms: int) -> int:
        """Append records that are known to fit, given as value, key and headers in turn. Return the offset of the first."""

    def add_run(self, data: bytes, now_ms: int) -> tuple[int, int]:
        """Append an encoded batch after ``RocketBackend.reserve``, and return its base offset and count."""

    def correct_timestamps(self, correction_ms: int) -> None:
        """Set the milliseconds that are added to log time to give the timestamps of new records."""

    def find(self, offset: int) -> CachedRun | None:
        """Return the batch of records that contains ``offset``, or ``None`` if that offset is not retained."""

    def log_time_of(self, offset: int) -> int:
        """Return the time at which a retained record arrived."""

    def offset_at_time(self, time_ms: int) -> int:
        """Return the first offset that arrived at or after ``time_ms``, or ``next_offset`` if there is none."""

    def expire(self, now_ms: int) -> None:
        """Enforce ``ttl_ms`` and ``max_bytes`` as of ``now_ms``."""

    def delete_before(self, offset: int) -> tuple[int, int]:
        """Drop the records before ``offset``, and return their count and their size."""

    def erase(self, offset: int, keys: Collection[bytes]) -> int:
        """Empty the records with these keys in the first batch at or after ``offset``. Return the offset that follows it."""

    def end(self) -> None:
        """Drop all records for good, and release their memory."""


class RocketBackend(Protocol):
    """Creates the records of each rocket partition, and enforces the memory limit that they share."""

    limit_bytes: int
    used_bytes: int
    """The memory in use. The broker adds that of its idempotency keys."""
    key_bytes: int
    """The part of ``used_bytes`` that those keys take."""
    refused: int
    """The number of requests that were rejected because memory was full."""
    max_overhead_bytes: int
    """The most memory that a record can need beyond its own bytes."""

    def new_records(self, uid: int) -> RocketRecords:
        """Return the empty records of the partition ``uid``."""

    def use(self) -> Use:
        """Return how full the memory is, with a remedy that suits what fills it."""

    def has_space(self, size_bytes: int) -> bool:
        """Return whether ``size_bytes`` more would stay within the limit."""

    def reserve(self, runs: Sequence[tuple[Any, bytes]], extra_bytes: int, now_ms: int) -> None:
        """Reserve memory for encoded batches, each paired with the result of ``new_records`` that will receive it.

        ``extra_bytes`` are reserved too. Raises like ``RocketRecords.append_value``, and then no retained record was dropped.
        """
