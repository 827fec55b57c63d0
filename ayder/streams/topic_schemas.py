"""Decodes a source that has no ``decode`` field with the schema of its topic."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from ayder.model.commands import TopicSchema
from ayder.schemas.codecs import build_codec
from ayder.schemas.decoding import Codec, Decode, JsonCodec, ReadOptions
from ayder.schemas.errors import SpecRefused
from ayder.schemas.registry import SchemaRegistry
from ayder.schemas.topic_values import decodes_for, registered_for
from ayder.streams.machine import FallbackCodec
from ayder.streams.spec import DEFAULT_DECODE, Source

__all__ = ["implied_decodes", "source_codec"]


def implied_decodes(source: Source, schema: TopicSchema | None, registry: SchemaRegistry) -> list[Decode]:
    """Return the ways to decode a source with its topic's schema, the current version first.

    The list is empty if the source has its own ``decode``, or if the topic's values are plain JSON.
    """
    if source.decode is not DEFAULT_DECODE or schema is None or (schema.encoding, schema.framing) == ("json", "none"):
        return []
    return decodes_for(registry, schema, registered_for(registry, schema))


async def source_codec(
    source: Source, implied: Sequence[Decode], path: str, registry: SchemaRegistry, options: ReadOptions
) -> Codec:
    """Build the codec for a source of a one-off query or join. Raises ``SpecRefused``.

    Like an export, it also reads the records that were written before the topic got its current schema.
    """
    if not implied:
        return await build_codec(source.decode, path, registry, options)
    current, earlier = await build_codec(implied[0], path, registry, options), []
    for decode in implied[1:]:
        with suppress(SpecRefused):  # the versions are incompatible
            earlier.append(await build_codec(decode, path, registry, options))
    return FallbackCodec(current, (*earlier, JsonCodec(Decode())))
