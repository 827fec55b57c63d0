"""When a job became due, according to its record."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime

from ayder.client.records import Record


def due_at(record: Record) -> float:
    """Return the Unix time at which a job's delay ends."""
    if deliver_at := record.headers.get("ayder-deliver-at"):
        with suppress(ValueError):
            return datetime.fromisoformat(deliver_at).timestamp()
    if delay_ms := record.headers.get("ayder-deliver-after-ms"):
        with suppress(ValueError):
            return (record.timestamp_ms + int(delay_ms)) / 1000
    return record.timestamp_ms / 1000


def first_due_at(record: Record) -> float:
    """Return the Unix time at which a job was first due. For a redriven job, that is the time of the redrive."""
    sent_at = record.timestamp_ms / 1000
    return max(due_at(record), sent_at) if record.headers else sent_at
