"""Converts a topic's stored values to single-line JSON, for exports and ``/decode``.

``TopicValues.to_json`` tries three ways to read a value, and reports the first error if all fail:

1. With the schema versions that the topic had when the value was written. ``record_codecs.py`` supplies a *candidate* codec for
   each. All records of a *period*, the time between two changes of the schema, have the same candidates.
2. With the schema whose id is in the value's Confluent header, if it has one. Such a value is called *framed*.
3. As plain JSON.

The decoded value is then encoded as JSON, by the fastest function that is safe for all the schemas seen so far:

* ``_encode_finite`` is the default.
* ``_encode`` is for Avro schemas with floats, whose NaN must not become ``null``.
* ``_encode_if_small`` is for schemas with very long field names. It checks the size of the JSON before it calls ``_encode``.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import attrs
import msgspec

from ayder.broker.state.topics import Topic
from ayder.formats.lenient_json import describe_value_error, readable
from ayder.model.commands import TopicSchema
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.origin import Origin
from ayder.schemas.avro.branches import RecordWithBranches
from ayder.schemas.codec_cache import CodecCache
from ayder.schemas.codecs import LARGE_VALUE_BYTES, build_codec, decode_any_size
from ayder.schemas.confluent import HEADER_BYTES, schema_id_of
from ayder.schemas.decoding import MAX_VALUE_BYTES, TOMBSTONE, Codec, Decode, ReadOptions
from ayder.schemas.errors import SpecRefused, Undecodable, scaled_limit
from ayder.schemas.json_numbers import may_have_lost_numbers, with_json_numbers
from ayder.schemas.protobuf.codec import PartialMessage
from ayder.schemas.registry import SchemaRegistry
from ayder.schemas.registry_codecs import Schemas
from ayder.schemas.topics.record_codecs import Period, RecordCodecs, topic_decode
from ayder.schemas.topics.version_codecs import NO_CANDIDATE, FirstFit, VersionCodecs
from ayder.schemas.versions.subjects import Registered
from ayder.schemas.worker import in_worker

_CACHED_PERIODS: Final = 8
_MAX_CHARACTERS: Final = 16 << 20
"""Maximum total length of the names and strings in a decoded value."""
_MAX_INLINE_CHARACTERS: Final = 1 << 20
"""A value with more characters is encoded in a worker thread."""
_LONG_NAME_CHARACTERS: Final = 250
"""With shorter names, the codecs' limits on the number of values keep a small payload below ``_MAX_CHARACTERS``."""
_NAME_DELIMITERS: Final = re.compile('[";]')
"""Splits Avro or Protobuf schema text into pieces. No name is longer than the longest piece."""
_OPTIONS: Final = ReadOptions(unknown_fields=False, proto_names=True, marks_unknown_fields=True)
_NOT_JSON: Final = (msgspec.DecodeError, RecursionError, ValueError)
_validate_json = msgspec.json.Decoder(msgspec.Raw).decode
_msgspec_encode = msgspec.json.Encoder(decimal_format="number").encode


def registered_for(registry: Schemas, schema: TopicSchema) -> Registered:
    """Return the version that a topic's schema setting refers to. Raises ``AyderError`` (schema_not_found)."""
    registered = registry.find(schema.name, schema.version or None)
    if registered is None:
        raise AyderError(ErrorCode.SCHEMA_NOT_FOUND, f"the registry has no schema {schema.name!r}", schema=schema.name)
    return registered


def is_single_line_json(values: list[bytes]) -> bool:
    """Return whether every value is already a valid NDJSON line. No Python loop runs over the values."""
    joined = b" ".join(values)
    if b"\n" in joined or b"\r" in joined:
        return False
    try:
        joined.decode()  # msgspec does not check the encoding of strings that it skips
        list(map(_validate_json, values))
    except _NOT_JSON:
        return False
    return True


class PartialJson(bytes):
    """The JSON of a Protobuf value, without the fields that its schema lacks."""

    schema = ""
    """The name of that schema."""


class JsonWithBranches(bytes):
    """The JSON of a ``RecordWithBranches``."""

    branches: Any


class _FramedCodec(NamedTuple):
    """The codec for the values whose Confluent header has one schema id."""

    codec: Codec
    schema_name: str


class TopicValues:
    """Decodes the values of one topic. An instance must be used by only one task."""

    def __init__(
        self, registry: SchemaRegistry, topic: Topic, usable: Schemas | None = None, *, keeps_branches: bool = False
    ) -> None:
        """``usable`` has the schemas that the client may use, by default all. Raises ``AyderError`` (schema_not_found)."""
        self._usable_schemas = usable or registry
        self._options = attrs.evolve(_OPTIONS, keeps_branches=keeps_branches)
        reader = None
        decode = Decode()
        if topic.schema is not None:
            reader = registered_for(self._usable_schemas, topic.schema)
            decode = topic_decode(topic.schema, reader)
        self._codecs = RecordCodecs(registry, VersionCodecs(self._usable_schemas), topic.topic_id, reader, decode, self._options)
        self._by_period: dict[Period | None, FirstFit | None] = {}
        """The candidates for each recently used period, or ``None`` for a period without a usable schema."""
        self._framed_codecs: CodecCache[int, _FramedCodec | None] = CodecCache()
        self._seen_headers: set[bytes] = set()
        """The Confluent headers of registered schemas that the encoder has already been adapted to."""
        self._encoder: Callable[[object], bytes] = _encode_finite
        self._longest_name = 0
        """An upper bound on the length of the names in the schemas seen so far."""

    async def has_schema_since(self, log_time_ms: int) -> bool:
        """Return whether the topic has had a schema at any point since this time, so that even its JSON must be decoded."""
        history = await self._codecs.history(self._codecs.topic_id)
        return self._codecs.reader is not None or any(log_time_ms < setting.until_ms for setting in history.ended)

    async def to_json(self, value: bytes, log_time_ms: int, origin: Origin | None = None) -> bytes:
        """Return a record's value as one line of JSON, or raise ``Undecodable`` with the first decoder's reason.

        ``origin`` is the one in the record's headers, if it has one. Callers must skip erased records.
        """
        if value is TOMBSTONE:
            raise Undecodable("the record is a tombstone, and has no value")
        topic_id = self._codecs.topic_id
        if origin is not None:  # a dead letter is decoded like the record that it was copied from
            topic_id, log_time_ms = origin
        # The period is ``None`` until the topic's history is loaded. That is a cache miss, and ``_codec_for`` then loads it.
        period = self._codecs.period(topic_id, log_time_ms)
        if period in self._by_period:
            codec = self._by_period[period]
        else:
            codec = await self._codec_for(Origin(topic_id, log_time_ms))

        reason = ""
        # JSON text can fit a binary schema by chance. So a JSON object skips the candidates if the topic has no schema now,
        # and did not require binary or framed values when it was written.
        if codec is not None and not codec.is_left_to_plain_json(value):
            # A candidate may decode a framed value to the schema in its header, so the encoder must be safe for that schema too.
            # Many unframed Avro values start with one zero byte. Testing for two saves most of them the lookup.
            may_be_framed = value.startswith(b"\0\0")  # the header's zero byte, and the high byte of an id below 2**24
            if may_be_framed and value[:HEADER_BYTES] not in self._seen_headers:
                self._adapt_encoder_to_header(value)
            for candidate in codec.candidates:  # one at a time, because each decides whether it needs a thread
                try:
                    return await self._convert(candidate.codec, value, candidate.writer.name)
                except Undecodable as error:
                    if candidate.rules_out_others(error):  # this version wrote the value, so another would misread it
                        reason = str(error)
                        break
                    reason = reason or str(error)
            reason = reason or NO_CANDIDATE
        return await self._with_fallbacks(value, reason)

    async def _with_fallbacks(self, value: bytes, reason: str) -> bytes:
        """Try the schema in the value's header, and then plain JSON. ``reason`` is the first error so far, or empty."""
        # Every header starts with a zero byte. Testing for one is enough here, because plain JSON never starts with it.
        if value.startswith(b"\0") and (framed := await self._framed_codec(value)) is not None:
            try:
                return await self._convert(framed.codec, value, framed.schema_name)
            except Undecodable as error:
                reason = reason or str(error)
        if len(value) > LARGE_VALUE_BYTES:
            return await in_worker(partial(_plain_json, value, reason))
        return _plain_json(value, reason)

    async def _convert(self, codec: Codec, value: bytes, schema_name: str) -> bytes:
        """Decode a value with one codec, and encode the result as JSON. Raises ``Undecodable``."""
        text: bytes | None
        # The JSON's size grows with the number of items times the length of their names. The codecs use ``scaled_limit`` to allow
        # a large payload more items. Twice the items cost as much as names twice as long, so scale the length in the same way.
        weighted_name_length = scaled_limit(self._longest_name, len(value))
        if weighted_name_length <= _LONG_NAME_CHARACTERS:
            text = await decode_any_size(codec, value, self._encoder)
        else:
            text = await decode_any_size(codec, value, _encode_if_small)
        if text is None:
            # ``_encode_if_small`` found the JSON too large for the event loop. The thread decodes the value again, so that the
            # decoded form takes no memory while it waits for its turn.
            text = await in_worker(lambda: _encode(codec.decode(value)))

        if isinstance(text, PartialJson):
            text.schema = schema_name
        return text

    async def _codec_for(self, origin: Origin) -> FirstFit | None:
        """Build and cache the codec for an origin's period. Return ``None`` if it has no usable schema."""
        try:
            codec = await self._codecs.codec_for(origin)
        except SpecRefused:
            codec = None
        if codec is not None:
            result_texts = {candidate.result.text for candidate in codec.candidates}
            writer_texts = {candidate.writer.content.text for candidate in codec.candidates}
            for text in result_texts | writer_texts:
                self._adapt_encoder(text)

        if len(self._by_period) >= _CACHED_PERIODS:
            self._by_period.clear()
        self._by_period[self._codecs.period(*origin)] = codec
        return codec

    async def _framed_codec(self, value: bytes) -> _FramedCodec | None:
        """Return the codec and the schema's name for a value with a Confluent header, or ``None`` if its id is not registered."""
        try:
            schema_id = schema_id_of(value)
        except Undecodable:
            return None
        if schema_id not in self._framed_codecs and (registered := self._usable_schemas.with_id(schema_id)):
            decode = topic_decode(TopicSchema(registered.name, encoding="binary", framing="confluent"), registered)
            self._adapt_encoder(registered.content.text)
            framed = None
            with suppress(SpecRefused):
                codec = await build_codec(decode, "schema", self._usable_schemas, self._options)
                framed = _FramedCodec(codec, registered.name)
            self._framed_codecs.add(schema_id, framed, registered.content.text)
        return self._framed_codecs.get(schema_id)

    def _adapt_encoder_to_header(self, value: bytes) -> None:
        """Make the encoder safe for the schema whose id is in a value's header, if that id is registered."""
        with suppress(Undecodable):
            if registered := self._usable_schemas.with_id(schema_id_of(value)):
                self._adapt_encoder(registered.content.text)
                self._seen_headers.add(value[:HEADER_BYTES])

    def _adapt_encoder(self, schema_text: str) -> None:
        """Switch to a slower JSON encoder if the values of this schema need it."""
        self._longest_name = max(self._longest_name, *map(len, _NAME_DELIMITERS.split(schema_text)))
        if '"float"' in schema_text or '"double"' in schema_text:  # only Avro: Protobuf's NaN is decoded as a string
            self._encoder = _encode


def _encode_finite(value: object) -> bytes:
    """Encode a decoded value that has no NaN or infinity. This is the fastest encoder."""
    return _marked(_msgspec_encode(value), value)


def _marked(text: bytes, value: object) -> bytes:
    """Return the JSON of a decoded value, with what the JSON does not show."""
    if isinstance(value, RecordWithBranches):
        text = JsonWithBranches(text)
        text.branches = value.branches
    return PartialJson(text) if isinstance(value, PartialMessage) else text


def _encode(value: object) -> bytes:
    """Encode a decoded value. NaN and the infinities become strings, where msgspec would write ``null``."""
    text = _encode_finite(value)
    if may_have_lost_numbers(value, text):
        return _marked(_msgspec_encode(with_json_numbers(value)), value)
    return text


def _encode_if_small(value: object) -> bytes | None:
    """Encode a value whose schema has long names, or return ``None`` if that needs a thread. Raises ``Undecodable``.

    JSON repeats the names in every item, so a small payload could take gigabytes.
    """
    characters = 0
    pending = [value]
    while pending:
        item = pending.pop()
        if isinstance(item, str):
            characters += len(item)
        elif isinstance(item, dict):
            pending += item.keys()
            pending += item.values()
        elif isinstance(item, list):
            pending += item
    if characters > _MAX_CHARACTERS:
        raise Undecodable(f"the decoded value has more than {_MAX_CHARACTERS} characters")
    if characters > _MAX_INLINE_CHARACTERS:
        return None
    return _encode(value)


def _plain_json(value: bytes, reason: str) -> bytes:
    """Return a value that no schema decodes as JSON. ``reason`` is the first decoder's error, if one was tried."""
    try:
        # If a decoder has failed, accept only a JSON object. Binary data can look like a number: Avro encodes 24 as "0".
        if not reason or value.lstrip().startswith(b"{"):
            return _single_line(value)
    except _NOT_JSON as error:
        if not reason:
            reason = "not JSON"
            if len(value) <= MAX_VALUE_BYTES:
                reason += f": {describe_value_error(value, error)}"
    raise Undecodable(reason)


def _single_line(value: bytes) -> bytes:
    """Return a JSON value without line breaks, after the repairs that queries also make. Numbers keep their digits."""
    try:
        value.decode()
        _validate_json(value)
    except _NOT_JSON:
        if len(value) > MAX_VALUE_BYTES:  # repairing it would take too long
            raise
        value = readable(value)
        value.decode()
        _validate_json(value)
    if b"\n" in value or b"\r" in value:
        return msgspec.json.format(value, indent=-1)  # a negative indent removes the whitespace
    return value
