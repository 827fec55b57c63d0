"""Decides what an erasure does to each row of a continuous query's table.

A row with owners (``row_owners.py``) is deleted if one of them is erased. Any other is judged by its key fields.

A row's key may consist of several fields, as in ``DE|Berlin|alice``. An old query may have cut off the end of a key that was too
long, so the last fields are looked for in the row's value. If they are not there either, the row is *unchecked*: it may belong to
anyone, so it is kept and reported, and the erasure never counts as done.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping, Sequence

from ayder.broker.state.machine import StateMachine
from ayder.broker.time_slices import TimeSlice
from ayder.kv.commands import encode_delete, encode_put, namespace_prefix
from ayder.kv.state_machine import KvEntry
from ayder.model.commands import KV_DELETE, KV_PUT
from ayder.model.erasure import Erasure
from ayder.model.owners import field_scope
from ayder.streams.continuous.erasing.row_owners import owners_key, owners_prefix
from ayder.streams.continuous.erasing.values import (
    ErasedKeys,
    ErasedOwners,
    clean_measures,
    fields_of_truncated_key,
    key_fields_of_row,
    shown_fields,
    split_key,
    stored_fields,
)
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, cuts_off_key_fields, key_paths, table_of
from ayder.streams.continuous.state_store import LogCommand, kv_command, state_pages
from ayder.streams.continuous.steps import key_of, may_be_truncated, truncate_key


class RowCleaner:
    """``in_fields`` has the erased keys of each stored field, and ``source_ids`` are the topics that the query has read."""

    def __init__(
        self,
        state: StateMachine,
        spec: StreamQuery | StreamJoin,
        erasures: Sequence[Erasure],
        in_fields: Mapping[str, ErasedKeys],
        source_ids: Collection[int],
    ) -> None:
        table = table_of(spec)
        assert table is not None
        self.unchecked = 0
        self._store = state.kv
        self._salt = state.erasures.owner_salt
        self._spec = spec
        self._table = table
        self._prefix = namespace_prefix(table.namespace)
        self._paths = key_paths(spec)
        self._owners = ErasedOwners(erasures)
        self._has_owners = bool(state.kv.page(owners_prefix(table.namespace), b"", 1, 1).entries)
        by_key = [erasure for erasure in erasures if not (erasure.key_topic_ids | erasure.scopes).isdisjoint(source_ids)]
        self._in_record_keys = ErasedKeys(by_key if spec.into.by_record_key else ())
        key_fields = spec.aggregate.group_by if isinstance(spec, StreamQuery) and spec.is_grouped else stored_fields(spec)
        self._in_key_fields = [in_fields[path] for path in key_fields]
        self._in_measures = {name: in_fields[path] for name, path in shown_fields(spec).items() if in_fields[path]}

    async def changes(self, until_revision: int | None = None) -> AsyncIterator[list[LogCommand]]:
        """Yield the commands for each row that must change. They have no effect if a user has replaced the row meanwhile.

        A deleted query gives ``until_revision``. Later rows are then someone else's, unless they have owners.
        """
        if not (self._has_owners or self._in_record_keys or any(self._in_key_fields) or self._in_measures):
            return
        time_slice = TimeSlice()
        for entries in state_pages(self._store, self._prefix):
            for entry in entries:
                if commands := self._change(entry, until_revision):
                    yield commands
                await time_slice.next_if_over()

    def _change(self, entry: KvEntry, until_revision: int | None) -> list[LogCommand]:
        key = entry.key.removeprefix(self._prefix)
        owners = self._store.get(self._owners_key(key)) if self._has_owners else None
        if owners is None or owners.version < entry.version:
            if until_revision is not None and entry.version > until_revision:
                return []
        elif owners.value:
            is_erased = self._owners.matches(owners.value)
            return [_deletion(entry), _deletion(owners)] if is_erased else []

        if self._is_erased(key, entry.value) or self._is_erased_if_cut_off(key, entry.value):
            return [_deletion(entry)]
        is_group = self._in_measures and key_fields_of_row(entry.value, self._spec) is not None
        if not is_group or (row := clean_measures(entry.value, self._in_measures)) is None:
            return []
        commands = [(KV_PUT, encode_put(entry.key, row, entry.version, self._table.ttl_ms))]
        if until_revision is not None:  # an empty list of owners says that the new version is still the query's
            commands.append(kv_command(self._owners_key(key), b"", self._table.ttl_ms))
        return commands

    def _owners_key(self, key: bytes) -> bytes:
        return owners_key(self._salt, self._table.namespace, key)

    def _is_erased(self, key: bytes, value: bytes) -> bool:
        if self._spec.into.by_record_key:
            return self._in_record_keys.matches(key)
        if not any(self._in_key_fields):
            return False
        if self._paths:
            parts = split_key(key) if len(self._paths) > 1 else [key]
            return any(part and erased.matches(part) for part, erased in zip(parts, self._in_key_fields, strict=False))
        values = key_fields_of_row(value, self._spec) or ()  # a group or a join has them in its row
        return any(erased.matches_any(value) for value, erased in zip(values, self._in_key_fields, strict=False))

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


def _deletion(entry: KvEntry) -> LogCommand:
    return KV_DELETE, encode_delete(entry.key, entry.version)


def in_declared_fields(spec: StreamQuery | StreamJoin, writer: bytes, erasures: Sequence[Erasure]) -> dict[str, list[Erasure]]:
    """Return the erasures that name each of a query's stored fields."""
    return {
        path: [erasure for erasure in erasures if erasure.owned and field_scope(writer, path) in erasure.owned.scopes]
        for path in stored_fields(spec)
    }
