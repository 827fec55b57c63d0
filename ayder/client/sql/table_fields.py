"""Adds the fields of a topic's current schema version to the rows of a KV table that was made from that topic.

A continuous query fills such a table with Avro or Protobuf records, decoded to JSON. It keeps using the field names of the schema
version that it was created with. The leader derives a *rule* for each field that has been renamed or added since
(``schemas/versions/table_fields.py``).

For example, after ``mail`` was renamed to ``email``, the row ``{"mail": "a"}`` becomes ``{"mail": "a", "email": "a"}``. It keeps
the old name too, so that older SQL statements still work.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec
from msgspec import Raw

from ayder.client.sql.value_types import REJECTED

_decode_object: Final = msgspec.json.Decoder(dict[str, Raw]).decode
_decode_list: Final = msgspec.json.Decoder(list[Raw]).decode


class FieldRule(msgspec.Struct):
    """Says where a stored object has the value of one current field."""

    names: list[str]
    """The names under which the value may be stored. The first that the object has is used."""
    default: str | None = None
    """The field's value, as JSON, if the object has none of those names."""
    fields: dict[str, FieldRule] = {}
    """The rules for the objects in the value."""
    containers: list[str] = []
    """The containers around those objects, outermost first: ``["list", "map"]`` for a list of maps of objects."""


def with_current_fields(value: bytes, rules: Mapping[str, FieldRule]) -> bytes:
    """Apply rules to a row. Numbers keep their digits, and a value that is not a JSON object is returned unchanged."""
    return bytes(_converted(Raw(value), rules, containers=()))


def _converted(value: Raw, rules: Mapping[str, FieldRule], containers: Sequence[str]) -> Raw:
    converted: object
    try:
        if not containers:
            converted = _with_rules(_decode_object(value), rules)
        elif containers[0] == "list":
            converted = [_converted(item, rules, containers[1:]) for item in _decode_list(value)]
        else:
            converted = {key: _converted(item, rules, containers[1:]) for key, item in _decode_object(value).items()}
    except REJECTED:  # null, another branch of a union, or a record that could not be decoded
        return value
    return Raw(msgspec.json.encode(converted))


def _with_rules(stored: dict[str, Raw], rules: Mapping[str, FieldRule]) -> dict[str, Raw]:
    fields = dict(stored)
    for name, rule in rules.items():
        value = next((stored[source] for source in rule.names if source in stored), None)
        if value is None:
            if rule.default is not None:
                fields[name] = Raw(rule.default.encode())
        elif rule.fields:
            fields[name] = _converted(value, rule.fields, rule.containers)
        else:
            fields[name] = value
    return fields
