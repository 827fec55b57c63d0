"""Builds the codec for a source of a query.

A source's ``decode`` field says how to decode the values. Without that field, these are tried in order:
the versions of the topic's schema, the schema that a Confluent header identifies, and plain JSON.

By default, Protobuf fields get their JSON names, such as ``userId``. They keep their ``.proto`` names, such as ``user_id``, if
the topic holds JSON without Confluent headers.
"""

from __future__ import annotations

import attrs

from ayder.model.commands import TopicSchema
from ayder.schemas.codecs import build_codec
from ayder.schemas.decoding import Codec, Decode, JsonCodec, ReadOptions
from ayder.schemas.history import NO_HISTORY
from ayder.schemas.registry import SchemaRegistry
from ayder.schemas.registry_codecs import Schemas
from ayder.schemas.topic_values import registered_for, topic_decode
from ayder.schemas.version_codecs import VersionCodecs
from ayder.streams.machine import FallbackCodec
from ayder.streams.spec import DEFAULT_DECODE, Source
from ayder.streams.versioned_codec import StopConditions, VersionedCodec


def implied_decode(source: Source, schema: TopicSchema | None, registry: SchemaRegistry) -> Decode | None:
    """Return the ``decode`` that a source gets from its topic's schema, or ``None`` if it has its own or there is no schema."""
    if source.decode is not DEFAULT_DECODE or schema is None:
        return None
    return topic_decode(schema, registered_for(registry, schema))


async def source_codec(
    decode: Decode, path: str, schemas: SchemaRegistry, options: ReadOptions, topic: str, stops: StopConditions | None = None
) -> Codec:
    """Build the codec for ``decode``, with its fallbacks. ``SpecRefused`` errors name ``path``, its place in the request.

    A continuous query passes ``stops``, and then also reads the versions that are registered later.
    """
    reader = None if decode.schema is None else schemas.find(decode.schema, decode.version)
    if reader is None:
        return await build_codec(decode, path, schemas, options)
    fallbacks: tuple[Codec, ...] = ()
    if decode.fallback:
        options = attrs.evolve(options, proto_names=decode.proto_names)
        if decode.encoding == "json" and decode.framing == "none":
            # A value with fields that the schema lacks is read as plain JSON, so that it keeps them. Plain JSON has no
            # camelCase names of its own, so the values that match the schema do not get them either.
            options = attrs.evolve(options, unknown_fields=False, proto_names=True)
        fallbacks = (*await _by_schema_id(path, schemas, options), JsonCodec(Decode()))
    versions = VersionCodecs(schemas, reader, decode, options, path, follows=stops is not None)
    own, *earlier = [candidate.codec for candidate in (await versions.at(NO_HISTORY, 0)).candidates]
    timeless = FallbackCodec(own, (*earlier, *fallbacks))
    if decode.writer_schema_text is not None or not (versions.needs_writer or versions.follows):
        return timeless
    return FallbackCodec(VersionedCodec(schemas, topic, versions, stops, timeless), fallbacks)


async def schemaless_codec(path: str, schemas: Schemas, options: ReadOptions) -> Codec:
    """Build the codec for a source that has no ``decode`` and whose topic has no schema."""
    plain = await build_codec(DEFAULT_DECODE, path, schemas, options)
    return FallbackCodec(plain, await _by_schema_id(path, schemas, options))


async def _by_schema_id(path: str, schemas: Schemas, options: ReadOptions) -> tuple[Codec, ...]:
    """Return the codecs for values in the Confluent wire format whose schema is registered."""
    decodes = [Decode(type=kind, framing="confluent", apply_defaults=True) for kind in ("avro", "proto")]
    return tuple([await build_codec(decode, path, schemas, options) for decode in decodes])
