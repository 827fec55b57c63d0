"""Gives the rows of a query's step their owners (``model/owners.py``).

A record names them in a header. A table has no headers, so a row's owners are an internal KV key, which is written just after
the row. They apply only while that key is newer than the row, because a client may replace the row.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Final

from ayder.kv.commands import ROW_OWNERS, namespace_prefix
from ayder.model.owners import NONCE_BYTES, digest_of, field_scope, owner_of, owners_of_copy, sealed
from ayder.model.runs import encode_headers
from ayder.streams.continuous.erasing.values import shown_values, stored_fields
from ayder.streams.continuous.spec import IntoKv, StreamJoin, StreamQuery, is_grouped, key_paths
from ayder.streams.continuous.state_store import LogCommand, kv_command
from ayder.streams.continuous.steps import LateCopy, OutRow, SourceRecord

_sources_of: Final = attrgetter("sources")


def owners_prefix(namespace: str) -> bytes:
    """Return the prefix of the KV keys with the owners of a table's rows."""
    return namespace_prefix(ROW_OWNERS) + namespace_prefix(namespace)


def owners_key(salt: bytes, namespace: str, row_key: bytes) -> bytes:
    """The row's key is hashed, because it may be erased."""
    return owners_prefix(namespace) + digest_of(salt, row_key)


def needs_salt(spec: StreamQuery | StreamJoin) -> bool:
    """Return whether a query's rows have owners even if its records have none."""
    return isinstance(spec, StreamJoin) or spec.is_grouped or bool(key_paths(spec))


class RowOwners:
    """Serves one step. ``topic_ids`` has the topic of each source, and without a ``salt`` no row gets owners."""

    def __init__(self, salt: bytes, spec: StreamQuery | StreamJoin, writer: bytes, topic_ids: Mapping[int, int]) -> None:
        self.salt = salt
        self._spec = spec
        self.topic_ids = topic_ids
        self._scopes = {path: field_scope(writer, path) for path in stored_fields(spec)} if is_grouped(spec) else {}

    def of_rows(self, rows: Sequence[OutRow]) -> list[bytes]:
        """Return the encoded headers that name the owners of each row. A group's row must still be JSON."""
        if self._scopes:
            return self._sealed([self._shown_by(row.value) for row in rows])
        if not any(map(_sources_of, rows)):
            return [b""] * len(rows)
        return self._sealed([self._inherited(row.sources, row.has_record_key) for row in rows])

    def _shown_by(self, row: bytes) -> bytes:
        owners = [owner_of(self.salt, self._scopes[path], text) for path, text in shown_values(row, self._spec)]
        return b"".join(owners) or owner_of(self.salt, 0, b"")

    def of_late(self, copy: LateCopy) -> bytes:
        """Return the encoded headers that name the owners of a late record's copy."""
        key = copy.record.key
        headers = copy.record.headers
        encoded = headers if isinstance(headers, bytes) else encode_headers(headers)
        return self._sealed([self._inherited([(copy.source, key, encoded)], keeps_key=True)])[0]

    def table_commands(self, table: IntoKv, sources: Mapping[bytes, Sequence[SourceRecord] | None]) -> Iterator[LogCommand]:
        """Yield the commands for ``Effects.table_sources``, which must follow those for the rows."""
        for key, records in sources.items() if self.salt else ():
            owners = None if records is None else self._inherited(records, keeps_key=False)
            yield kv_command(owners_key(self.salt, table.namespace, key), owners, table.ttl_ms)

    def _inherited(self, sources: Sequence[SourceRecord], keeps_key: bool) -> bytes:
        owners = b""
        for side, key, headers in sources:
            owners += owners_of_copy(self.salt, self.topic_ids[side], key, headers, keeps_key=keeps_key)
        return owners

    def _sealed(self, owners: Sequence[bytes]) -> list[bytes]:
        return sealed(self.salt, secrets.token_bytes(NONCE_BYTES), owners) if self.salt else [b""] * len(owners)
