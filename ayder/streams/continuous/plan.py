"""Makes the parts of a continuous query from its definition: the machine, the partitions to read, the output topic.

Owns: what a definition means on this node. Must not know: steps, leadership, HTTP. Source: ``spec.py``.
"""

from __future__ import annotations

from decimal import Decimal
from functools import lru_cache
from typing import Final

import attrs
import msgspec

from ayder.broker.broker import Broker
from ayder.broker.rocket_topics import ROCKET
from ayder.broker.state.partition import Partition
from ayder.broker.state.topics import Topic
from ayder.model.errors import AyderError, ErrorCode
from ayder.schemas.codecs import build_codec
from ayder.schemas.registry_codecs import Schemas
from ayder.streams.continuous.join import ContinuousJoin
from ayder.streams.continuous.query import ContinuousQuery
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, read_stream, sources_of
from ayder.streams.continuous.steps import ContinuousMachine
from ayder.streams.read_options import read_options
from ayder.streams.rules import FIRST
from ayder.streams.spec import Source

__all__ = ["Input", "build_machine", "decode_spec", "inputs_of", "output_of"]

_decode: Final = msgspec.json.Decoder(float_hook=Decimal).decode
_CACHED_SPECS: Final = 128
"""Twice the maximum number of queries: listings and erasures read all definitions, and a large one takes milliseconds."""
_SOURCE_SHIFT: Final = 48
"""Bits of a partition's uid in ``Input.place``."""


@lru_cache(_CACHED_SPECS)
def decode_spec(text: bytes) -> StreamQuery | StreamJoin:
    """A definition as it is in the log. Raises ``SpecRefused``: one of another release may have fields that this one lacks."""
    return read_stream({"rules": FIRST, **_decode(text)})


async def build_machine(spec: StreamQuery | StreamJoin, schemas: Schemas) -> ContinuousMachine:
    """A machine without state; ``schemas`` is the registry in which named schemas are looked up. Raises ``SpecRefused``."""
    options = read_options(spec, spec.rules)
    if isinstance(spec, StreamQuery):
        return ContinuousQuery(spec, await build_codec(spec.source.decode, "source.decode", schemas, options))
    left = await build_codec(spec.left.decode, "left.decode", schemas, options)
    return ContinuousJoin(spec, left, await build_codec(spec.right.decode, "right.decode", schemas, options))


@attrs.define(slots=True, eq=False)
class Input:
    """One partition to read, and how far it was read."""

    source: int
    number: int
    partition: Partition
    place: int
    """Source and partition as one number, under which the replicated state has the next offset."""
    next_offset: int


def inputs_of(broker: Broker, spec: StreamQuery | StreamJoin) -> list[Input]:
    """The partitions, each at the offset where a new query begins.

    Raises ``AyderError``: topic_not_found, partition_not_found, not_supported (a rocket topic's records are not durable).
    """
    found = []
    for source_number, source in enumerate(sources_of(spec)):
        topic = _durable(broker, source.topic)
        for number in _partition_numbers(source, len(topic.partitions)):
            partition = broker.partition(topic, number)
            start = max(_start(broker, source, number, partition), partition.log_start_offset)
            found.append(Input(source_number, number, partition, source_number << _SOURCE_SHIFT | partition.uid, start))
    return found


def output_of(broker: Broker, spec: StreamQuery | StreamJoin) -> Topic | None:
    """The topic for its rows, if there is one. Raises ``AyderError``: topic_not_found, not_supported."""
    return None if spec.into.topic is None else _durable(broker, spec.into.topic)


def _durable(broker: Broker, name: str) -> Topic:
    topic = broker.topic(name)
    if topic.storage == ROCKET:
        raise AyderError(ErrorCode.NOT_SUPPORTED, f"{name!r} is a rocket topic; here only durable ones serve", topic=name)
    return topic


def _partition_numbers(source: Source, count: int) -> list[int]:
    if source.partition is not None:
        return [source.partition]
    return sorted(source.partitions) if isinstance(source.partitions, list) else list(range(count))


def _start(broker: Broker, source: Source, number: int, partition: Partition) -> int:
    asked = source.offset if source.offset is not None else (source.offsets or {}).get(str(number))
    if asked is not None:
        return asked
    committed = None if source.group is None else broker.state.groups.get(source.group, partition.uid)
    return 0 if committed is None else committed + 1
