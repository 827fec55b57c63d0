"""Remembers where the rows of pipelines and deleted queries came from, so that an erasure can follow them.

A pipeline runs in a client, and a continuous query can be deleted, but their output stays. A *link* names such an input and
output. It is an internal KV key with a JSON value, which the previous release stores like any other, and so needs no feature
level. ``link_sweeper.py`` deletes it once the output is gone.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from enum import StrEnum
from typing import Final

import msgspec

from ayder.broker.state.machine import StateMachine
from ayder.broker.state.streams import Stream
from ayder.broker.writing.disk_admission import Purpose
from ayder.broker.writing.proposer import Proposer
from ayder.kv.commands import LINKS, namespace_prefix
from ayder.schemas.decoding import INT64_MAX
from ayder.streams.continuous.plan import decode_spec
from ayder.streams.continuous.spec import sources_of
from ayder.streams.continuous.state_store import kv_command, state_pages

_PREFIX: Final = namespace_prefix(LINKS)


class Rows(StrEnum):
    """How an output's rows relate to the records of an input."""

    UNCHANGED = "unchanged"
    """They have the same key and value, as dead letters and late records do."""
    SAME_KEY_AND_TIME = "same-key-and-time"
    SAME_KEY = "same-key"
    LABELLED = "labelled"
    """They may have any key, and have their record's position in a header."""
    JOINED = "joined"
    """The input is not the pipeline's source, so any row may have values of any of its records."""
    UNKNOWN = "unknown"
    """The pipeline's client does not say."""


class TopicLink(msgspec.Struct, frozen=True, tag="topic"):
    """A topic that gets rows from a pipeline, or the dead letters of a queue."""

    source: int | str
    """The id of a topic, or the namespace of a table that the pipeline joins."""
    output_id: int
    rows: Rows


class QueryLink(msgspec.Struct, frozen=True, tag="query"):
    """A continuous query. Its topics are given by id, because their names can be reused."""

    definition: bytes
    source_ids: tuple[tuple[int, ...], ...]
    """For each source, the topics that have had its name and that the query has read, or will read."""
    output_ids: tuple[int, ...]
    late_ids: tuple[int, ...]
    revision: int = INT64_MAX
    """The KV store's revision when the query was deleted. A row with a later version was written by someone else."""


Link = TopicLink | QueryLink
_decode: Final = msgspec.json.Decoder(Link).decode


def link_of(state: StateMachine, stream: Stream) -> QueryLink:
    """Return the link of an existing query. Raises ``SpecRefused``."""
    spec = decode_spec(stream.spec)
    catalogue = state.catalogue
    source_ids = []
    for side, source in enumerate(sources_of(spec)):
        read = [topic_id for topic_id in sorted(stream.topic_ids) if side in stream.sides_of({topic_id})]
        topic = catalogue.by_name.get(source.topic)
        source_ids.append(tuple(read or ([] if topic is None else [topic.topic_id])))
    output_ids = catalogue.ids_named(filter(None, [spec.into.topic]))
    late_ids = catalogue.ids_named(filter(None, [spec.into.late]))
    return QueryLink(stream.spec, tuple(source_ids), tuple(output_ids), tuple(late_ids))


def key_of_link(link: Link) -> bytes:
    """Return a link's KV key. A query that is created and deleted again and again has only one."""
    if isinstance(link, QueryLink):
        link = msgspec.structs.replace(link, revision=0)
    return _PREFIX + hashlib.blake2b(msgspec.json.encode(link), digest_size=16).digest()


def stored_links(state: StateMachine) -> Iterator[Link]:
    """Raises ``KvDamaged``."""
    for entries in state_pages(state.kv, _PREFIX):
        for entry in entries:
            yield _decode(entry.value)


async def store_link(proposer: Proposer, link: Link, purpose: Purpose = Purpose.DATA) -> None:
    """Raises ``AyderError``."""
    await proposer.execute_encoded(*kv_command(key_of_link(link), msgspec.json.encode(link)), purpose=purpose)
