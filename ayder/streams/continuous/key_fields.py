"""Finds out which fields of a topic's records hold the person's key.

Erasing the user ``7`` must remove the group ``user=7``, but not the group ``shop=7``. Nothing declares which of the two is the
record key, so the records decide. The evidence is the person's own records, and the newest ones of the topic.

* A field *mirrors* the key if it equals the key in every record that has both. If no record has a key, every field does, because
  only their fields can then say whose they are.
* A field is *exclusive* if it has the person's key in all their records that have it, and in nobody else's. This also works in a
  topic whose records have been given other keys. If nobody else's record has both a key and the field, one of theirs is enough.

Rows that are keyed by a field that mirrors are erased by key. For groups, which cannot be recomputed from one person's records,
either is enough.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, NamedTuple

import attrs

from ayder.model.records import partition_of
from ayder.schemas.decoding import Codec
from ayder.schemas.errors import Undecodable
from ayder.streams.aggregation.json_rows import stored_text_of
from ayder.streams.continuous.record_search import Columns, Found, feed
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, key_paths
from ayder.streams.fields.expressions import MISSING, getter
from ayder.streams.join.windowed_join import LEFT
from ayder.streams.machine import ERASED, Batch


class KeyFields(NamedTuple):
    mirroring: set[str]
    of_groups: set[str]
    """The fields by whose value a group is the person's, or a value in a group is their key."""
    nested: set[str]
    """The fields that have had an array or an object."""
    has_evidence: bool = True
    is_assumed: bool = False
    """Whether every field counts only because no record has a key."""


def row_key_paths(spec: StreamQuery | StreamJoin, side: int) -> list[str]:
    """Return the fields of a source from which a join, or a filter with ``partition_by``, builds the keys of its rows."""
    if isinstance(spec, StreamQuery):
        return key_paths(spec)
    return spec.on.left if side == LEFT else spec.on.right


@attrs.define
class _Field:
    """What the records have shown of one field."""

    has_matched_key: bool = False
    has_differed_from_key: bool = False
    has_named_person: bool = False
    is_used_by_others: bool = False
    is_shared: bool = False
    """Whether one of the person's records has had another value, or someone else's the person's key."""
    is_nested: bool = False


class _Evidence:
    """A ``Machine`` that compares the fields of each record with its key, and with the erased keys."""

    stopped_by: str | None = None

    def __init__(self, paths: Collection[str], codecs: Sequence[Codec], keys: AbstractSet[bytes], own: Found) -> None:
        self.fields = {path: _Field() for path in paths}
        self.has_records = False
        self.has_keys = False
        self._getters = [(getter(path), field) for path, field in self.fields.items()]
        self._codecs = codecs
        self._keys = keys
        self._own = {(partition_of(record.uid), record.offset) for record in own.records}
        self._own_is_complete = own.is_complete

    def feed(self, batch: Batch) -> int:
        assert batch.keys is not None
        for index, value in enumerate(batch.values):
            if index and batch.slice_ended():
                return index
            try:
                record = None if value is ERASED else self._codecs[batch.source].decode(value)
            except Undecodable:
                continue
            if isinstance(record, dict):
                key = batch.keys[index]
                is_own = (batch.partition, batch.first_offset + index) in self._own
                self._observe(record, key, is_own=is_own or (not self._own_is_complete and key in self._keys))
        return len(batch.values)

    def _observe(self, record: dict[str, Any], key: bytes, *, is_own: bool) -> None:
        self.has_records = True
        if not key:
            return
        self.has_keys = True
        for get, field in self._getters:
            value = get(record)
            if value is MISSING or value is None:
                continue
            texts = set(texts_in(value))
            names_person = not texts.isdisjoint(self._keys)
            field.is_nested |= isinstance(value, list | dict)
            field.has_matched_key |= key in texts
            field.has_differed_from_key |= key not in texts
            field.has_named_person |= is_own and names_person
            field.is_used_by_others |= not is_own
            field.is_shared |= is_own != names_person


def texts_in(value: Any) -> Iterator[bytes]:
    """Yield a value as a key would spell it, or else everything that an array or object contains."""
    unvisited = [value]
    while unvisited:
        value = unvisited.pop()
        if isinstance(value, list):
            unvisited += value
        elif isinstance(value, dict):
            unvisited += [*value, *value.values()]
        else:
            yield stored_text_of(value).encode(errors="surrogatepass")


async def key_fields(
    paths: Collection[str],
    codecs: Sequence[Codec],
    side: int,
    *,
    keys: AbstractSet[bytes],
    own: Found,
    sample: Sequence[Columns],
    has_record_keys: bool,
) -> KeyFields:
    """Classify the fields at ``paths``. ``has_record_keys`` says whether the person's records have the erased ``keys`` here."""
    evidence = _Evidence(paths, codecs, keys, own)
    await feed(evidence, codecs, side, own.records.values())
    await feed(evidence, codecs, side, sample)
    fields = evidence.fields
    nested = {path for path, field in fields.items() if field.is_nested}
    if has_record_keys and not evidence.has_keys:
        # Once all records are gone, a group is still erased by its value, because nothing else could ever remove it.
        return KeyFields(set(paths) if evidence.has_records else set(), set(paths), nested, evidence.has_records, is_assumed=True)

    mirroring = {path for path, field in fields.items() if field.has_matched_key and not field.has_differed_from_key}
    if not has_record_keys:
        mirroring.clear()
    exclusive = {
        path for path, field in fields.items() if field.has_named_person and not (field.is_shared and field.is_used_by_others)
    }
    return KeyFields(mirroring - nested, mirroring | exclusive, nested)
