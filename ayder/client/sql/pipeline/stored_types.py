"""Keeps the column types of a pipeline's source and tables in the KV store, so that they survive a restart.

Types are written in the same transaction as the first rows that were computed with them. The source's key is ``GROUP/SOURCE``,
where ``GROUP`` is the pipeline's consumer group. Each table has a key of its own, ``GROUP/SOURCE/kv.NAME``. Its types cannot
share the source's key, because release 0.9.0 would take them for fields of the source.
"""

from __future__ import annotations

import json
from typing import Any, Final

from ayder.client.kv_entries import get_call
from ayder.client.requests.plans import Plan
from ayder.client.requests.retry_policy import RetryPolicy
from ayder.client.sql.column_types import Fields

NAMESPACE: Final = "ayder.sql"


class StoredTypes:
    """The types under one key."""

    def __init__(self, key: str) -> None:
        self.fields: Fields = {}
        """The types in use. The pipeline clears them for a new group, because the stored ones belong to a deleted group."""
        self._key = key
        self._in_store: Fields = {}
        """The value of the key when it was last read or written."""
        self._version = 0
        """The version of that value, for compare-and-swap. It is 0 if the key does not exist."""

    def load(self, policy: RetryPolicy) -> Plan[None]:
        """Read the stored types. A ``Plan`` is a generator that yields its requests for the caller to perform."""
        entry = yield from policy.execute(get_call(f"/kv/{NAMESPACE}", self._key))
        if entry:
            self.note_stored(json.loads(entry.value), version=entry.cas)
        else:
            self.note_stored({}, version=0)

    def has(self, fields: Fields) -> bool:
        """Return whether these types are both in use and stored, so that they need not be written."""
        return fields == self.fields == self._in_store

    def put(self, fields: Fields) -> dict[str, Any]:
        """Return the operation that stores these types. It fails if another process has stored others since ``load``."""
        return {"put": {"namespace": NAMESPACE, "key": self._key, "json": fields, "cas": self._version}}

    def note_stored(self, fields: Fields, version: int) -> None:
        self.fields = fields
        self._in_store = fields
        self._version = version
