"""Remembers where the records of a topic or table came from, so that an erasure can follow them (``streams/erasing``).

A pipeline runs in a client, and a continuous query or a queue can be deleted, but their output stays. A *link* names such an
input and output. It is an internal KV key with a JSON value. ``streams/continuous/link_sweeper.py`` deletes it
once the output is gone.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from enum import StrEnum
from typing import Final

import msgspec

from ayder.broker.writing.disk_admission import Purpose
from ayder.broker.writing.proposer import Proposer
from ayder.kv.commands import ANY_VERSION, LINKS, encode_put, namespace_prefix
from ayder.kv.state_machine import KvStateMachine
from ayder.model.commands import KV_PUT

_ANY_REVISION: Final = (1 << 63) - 1
_PAGE_ENTRIES: Final = 200
_PAGE_BYTES: Final = 256 << 10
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
    revision: int = _ANY_REVISION
    """The KV store's revision when the query was deleted. A later row was written by someone else, or by an erasure."""


class Mirror(msgspec.Struct, frozen=True, tag="mirror"):
    """A field that has held the key of a topic's records, and from which a query has built the keys of its rows."""

    topic_id: int
    path: str


Link = TopicLink | QueryLink | Mirror
_decode: Final = msgspec.json.Decoder(Link).decode


def key_of_link(link: Link) -> bytes:
    """Return a link's KV key. A query that is created and deleted again and again has only one."""
    if isinstance(link, QueryLink):
        link = msgspec.structs.replace(link, revision=0)
    return _PREFIX + hashlib.blake2b(msgspec.json.encode(link), digest_size=16).digest()


def is_stored(store: KvStateMachine, link: Link) -> bool:
    """Raises ``KvDamaged``."""
    return store.get(key_of_link(link)) is not None


def stored_links(store: KvStateMachine) -> Iterator[Link]:
    """Raises ``KvDamaged``."""
    after: bytes | None = b""
    while after is not None:
        page = store.page(_PREFIX, after, _PAGE_ENTRIES, _PAGE_BYTES)
        yield from (_decode(entry.value) for entry in page.entries)
        after = page.next_after


async def store_link(proposer: Proposer, link: Link, purpose: Purpose = Purpose.DATA) -> None:
    """Raises ``AyderError``."""
    body = encode_put(key_of_link(link), msgspec.json.encode(link), ANY_VERSION, ttl_ms=0)
    await proposer.execute_encoded(KV_PUT, body, purpose=purpose)
