"""Converts a topic's stored values to single-line JSON, using the topic's schema if it has one, and back.

Setting or changing a topic's schema does not rewrite its records. A value that the current schema cannot decode is therefore
tried with the earlier versions, then with the schema that its Confluent header names if it is *framed* (has such a header), and
finally as plain JSON. The *writer's* schema is the one that a value was encoded with, and the *reader's* is the one to decode to.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from ayder.formats.lenient_json import describe_value_error, readable
from ayder.model.commands import TopicSchema
from ayder.model.errors import AyderError, ErrorCode
from ayder.schemas.avro.encoder import AvroEncoder
from ayder.schemas.codecs import LARGE_VALUE_BYTES, build_codec, decode_any_size, in_worker
from ayder.schemas.confluent import encode_message_indexes, header_for, schema_id_of
from ayder.schemas.decoding import MAX_VALUE_BYTES, Codec, Decode, ReadOptions
from ayder.schemas.errors import SpecRefused, Undecodable
from ayder.schemas.protobuf import ProtobufCodec
from ayder.schemas.protobuf_values import json_number
from ayder.schemas.registry_codecs import Schemas, codec_of
from ayder.schemas.subjects import Registered

_MAX_EARLIER_VERSIONS: Final = 16
_MAX_SCHEMA_IDS: Final = 64
_MAX_CHARACTERS: Final = 16 << 20
_LONG_NAME_CHARACTERS: Final = 250
"""With shorter names, the codecs' limits on the number of values keep a decoded value below ``_MAX_CHARACTERS``."""
_NAME_DELIMITERS: Final = re.compile('[";]')
_NOT_JSON: Final = (msgspec.DecodeError, RecursionError, ValueError)
_validate = msgspec.json.Decoder(msgspec.Raw).decode
_to_json = msgspec.json.Encoder(decimal_format="number").encode


def registered_for(registry: Schemas, schema: TopicSchema) -> Registered:
    """Return the version that a topic's schema setting refers to. Raises ``AyderError`` (schema_not_found)."""
    registered = registry.find(schema.name, schema.version or None)
    if registered is None:
        raise AyderError(ErrorCode.SCHEMA_NOT_FOUND, f"the registry has no schema {schema.name!r}", schema=schema.name)
    return registered


def topic_decode(schema: TopicSchema, reader: Registered) -> Decode:
    """Return the ``Decode`` that reads a topic's values, in its encoding and framing, with the schema version ``reader``."""
    return Decode(
        type=reader.content.type,
        schema=reader.name,
        version=reader.version,
        encoding="binary" if schema.encoding == "binary" else "json",
        framing="confluent" if schema.framing == "confluent" else "none",
        apply_defaults=True,
    )


def earlier_decodes(schemas: Schemas, decode: Decode, reader: Registered) -> list[Decode]:
    """Return a copy of ``decode`` for each version before ``reader``, newest first, with that version as the writer's schema.

    The list is empty for Protobuf, which needs no writer's schema, and for values with a Confluent header, which names it.
    """
    if decode.type != "avro" or decode.framing != "none":
        return []
    writers = filter(None, (schemas.find(reader.name, version) for version in range(reader.version - 1, 0, -1)))
    return [
        msgspec.structs.replace(decode, writer_schema_text=writer.content.text)
        for writer in islice(writers, _MAX_EARLIER_VERSIONS)
    ]


async def from_json(schema: TopicSchema, writer: Registered, payload: bytes, *, is_decoded: bool = False) -> bytes:
    """Return the value to store for one JSON payload. See ``plain_encoder``."""
    return await in_worker(lambda: plain_encoder(schema, writer, is_decoded=is_decoded)(payload))


def plain_encoder(schema: TopicSchema, writer: Registered, *, is_decoded: bool = True) -> Callable[[bytes], bytes]:
    """Return a function that converts JSON, as an export has it, to the topic's encoding and framing, or raises ``Undecodable``.

    Unless ``is_decoded`` is set, a payload that is already valid in a topic's JSON encoding is kept. That matters for Avro's
    bytes, which are Latin-1 in that encoding and Base64 in an export.
    """
    content, header = writer.content, header_for(writer.id)
    convert: Callable[[bytes], bytes]
    if content.type == "proto":
        codec = ProtobufCodec(content.compiled, message_name=content.message, encoding="json")
        header += encode_message_indexes(codec.message_indexes())
        convert = codec.to_binary if schema.encoding == "binary" else partial(_validated, codec)
    else:
        avro = AvroEncoder(content.text, is_decoded=is_decoded)
        convert = avro.to_binary if schema.encoding == "binary" else avro.to_json
        if schema.encoding != "binary" and not is_decoded:
            convert = partial(_validated, codec_of(content, Decode(encoding="json", apply_defaults=True)), otherwise=convert)

    def encode(payload: bytes) -> bytes:
        if len(payload) > MAX_VALUE_BYTES:
            raise Undecodable(f"the value has {len(payload)} bytes, but at most {MAX_VALUE_BYTES} can be encoded")
        return header + convert(payload) if schema.framing == "confluent" else convert(payload)

    return encode


def _validated(codec: Codec, payload: bytes, otherwise: Callable[[bytes], bytes] | None = None) -> bytes:
    """Return the payload if ``codec`` accepts it, or else as ``otherwise`` converts it."""
    try:
        codec.decode(payload)
    except Undecodable:
        if otherwise is None:
            raise
        return _validated(codec, otherwise(payload))
    return payload


def is_single_line_json(values: list[bytes]) -> bool:
    """Return whether every value is already a valid NDJSON line. No Python loop runs over the values."""
    joined = b" ".join(values)
    if b"\n" in joined or b"\r" in joined:
        return False
    try:
        joined.decode()  # msgspec does not check the encoding of strings that it skips
        list(map(_validate, values))
    except _NOT_JSON:
        return False
    return True


class TopicValues:
    """Decodes the values of one topic. An instance must be used by only one task."""

    def __init__(self, registry: Schemas, schema: TopicSchema | None) -> None:
        """Look up the topic's schema, if it has one. Raises ``AyderError`` (schema_not_found)."""
        self._registry = registry
        self._schema = schema
        self._reader = None if schema is None else registered_for(registry, schema)
        self._codecs: list[Codec] | None = None
        self._by_id: dict[int, Codec | None] = {}
        self._encode: Callable[[object], bytes] = _encode

    @property
    def has_schema(self) -> bool:
        """Whether the topic has a schema, so that even JSON values must be decoded to fill in their defaults."""
        return self._schema is not None

    async def to_json(self, value: bytes) -> bytes:
        """Return the value as one line of JSON, or raise ``Undecodable`` with the first decoder's reason."""
        if self._codecs is None:
            self._codecs = await self._build_codecs()
        reason = ""
        for codec in self._codecs:
            try:
                return await decode_any_size(codec, value, self._encode)
            except Undecodable as error:
                reason = reason or str(error)
        if value.startswith(b"\0") and (framed := await self._framed_codec(value)) is not None:
            try:
                return await decode_any_size(framed, value, self._encode)
            except Undecodable as error:
                reason = reason or str(error)
        if len(value) > LARGE_VALUE_BYTES:
            return await in_worker(partial(_plain_json, value, reason))
        return _plain_json(value, reason)

    async def _build_codecs(self) -> list[Codec]:
        """Return the codecs for the topic's schema, in the order in which to try them."""
        schema, reader = self._schema, self._reader
        if schema is None or reader is None:
            return []
        current = topic_decode(schema, reader)
        decodes = [current, *earlier_decodes(self._registry, current, reader)]
        return [codec for decode in decodes if (codec := await self._build(decode)) is not None]

    async def _framed_codec(self, value: bytes) -> Codec | None:
        """Return the codec for a value in the Confluent wire format, or ``None`` if its schema id is not registered."""
        try:
            number = schema_id_of(value)
        except Undecodable:
            return None
        should_build = number not in self._by_id and len(self._by_id) < _MAX_SCHEMA_IDS
        if should_build and (registered := self._registry.with_id(number)):
            decode = Decode(
                type=registered.content.type,
                schema=registered.name,
                version=registered.version,
                framing="confluent",
                apply_defaults=True,
            )
            self._by_id[number] = await self._build(decode)
        return self._by_id.get(number)

    async def _build(self, decode: Decode) -> Codec | None:
        """Build a codec. Return ``None`` if the schemas are incompatible or have been deleted."""
        reader = self._registry.find(decode.schema or "", decode.version)
        if reader is not None and max(map(len, _NAME_DELIMITERS.split(reader.content.text))) > _LONG_NAME_CHARACTERS:
            self._encode = _encode_within_limit
        options = ReadOptions(unknown_fields=False, proto_names=True)
        with suppress(SpecRefused):
            return await build_codec(decode, "schema", self._registry, options)
        return None


def _encode(value: object) -> bytes:
    """Encode a decoded value. NaN and the infinities become strings, where msgspec would write ``null``."""
    text = _to_json(value)
    may_have_some = b"null" in text and ("nan" in (shown := repr(value)) or "inf" in shown)
    return _to_json(_with_json_numbers(value)) if may_have_some else text


def _with_json_numbers(value: object) -> object:
    if isinstance(value, dict):
        return {name: _with_json_numbers(item) for name, item in value.items()}
    if isinstance(value, list):
        return list(map(_with_json_numbers, value))
    return json_number(value) if isinstance(value, float) else value


def _encode_within_limit(value: object) -> bytes:
    """Encode a value whose schema has long names. JSON repeats them in every item, so a small payload could take gigabytes."""
    characters, pending = 0, [value]
    while pending:
        item = pending.pop()
        if isinstance(item, str):
            characters += len(item)
        elif isinstance(item, dict | list):
            pending += [*item, *item.values()] if isinstance(item, dict) else item
    if characters > _MAX_CHARACTERS:
        raise Undecodable(f"the decoded value has more than {_MAX_CHARACTERS} characters")
    return _encode(value)


def _plain_json(value: bytes, reason: str) -> bytes:
    """Return a value that no schema decodes as JSON. ``reason`` is the first decoder's error, if one was tried."""
    try:
        # If a decoder has failed, accept only a JSON object. Binary data can look like a number: Avro encodes 24 as "0".
        if not reason or value.lstrip().startswith(b"{"):
            return _single_line(value)
    except _NOT_JSON as error:
        if not reason:
            reason = f"not JSON: {describe_value_error(value, error)}" if len(value) <= MAX_VALUE_BYTES else "not JSON"
    raise Undecodable(reason)


def _single_line(value: bytes) -> bytes:
    """Return a JSON value without line breaks, after the repairs that queries also make. Numbers keep their digits."""
    try:
        value.decode()
        _validate(value)
    except _NOT_JSON:
        if len(value) > MAX_VALUE_BYTES:  # repairing it would take too long
            raise
        value = readable(value)
        value.decode()
        _validate(value)
    return msgspec.json.format(value, indent=-1) if b"\n" in value or b"\r" in value else value
