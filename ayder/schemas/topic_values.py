"""Converts a topic's stored values to single-line JSON, using the topic's schema if it has one, and back.

A value is tried as it was written (``record_codecs.py``), then with the schema that its Confluent header names, and finally as
plain JSON.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from ayder.broker.state.topics import Topic
from ayder.formats.lenient_json import describe_value_error, readable
from ayder.model.commands import TopicSchema
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.origin import Origin
from ayder.schemas.avro.encoder import AvroEncoder
from ayder.schemas.codecs import LARGE_VALUE_BYTES, build_codec, decode_any_size
from ayder.schemas.confluent import encode_message_indexes, header_for, schema_id_of
from ayder.schemas.decoding import MAX_VALUE_BYTES, Codec, Decode, ReadOptions
from ayder.schemas.errors import SpecRefused, Undecodable, scaled_limit
from ayder.schemas.protobuf import ProtobufCodec
from ayder.schemas.protobuf_values import json_number
from ayder.schemas.record_codecs import Period, RecordCodecs, topic_decode
from ayder.schemas.registry import SchemaRegistry
from ayder.schemas.registry_codecs import Schemas, codec_of
from ayder.schemas.subjects import Registered
from ayder.schemas.version_codecs import NO_CANDIDATE, FirstFit, VersionCodecs
from ayder.schemas.worker import in_worker

_MAX_SCHEMA_IDS: Final = 64
_CACHED_PERIODS: Final = 8
_MAX_CHARACTERS: Final = 16 << 20
_MAX_INLINE_CHARACTERS: Final = 1 << 20
_LONG_NAME_CHARACTERS: Final = 250
"""With shorter names, the codecs' limits on the number of values keep a small payload below ``_MAX_CHARACTERS``."""
_NAME_DELIMITERS: Final = re.compile('[";]')
_OPTIONS: Final = ReadOptions(unknown_fields=False, proto_names=True)
_NOT_JSON: Final = (msgspec.DecodeError, RecursionError, ValueError)
_validate = msgspec.json.Decoder(msgspec.Raw).decode
_to_json = msgspec.json.Encoder(decimal_format="number").encode


def registered_for(registry: Schemas, schema: TopicSchema) -> Registered:
    """Return the version that a topic's schema setting refers to. Raises ``AyderError`` (schema_not_found)."""
    registered = registry.find(schema.name, schema.version or None)
    if registered is None:
        raise AyderError(ErrorCode.SCHEMA_NOT_FOUND, f"the registry has no schema {schema.name!r}", schema=schema.name)
    return registered


async def from_json(schema: TopicSchema, writer: Registered, payload: bytes, *, is_decoded: bool = False) -> bytes:
    """Return the value to store for one JSON payload. See ``plain_encoder``."""
    return await in_worker(lambda: plain_encoder(schema, writer, is_decoded=is_decoded)(payload))


def plain_encoder(
    schema: TopicSchema, writer: Registered, *, is_decoded: bool = True, rejects_ambiguous: bool = False
) -> Callable[[bytes], bytes]:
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
        avro = AvroEncoder(content.text, is_decoded=is_decoded, rejects_ambiguous=rejects_ambiguous)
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

    def __init__(self, registry: SchemaRegistry, topic: Topic, usable: Schemas | None = None) -> None:
        """``usable`` has the schemas that the client may use, by default all. Raises ``AyderError`` (schema_not_found)."""
        self._registry = usable or registry
        reader = None
        decode = Decode()
        if topic.schema is not None:
            reader = registered_for(self._registry, topic.schema)
            decode = topic_decode(topic.schema, reader)
        self._records = RecordCodecs(registry, VersionCodecs(self._registry), topic.topic_id, reader, decode, _OPTIONS)
        self._by_period: dict[Period | None, FirstFit | None] = {}
        self._by_id: dict[int, Codec | None] = {}
        self._encode: Callable[[object], bytes] = _to_json
        self._longest_name = 0

    async def has_schema_since(self, log_time_ms: int) -> bool:
        """Return whether a schema applies to any original record from this time on, so that even JSON must be decoded."""
        history = await self._records.history(self._records.topic_id)
        return self._records.reader is not None or any(log_time_ms < setting.until_ms for setting in history.ended)

    async def to_json(self, value: bytes, log_time_ms: int, origin: Origin | None = None) -> bytes:
        """Return a record's value as one line of JSON, or raise ``Undecodable`` with the first decoder's reason.

        ``origin`` is the one in the record's headers, if it has one. Callers must skip erased records.
        """
        written = origin or (self._records.topic_id, log_time_ms)
        period = self._records.period(*written)
        codec = self._by_period[period] if period in self._by_period else await self._codec_for(Origin(*written))

        reason = ""
        if codec is not None:
            for candidate in codec.candidates:  # one at a time, because each decides whether it needs a thread
                try:
                    return await self._convert(candidate.codec, value)
                except Undecodable as error:
                    if candidate.rules_out_others(error):
                        reason = str(error)
                        break
                    reason = reason or str(error)
            reason = reason or NO_CANDIDATE
        return await self._with_fallbacks(value, reason)

    async def _with_fallbacks(self, value: bytes, reason: str) -> bytes:
        if value.startswith(b"\0") and (framed := await self._framed_codec(value)) is not None:
            try:
                return await self._convert(framed, value)
            except Undecodable as error:
                reason = reason or str(error)
        if len(value) > LARGE_VALUE_BYTES:
            return await in_worker(partial(_plain_json, value, reason))
        return _plain_json(value, reason)

    async def _convert(self, codec: Codec, value: bytes) -> bytes:
        if scaled_limit(self._longest_name, len(value)) <= _LONG_NAME_CHARACTERS:
            return await decode_any_size(codec, value, self._encode)
        text = await decode_any_size(codec, value, _encode_if_small)
        # A large value is decoded again, so that it takes no memory while it waits for the thread.
        return text if text is not None else await in_worker(lambda: _encode(codec.decode(value)))

    async def _codec_for(self, origin: Origin) -> FirstFit | None:
        try:
            codec = await self._records.codec_for(origin)
        except SpecRefused:
            codec = None
        if codec is not None:
            for text in {candidate.result.text for candidate in codec.candidates}:
                self._choose_encoder(text)

        if len(self._by_period) >= _CACHED_PERIODS:
            self._by_period.clear()
        self._by_period[self._records.period(*origin)] = codec
        return codec

    async def _framed_codec(self, value: bytes) -> Codec | None:
        """Return the codec for a value in the Confluent wire format, or ``None`` if its schema id is not registered."""
        try:
            number = schema_id_of(value)
        except Undecodable:
            return None
        should_build = number not in self._by_id and len(self._by_id) < _MAX_SCHEMA_IDS
        if should_build and (registered := self._registry.with_id(number)):
            decode = topic_decode(TopicSchema(registered.name, encoding="binary", framing="confluent"), registered)
            self._choose_encoder(registered.content.text)
            self._by_id[number] = None
            with suppress(SpecRefused):
                self._by_id[number] = await build_codec(decode, "schema", self._registry, _OPTIONS)
        return self._by_id.get(number)

    def _choose_encoder(self, schema_text: str) -> None:
        """Switch to a slower JSON encoder if the values of this schema need it."""
        self._longest_name = max(self._longest_name, *map(len, _NAME_DELIMITERS.split(schema_text)))
        if '"float"' in schema_text or '"double"' in schema_text:
            self._encode = _encode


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


def _encode_if_small(value: object) -> bytes | None:
    """Encode a value whose schema has long names, or return ``None`` if that needs a thread. Raises ``Undecodable``.

    JSON repeats the names in every item, so a small payload could take gigabytes.
    """
    characters, pending = 0, [value]
    while pending:
        item = pending.pop()
        if isinstance(item, str):
            characters += len(item)
        elif isinstance(item, dict | list):
            pending += [*item, *item.values()] if isinstance(item, dict) else item
    if characters > _MAX_CHARACTERS:
        raise Undecodable(f"the decoded value has more than {_MAX_CHARACTERS} characters")
    return _encode(value) if characters <= _MAX_INLINE_CHARACTERS else None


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
