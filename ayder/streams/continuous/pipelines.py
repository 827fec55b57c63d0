"""What the node knows of SQL pipelines, which run in clients.

A pipeline's transactions describe it, and the leader stores that as a *mark* on its output topic. A mark is an internal KV key,
and counts for as long as the pipeline's consumer group exists.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import StrEnum
from typing import Final

import msgspec

from ayder.broker.state.machine import StateMachine
from ayder.kv.commands import PIPELINES, namespace_prefix
from ayder.streams.continuous.state_store import state_pages

_PREFIX: Final = namespace_prefix(PIPELINES)
_TOPIC_ID: Final = struct.Struct(">Q")


class Tombstones(StrEnum):
    """What a pipeline does with the tombstones of its source."""

    PASSED = "passed"
    """It is a pipeline by record key."""
    SKIPPED = "skipped"
    """Its author has accepted the loss, with ``skip_tombstones``."""
    LOST = "lost"
    UNKNOWN = "unknown"
    """Its client does not say."""


class Pipeline(msgspec.Struct, frozen=True):
    """A mark. It is stored as JSON."""

    source_id: int
    group: str
    output_id: int
    tombstones: Tombstones

    @property
    def key(self) -> bytes:
        return _PREFIX + _TOPIC_ID.pack(self.output_id) + _TOPIC_ID.pack(self.source_id) + self.group.encode()

    def exists(self, state: StateMachine) -> bool:
        return self.output_id in state.catalogue.by_id and self.group in state.groups.of_topic(self.source_id)


_decode: Final = msgspec.json.Decoder(Pipeline).decode


def marks(state: StateMachine, output_id: int | None = None) -> Iterator[Pipeline]:
    """Yield the marks of one topic, or of all, including those that no longer count. Raises ``KvDamaged``."""
    prefix = _PREFIX if output_id is None else _PREFIX + _TOPIC_ID.pack(output_id)
    for entries in state_pages(state.kv, prefix):
        for entry in entries:
            yield _decode(entry.value)


def pipelines_into(state: StateMachine, topic_id: int) -> list[Pipeline]:
    """Return the pipelines that write their rows to a topic. Raises ``KvDamaged``."""
    return [pipeline for pipeline in marks(state, topic_id) if pipeline.exists(state)]


def stored_mark(state: StateMachine, pipeline: Pipeline) -> Pipeline | None:
    """Return the mark with the same source, group and output, if there is one. Raises ``KvDamaged``."""
    entry = state.kv.get(pipeline.key)
    return None if entry is None else _decode(entry.value)
