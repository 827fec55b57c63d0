"""Codecs of registered schemas, by name or by the schema id in each value; and whether a schema may follow another.

Owns: which schema decodes a value. Must not know: how the registry is stored.

A value in Confluent framing has the id of the schema it was written with. Avro resolves that schema against the reader's.
Protobuf decodes with the reader's, because its fields are numbered, but needs the writer's to know which message a value is. A
value whose id the registry does not know is decoded with the reader's schema alone: the id may come from another registry.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.avro.validation import checked_schema
from ayder.schemas.compatibility import Compatibility, avro_reasons, protobuf_reasons
from ayder.schemas.confluent import schema_id_of
from ayder.schemas.decoding import STRICT, Codec, Decode, Encoding, ReadOptions
from ayder.schemas.errors import SchemaRefused, Undecodable
from ayder.schemas.protobuf import ProtobufCodec
from ayder.schemas.subjects import Registered, SchemaContent

__all__ = [
    "CodecBySchemaId", "Schemas", "avro_codec", "codec_of", "demand_no_writer_schema", "is_slow", "protobuf_codec",
    "reasons_between", "written_with",
]  # fmt: skip

_MAX_SCHEMA_IDS: Final = 64
"""Of the values of one source: each needs a codec."""


class Schemas(Protocol):
    """Finds registered schemas. Synchronous; raises ``AyderError`` (storage_damaged)."""

    def find(self, name: str, version: int | None) -> Registered | None:
        """A version of a schema, or the latest; ``None`` if there is none."""
        ...

    def with_id(self, number: int) -> Registered | None:
        """The version with this id; ``None`` if there is none."""
        ...


def codec_of(
    found: Registered, decode: Decode, encoding: Encoding, options: ReadOptions = STRICT, *, writer: bytes | None = None
) -> Codec:
    """The codec of a registered version, with the options in ``decode``. ``writer``: see ``protobuf_codec``.

    Raises ``SchemaRefused``.
    """
    content = found.content
    if content.type == "avro":
        return avro_codec(content.text, decode, encoding, options)
    message_name = decode.message or (None if decode.framing == "confluent" else content.message)
    return protobuf_codec(content.compiled, decode, encoding, message_name, options, writer=writer)


def avro_codec(
    schema_text: str, decode: Decode, encoding: Encoding, options: ReadOptions = STRICT, *, writer_text: str | None = None
) -> Codec:
    """A codec of this reader's schema, with the options in ``decode``. ``writer_text`` goes before that in ``decode``.

    Raises ``SchemaRefused``.
    """
    aliases = decode.field_aliases
    if decode.message is not None or any(isinstance(given, str) for given in aliases.values()):
        raise SchemaRefused("message is for Protobuf, and field_aliases of an Avro schema are lists of other spellings")
    return AvroCodec(
        schema_text,
        encoding=encoding,
        writer_schema_text=decode.writer_schema_text if writer_text is None else writer_text,
        apply_defaults=decode.apply_defaults,
        framing=decode.framing,
        field_aliases={name: given for name, given in aliases.items() if not isinstance(given, str)},
        options=options,
    )


def protobuf_codec(
    descriptor_set: bytes,
    decode: Decode,
    encoding: Encoding,
    message_name: str | None,
    options: ReadOptions = STRICT,
    *,
    writer: bytes | None = None,
) -> Codec:
    """A codec of this compiled schema, with the options in ``decode``. ``writer``: the compiled schema of framed values.

    Raises ``SchemaRefused``.
    """
    demand_no_writer_schema(decode)
    return ProtobufCodec(
        descriptor_set,
        message_name=message_name,
        encoding=encoding,
        apply_defaults=decode.apply_defaults,
        field_aliases=decode.field_aliases,
        framing=decode.framing,
        writer_descriptor_set=writer,
        options=options,
    )


def demand_no_writer_schema(decode: Decode) -> None:
    """Raises ``SchemaRefused`` if a writer's schema is given, which only Avro resolves."""
    if decode.writer_schema_text is not None:
        raise SchemaRefused("writer_schema_text is for Avro")


def written_with(
    writer: Registered,
    decode: Decode,
    encoding: Encoding,
    reader_text: str | None,
    kind: str,
    options: ReadOptions = STRICT,
) -> Codec:
    """The codec of values that were written with ``writer``, for the Avro schema ``reader_text`` (``None``: the same schema).

    Raises ``SchemaRefused``.
    """
    if writer.content.type != kind:
        raise SchemaRefused(f"schema {writer.id} is {writer.content.type}, not {kind}")
    if kind != "avro" or reader_text is None:
        return codec_of(writer, decode, encoding, options)
    return avro_codec(reader_text, decode, encoding, options, writer_text=writer.content.text)


def is_slow(codec: Codec | None, value: bytes) -> bool:
    """Whether decoding this value may take too long for the event loop. The work of most codecs is bounded by its size."""
    return isinstance(codec, (ProtobufCodec, CodecBySchemaId)) and codec.is_slow(value)


class CodecBySchemaId:
    """Decodes each value with the codec of the schema id it has."""

    def __init__(
        self, schemas: Schemas, make: Callable[[Registered], Codec], unknown: Codec | None, reader_text: str | None = None
    ) -> None:
        """``unknown``: decodes values whose id is not registered. ``reader_text``: the other schema that ``make`` reads."""
        self._schemas = schemas
        self._make = make
        self._unknown = unknown
        self.reader_text = reader_text
        self._codecs: dict[int, Codec] = {}
        self._refusals: dict[int, str] = {}
        """Why a registered schema has no codec. Finding that out takes as long as building one."""

    def decode(self, value: bytes, /) -> object:
        """See ``Codec``."""
        number = schema_id_of(value)
        return (self._codecs.get(number) or self._new(number)).decode(value)

    def is_slow(self, value: bytes) -> bool:
        """Whether the codec of this value has yet to be built, or is slow for it."""
        try:
            number = schema_id_of(value)
        except Undecodable:
            return False
        return self.unbuilt(number) is not None or is_slow(self._codecs.get(number), value)

    def unbuilt(self, number: int) -> Registered | None:
        """The schema with this id, if its codec has yet to be built. An id that is not registered gets ``unknown`` here."""
        if number in self._codecs or number in self._refusals or len(self._codecs) >= _MAX_SCHEMA_IDS:
            return None
        found = self._schemas.with_id(number)
        if found is None and self._unknown is not None:
            self._codecs[number] = self._unknown
        return found

    def build(self, found: Registered) -> None:
        """Build the codec of an ``unbuilt`` schema. It does not read the registry, so it may run in a thread."""
        try:
            self._codecs[found.id] = self._make(found)
        except SchemaRefused as refused:
            self._refusals[found.id] = f"schema {found.id}: {refused}"

    def _new(self, number: int) -> Codec:
        if len(self._codecs) >= _MAX_SCHEMA_IDS:
            raise Undecodable(f"more than {_MAX_SCHEMA_IDS} schema ids")
        if (found := self.unbuilt(number)) is not None:
            self.build(found)
        if number not in self._codecs:
            raise Undecodable(self._refusals.get(number, f"no schema has the id {number}"))
        return self._codecs[number]


def reasons_between(new: SchemaContent, old: SchemaContent, rule: Compatibility) -> list[str]:
    """Why ``new`` may not follow ``old`` under a compatibility rule; empty if it may. Both are valid schemas."""
    if rule == "none":
        return []
    if new.type != old.type:
        return [f"$: {old.type} cannot become {new.type}"]
    backward = [] if rule == "forward" else _read_reasons(new, old)
    forward = [] if rule == "backward" else _read_reasons(old, new, is_older=True)
    if rule != "full":
        return backward + forward
    new_version, version_before = " (read by the new version)", " (read by the version before)"
    return [f"{reason}{new_version}" for reason in backward] + [f"{reason}{version_before}" for reason in forward]


def _read_reasons(reader: SchemaContent, writer: SchemaContent, *, is_older: bool = False) -> list[str]:
    """Why ``reader`` cannot read what ``writer`` wrote. ``is_older``: the reader's is the version before."""
    if reader.type == "avro":
        return avro_reasons(checked_schema(reader.text), checked_schema(writer.text))
    return protobuf_reasons(reader.compiled, writer.compiled, is_older=is_older)
