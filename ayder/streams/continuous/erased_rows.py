"""Decides what an erasure does to each row of a continuous query's table.

A row's key may consist of several fields, as in ``DE|Berlin|alice``. An old query may have cut off the end of a key that was too
long, so the last fields are looked for in the row's value. If they are not there either, the row is *unchecked*: it may belong to
anyone, so it is kept and reported, and the erasure never counts as done.
"""

from __future__ import annotations

from collections.abc import Mapping

from ayder.kv.commands import encode_delete, encode_put, namespace_prefix
from ayder.kv.state_machine import KvEntry
from ayder.model.commands import KV_DELETE, KV_PUT
from ayder.streams.continuous.erased_values import (
    ErasedKeys,
    clean_measures,
    fields_of_truncated_key,
    key_fields_of_row,
    shown_fields,
    split_key,
    stored_fields,
)
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, cuts_off_key_fields, key_paths, table_of
from ayder.streams.continuous.state_store import LogCommand
from ayder.streams.continuous.steps import key_of, may_be_truncated, truncate_key
from ayder.streams.fields.field_names import field_names


class RowCleaner:
    """``in_record_keys`` has the keys that are erased from the query's source, and ``in_fields`` those of each stored field."""

    def __init__(self, spec: StreamQuery | StreamJoin, in_record_keys: ErasedKeys, in_fields: Mapping[str, ErasedKeys]) -> None:
        table = table_of(spec)
        assert table is not None
        self.unchecked = 0
        self._spec = spec
        self._table = table
        self._paths = key_paths(spec)
        self._in_record_keys = in_record_keys
        key_fields = spec.aggregate.group_by if isinstance(spec, StreamQuery) and spec.is_grouped else stored_fields(spec)
        self._in_key_fields = [in_fields[path] for path in key_fields]
        self._names = field_names(key_fields)
        self.in_measures = {name: in_fields[path] for name, path in shown_fields(spec).items() if in_fields[path]}

    def change(self, entry: KvEntry) -> LogCommand | None:
        """Return the command that cleans a row, if it needs one. It has no effect if a user has replaced the row meanwhile."""
        key = entry.key.removeprefix(namespace_prefix(self._table.namespace))
        if self._is_erased(key, entry.value) or self._is_erased_if_cut_off(key, entry.value):
            return KV_DELETE, encode_delete(entry.key, entry.version)
        row = clean_measures(entry.value, self.in_measures) if self.in_measures else None
        return None if row is None else (KV_PUT, encode_put(entry.key, row, entry.version, self._table.ttl_ms))

    def _is_erased(self, key: bytes, value: bytes) -> bool:
        if self._spec.into.by_record_key:
            return self._in_record_keys.matches(key)
        if self._paths:
            parts = split_key(key) if len(self._paths) > 1 else [key]
            return any(part and erased.matches(part) for part, erased in zip(parts, self._in_key_fields, strict=False))
        values = key_fields_of_row(value, self._names)  # a group or a join has them in its row
        return any(erased.matches_any([value]) for value, erased in zip(values, self._in_key_fields, strict=False))

    def _is_erased_if_cut_off(self, key: bytes, value: bytes) -> bool:
        if not cuts_off_key_fields(self._spec) or not may_be_truncated(key) or not any(self._in_key_fields):
            return False
        fields = fields_of_truncated_key(key, value, self._paths)
        if any(field and erased.matches(field.encode()) for field, erased in zip(fields, self._in_key_fields, strict=False)):
            return True
        # A truncated key ends in a digest of the whole key, so only the right fields can reproduce it.
        if truncate_key(key_of(fields).encode()) != key:
            self.unchecked += 1
        return False
