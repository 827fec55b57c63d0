"""Decodes Avro payloads, binary or JSON, to plain values.

Owns: the use of the compiled library fastavro. Must not know: where schemas come from, queries.

fastavro reads the bytes by a schema that has only their layout. Schema resolution (``resolution.py``) and the plain form of each
type (``logical_types.py``) are ours, and the same for both encodings and for defaults:

* ``bytes`` and ``fixed`` become Base64 text; ``decimal`` an exact ``Decimal``; ``uuid`` text;
* ``timestamp-*`` becomes RFC 3339 text in UTC, ``local-timestamp-*`` the same without zone; ``date`` and ``time-*`` ISO 8601;
* ``duration`` becomes ``{"months", "days", "milliseconds"}``; everything else stays what it is.

In JSON payloads a union's value may be written as in the specification, ``{"type": value}``, or as the bare value.
Source: Avro specification 1.12, "Data Serialization".
"""

from __future__ import annotations

import io
from collections.abc import Mapping, Sequence
from typing import Any

import fastavro
from fastavro.schema import parse_schema

from ayder.schemas.avro.from_json import JsonReader
from ayder.schemas.avro.names import kind_of
from ayder.schemas.avro.payload_limit import LimitedReader, max_reads
from ayder.schemas.avro.resolution import Layout, Resolution
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.confluent import without_header
from ayder.schemas.decoding import STRICT, Encoding, Framing, ReadOptions
from ayder.schemas.errors import SchemaRefused, Undecodable, binary_fault, json_of

__all__ = ["AvroCodec"]


class AvroCodec:
    """Decodes payloads of one schema. ``decode`` is synchronous and keeps no state between calls."""

    def __init__(
        self,
        schema_text: str,
        *,
        encoding: Encoding = "binary",
        writer_schema_text: str | None = None,
        apply_defaults: bool = False,
        framing: Framing = "none",
        field_aliases: Mapping[str, Sequence[str]] | None = None,
        options: ReadOptions = STRICT,
    ) -> None:
        """``schema_text`` is the reader's schema, and the writer's too unless that is given.

        ``field_aliases``: more aliases for fields of the outermost record. ``apply_defaults``: a field that a JSON payload lacks
        takes its default. Fields that the writer's schema lacks always do. Raises ``SchemaRefused``.
        """
        reader = checked_schema(schema_text)
        if field_aliases:
            _add_aliases(reader, field_aliases)
        writer = reader if writer_schema_text is None else checked_schema(writer_schema_text)
        self._framed = framing == "confluent"
        self._json = encoding == "json"
        resolution = Resolution(reader, reader, {}, lenient=options.released)
        defaults = JsonReader(reader, resolution.tag, apply_defaults=True)  # refuses defaults of another type
        if writer is not reader:
            plain = _plain_defaults(resolution, defaults)
            resolution = Resolution(reader, writer, plain, lenient=options.released)
        self._resolution = resolution
        self._from_json = JsonReader(writer, resolution.tag, apply_defaults=apply_defaults, strict=not options.unknown_fields)
        try:
            layout = Layout(resolution, writer).schema
            self._max_reads = max_reads(layout)
            # A record of one field: of any other type fastavro would parse the schema again with each payload.
            self._layout = _strict(parse_schema({"type": "record", "name": "top", "fields": [{"name": "v", "type": layout}]}))
        except Exception as error:  # fastavro's errors have no common base; ``checked_schema`` has found all others
            raise SchemaRefused(str(error) or type(error).__name__) from error

    def decode(self, payload: bytes) -> Any:
        """The payload as plain values. Raises ``Undecodable``."""
        if self._framed:
            payload = without_header(payload)
        value = self._from_json.read(json_of(payload), len(payload)) if self._json else self._read(payload)
        try:
            return self._resolution.present(value)
        except (ArithmeticError, ValueError) as error:
            raise Undecodable(f"its type has no such value: {error}") from error

    def _read(self, payload: bytes) -> Any:
        source: Any = io.BytesIO(payload) if len(payload) <= self._max_reads else LimitedReader(payload, self._max_reads)
        try:
            found: Any = fastavro.schemaless_reader(source, self._layout, None, return_record_name=bool(self._resolution.tagged))
        except Exception as error:  # EOFError, IndexError, UnicodeDecodeError and others, by payload
            raise Undecodable(binary_fault(payload, error, is_framed=self._framed)) from error
        if source.tell() != len(payload):
            rest = f"{len(payload) - source.tell()} bytes follow the value"
            raise Undecodable(binary_fault(payload, ValueError(rest), is_framed=self._framed))
        return found["v"]


def _add_aliases(record: Any, aliases: Mapping[str, Sequence[str]]) -> None:
    """Give fields of a record more aliases. Raises ``SchemaRefused``."""
    fields = {field["name"]: field for field in record["fields"]} if kind_of(record) == "record" else {}
    for name, spellings in aliases.items():
        if name not in fields:
            raise SchemaRefused(f"the schema has no field {name!r}", "field_aliases")
        for spelling in spellings:
            if spelling in fields and spelling != name:
                raise SchemaRefused(f"{spelling!r} is a field of its own, not {name!r}", "field_aliases")
        fields[name]["aliases"] = [*fields[name].get("aliases", ()), *spellings]


def _strict(parsed: Any) -> Any:
    """A schema as fastavro parsed it, with symbols and branches in dictionaries: in a list it would accept the index -1."""
    named = {name: _strict_type(one, {}) for name, one in parsed["__named_schemas"].items() if one["type"] in ("enum", "fixed")}
    records = {name: _strict_type(one, named) for name, one in parsed["__named_schemas"].items() if name not in named}
    return {**_strict_type(parsed, named), "__named_schemas": named | records}


def _strict_type(parsed: Any, named: Mapping[str, Any]) -> Any:
    """A branch that is the name of an enum or fixed becomes its definition: fastavro returns names together with their value."""
    if isinstance(parsed, list):
        branches = (named.get(branch, branch) if isinstance(branch, str) else branch for branch in parsed)
        return {"type": "union", **{number: _strict_type(branch, named) for number, branch in enumerate(branches)}}
    if not isinstance(parsed, dict) or isinstance(parsed.get("symbols"), dict):
        return parsed
    strict = {**parsed, **{part: _strict_type(parsed[part], named) for part in ("items", "values") if part in parsed}}
    if "symbols" in parsed:
        strict["symbols"] = dict(enumerate(parsed["symbols"]))
    if "fields" in parsed:
        strict["fields"] = [{**field, "type": _strict_type(field["type"], named)} for field in parsed["fields"]]
    return strict


def _plain_defaults(own: Resolution, reader: JsonReader) -> dict[int, Any]:
    """The default of each field of the reader's schema as a plain value, by the identity of the field."""
    plain = {}
    for field, base in reader.base_defaults().items():
        present = own.fields[field]
        try:
            plain[field] = base if present is None else present(base)
        except (ArithmeticError, ValueError) as error:
            raise SchemaRefused(f"a default is no value of its type: {error}") from error
    return plain
