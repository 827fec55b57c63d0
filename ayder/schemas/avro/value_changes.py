"""Finds the stored Avro values that a new schema version would change, so that its registration can warn of them.

A compatible change can still alter values. If a ``long`` field becomes a ``float``, for example, large numbers are rounded. This
module writes sample values with an old version, and compares how they are decoded today with how the new version decodes them.
``schemas/versions/value_changes.py`` calls it for each old version.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.avro.names import definitions
from ayder.schemas.avro.samples import boundary_samples
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.changed_value import Change, changed, unreadable
from ayder.schemas.errors import SchemaRefused, Undecodable


def avro_changes(reader_text: str, writer_text: str, latest_text: str, max_values: int) -> Iterator[Change]:
    """Yield the changes that the new version, ``reader_text``, makes to values of the old version ``writer_text``.

    Its results are compared with two baselines: the writer's own, and that of the latest registered version. The second shows
    changed defaults and aliases of fields that the writer lacks. ``max_values`` limits the total size of the samples.
    """
    try:
        reader = AvroCodec(reader_text, writer_schema_text=writer_text)
        baselines = [AvroCodec(writer_text, writer_schema_text=writer_text)]
        if latest_text != writer_text:
            baselines.append(AvroCodec(latest_text, writer_schema_text=writer_text))
    except SchemaRefused as error:
        yield unreadable("$", error)
        return

    aliases = _field_aliases(checked_schema(reader_text))
    for sample in boundary_samples(checked_schema(writer_text), max_values):
        for baseline in baselines:
            try:
                before = baseline.decode(sample)
            except Undecodable:
                continue  # it is unreadable already, so the new version is not the cause
            try:
                after = reader.decode(sample)
            except Undecodable as error:
                yield unreadable(error.path or "$", error)
            else:
                yield from _differences("$", before, after, aliases)


def _field_aliases(schema: Any) -> dict[str, list[str]]:
    """Return the aliases of each field name, from all records of a schema."""
    aliases = defaultdict[str, list[str]](list)
    for definition in definitions(schema).values():
        for field in definition.get("fields", ()):
            aliases[field["name"]] += field.get("aliases", ())
    return aliases


def _differences(path: str, before: object, after: object, aliases: dict[str, list[str]]) -> Iterator[Change]:
    """Yield the parts of a decoded value that differ. A field that was only added, removed or renamed is no difference."""
    if before == after:
        return
    if isinstance(before, dict) and isinstance(after, dict):
        for name, value in after.items():
            possible_names = (name, *aliases.get(name, ()))
            former_name = next((possible for possible in possible_names if possible in before), None)
            if former_name is not None:
                yield from _differences(f"{path}.{name}", before[former_name], value, aliases)
    elif isinstance(before, list) and isinstance(after, list) and len(before) == len(after):
        for item_before, item_after in zip(before, after, strict=True):
            yield from _differences(f"{path}.*", item_before, item_after, aliases)
    elif repr(before) != repr(after):  # a default may be NaN, which is not equal to itself
        yield changed(path, before, after)
