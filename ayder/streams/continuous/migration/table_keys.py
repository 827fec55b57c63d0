"""Moves table rows from the keys that earlier rules gave them, so that no outdated row stays beside the current one.

A row is moved only if its own fields give its present key by the earlier rules. Rows that users or other queries have written
to the same namespace therefore stay where they are.

The row of a query that selects other fields than those of its key cannot be recognised that way. It is deleted when the next
record with that key arrives (``MigratedCopyingQuery``).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from ayder.kv.commands import namespace_prefix
from ayder.kv.state_machine import KvStateMachine
from ayder.schemas.decoding import Codec, Decode, JsonCodec
from ayder.schemas.errors import Undecodable
from ayder.streams.aggregation.json_rows import stored_text_of, text_of
from ayder.streams.continuous.copying_query import CopyingQuery
from ayder.streams.continuous.group_rows import GroupRows
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, cuts_off_key_fields, key_paths, table_of
from ayder.streams.continuous.state_store import state_pages
from ayder.streams.continuous.steps import Effects, key_of, table_key_of, table_key_of_fields, truncate_key
from ayder.streams.fields.expressions import MISSING, getter

_NO_KEYS: Final = (b"", b"")


def may_have_former_keys(spec: StreamQuery | StreamJoin) -> bool:
    return table_of(spec) is not None and not spec.into.by_record_key and (spec.rules_version == 1 or cuts_off_key_fields(spec))


def moved_rows(store: KvStateMachine, spec: StreamQuery | StreamJoin) -> Iterator[Effects]:
    """Yield the changes for each page of the table. Commit each before taking the next. May raise ``KvDamaged``."""
    table = table_of(spec)
    if table is None or not may_have_former_keys(spec):
        return
    prefix = namespace_prefix(table.namespace)
    keys = _RowKeys(spec)
    # Of several rows for one key, such as 7, 7.0 and 7.00, the one that was written last remains. Moving a row gives it a new
    # version, so its original one is kept here.
    moved_versions: dict[bytes, int] = {}

    for entries in state_pages(store, prefix):
        effects = Effects()
        for entry in entries:
            key = entry.key.removeprefix(prefix)
            former_key, new_key = keys.of(entry.value)
            if key != former_key or key == new_key:
                continue
            effects.table[key] = None
            twin = store.get(prefix + new_key)
            if entry.version > moved_versions.get(new_key, 0 if twin is None else twin.version):
                moved_versions[new_key] = entry.version
                effects.table[new_key] = entry.value
        yield effects


class _RowKeys:
    """Derives a row's former key and its key by today's rules from its value."""

    def __init__(self, spec: StreamQuery | StreamJoin) -> None:
        self._spec = spec
        self._codec = JsonCodec(Decode())
        self._getters = {path: getter(path) for path in key_paths(spec)}

    def of(self, value: bytes) -> tuple[bytes, bytes]:
        """Return both keys. They are empty if the row lacks the fields."""
        try:
            row = self._codec.decode(value)
        except Undecodable:
            return _NO_KEYS
        match row:
            case {"key_parts": [*parts]} if isinstance(self._spec, StreamJoin):
                new_key = table_key_of(key_of(list(map(stored_text_of, parts))).encode())
                return _former_key(parts, self._spec), new_key
            case {**fields} if self._getters:
                return self._of_copy(fields)
            case {"group": {**group}, "window": {"start_ms": int(start_ms)}}:
                return self._of_group(group, start_ms)
            case {"group": {**group}}:
                return self._of_group(group, start_ms=None)
        return _NO_KEYS

    def _of_group(self, group: dict[Any, Any], start_ms: int | None) -> tuple[bytes, bytes]:
        if isinstance(self._spec, StreamJoin) or not group or list(group) != list(self._spec.aggregate.group_by):
            return _NO_KEYS
        text = key_of([f"{path}={text_of(value)}" for path, value in group.items()])
        if start_ms is not None:
            text += f"@{start_ms}"
        return truncate_key(text.encode()), GroupRows(self._spec).table_key(tuple(group.values()), start_ms)

    def _of_copy(self, row: dict[Any, Any]) -> tuple[bytes, bytes]:
        # A selected field is named by its whole path, as in {"user.id": 7}.
        values = [row[path] if path in row else get(row) for path, get in self._getters.items()]
        if any(value is MISSING or value is None for value in values):
            return _NO_KEYS
        texts = list(map(stored_text_of, values))
        new_key = table_key_of_fields(texts) if len(texts) > 1 else table_key_of(texts[0].encode())
        return _former_key(values, self._spec), new_key


def _former_key(values: Sequence[Any], spec: StreamQuery | StreamJoin) -> bytes:
    """Return the table key that the rules of ``spec`` gave to a copy or a pair with these key fields."""
    spell = text_of if spec.rules_version == 1 else stored_text_of
    return truncate_key(key_of(list(map(spell, values))).encode())


class MigratedCopyingQuery(CopyingQuery):
    """A ``CopyingQuery`` that deletes a row's former key whenever it writes the row."""

    def __init__(self, spec: StreamQuery, codec: Codec) -> None:
        super().__init__(spec, codec)
        self._stored_spec = spec
        self._former_keys: list[bytes] = []

    def _table_key(self, key: bytes, key_values: list[Any], key_texts: list[str]) -> bytes | None:
        table_key = super()._table_key(key, key_values, key_texts)
        if table_key is not None and key:  # an empty key was "all", which now belongs to that text alone
            self._former_keys.append(_former_key(key_values, self._stored_spec))
        return table_key

    def take(self) -> Effects:
        effects = super().take()
        for key in self._former_keys:
            effects.table.setdefault(key, None)  # usually it is the row's current key too
        self._former_keys.clear()
        return effects
