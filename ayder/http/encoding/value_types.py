"""Describes the records of a page for the typed reads of clients (``docs/internals/value-types.md``)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any, Final

from ayder.broker.reading.record_reader import Page, Slice
from ayder.broker.state.topics import Topic
from ayder.model.errors import AyderError
from ayder.model.origin import origins_of_copies
from ayder.model.records import partition_of
from ayder.schemas.registry import SchemaRegistry

Parts = Iterable[tuple[int, Sequence[Slice]]]
"""Slices, after the number of their partition."""
_UNAVAILABLE: Final = '{"spelling":"unavailable"}'


def slices_by_partition(pages: Iterable[Page]) -> Parts:
    return ((partition_of(page.uid), page.slices) for page in pages)


def value_type_fields(schemas: SchemaRegistry, topic: Topic, parts: Parts) -> dict[str, Any]:
    """Return the fields of a response with these records. Without a schema, there are none."""
    try:
        return _described(schemas, topic, parts)
    except AyderError:  # the KV store, which has the schema, is being restored; only typed reads have to fail for that
        return {"value_type": _UNAVAILABLE}


def _described(schemas: SchemaRegistry, topic: Topic, parts: Parts) -> dict[str, Any]:
    """A value does not show which kind of Avro's JSON it has, so ``other_json`` lists the records from before a change of it."""
    is_avro_json = topic.schema is not None and topic.schema.encoding == "avro-json"
    value_type = schemas.value_type(topic, is_avro_json=is_avro_json)
    if value_type is None:
        return {}
    fields: dict[str, Any] = {"value_type": value_type.text}
    other_kind = "plain-json" if is_avro_json else "avro-json"
    if any(encoding == other_kind for _, encoding in schemas.encodings(topic.topic_id)):
        positions = _written_in(other_kind, schemas, topic, parts)
        if positions and (other_type := schemas.value_type(topic, is_avro_json=not is_avro_json)):
            fields["other_json"] = other_type.text, positions
    return fields


def _written_in(encoding: str, schemas: SchemaRegistry, topic: Topic, parts: Parts) -> list[tuple[int, int]]:
    """Return the partition and offset of each record whose value was first written in this encoding."""
    encodings_of = cache(schemas.encodings)

    @cache
    def encoding_at(topic_id: int, log_time_ms: int) -> str | None:
        encodings = encodings_of(topic_id) or encodings_of(topic.topic_id)  # a dead letter's source may have been deleted
        return next((name for until_ms, name in encodings if log_time_ms < until_ms), None)

    positions = []
    for partition, slices in parts:
        for piece in slices:
            origins = origins_of_copies(piece.cached.run, piece.first, piece.last)
            log_times = piece.cached.log_times_of(piece.first, piece.last)
            first_offset = piece.cached.base_offset + piece.first
            for offset, (origin, log_time_ms) in enumerate(zip(origins, log_times, strict=True), first_offset):
                if encoding_at(*(origin or (topic.topic_id, log_time_ms))) == encoding:
                    positions.append((partition, offset))
    return positions
