"""Remembers where the rows of a topic or table came from, and whose they are, for erasures (``streams/continuous/erasing``).

A pipeline runs in a client, and a continuous query or a queue can be deleted, but their output stays. A *link* names such an
input and output, or says something else about an output. It is an internal KV key with a JSON value, and is deleted once the
output is gone.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from enum import StrEnum
from typing import Final, TypeVar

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
    """They may have any key."""
    JOINED = "joined"
    """The input is not the pipeline's source, so any row may have values of any of its records."""
    MOVED = "moved"
    """They are dead letters that went on to a topic with records of its own, and name their owners."""
    UNKNOWN = "unknown"
    """The pipeline's client does not say."""


class TopicLink(msgspec.Struct, frozen=True, tag="topic", omit_defaults=True):
    """A topic that gets rows from a pipeline, or the dead letters of a queue."""

    source: int | str
    """The id of a topic, or the namespace of a table that the pipeline joins."""
    output_id: int
    rows: Rows
    person: tuple[str, ...] = ()
    """In a link with ``JOINED`` rows, the columns that the pipeline has declared to hold people's keys."""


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
    """A link of feature level 9, which is only read in order to be deleted."""

    topic_id: int
    path: str


class Declaration(msgspec.Struct, frozen=True, tag="person"):
    """The fields that hold people's keys in the rows of every query with one definition."""

    writer: bytes
    """The digest of that definition."""
    person: tuple[str, ...] = ()


class Cause(StrEnum):
    """Why rows do not name all their owners."""

    KEYS = "keys"
    """They were given other keys below feature level 10."""
    GROUPS = "groups"
    """They are groups from below that level."""
    LETTERS = "letters"
    """They are dead letters or late records from below that level."""
    LOOKUPS = "lookups"
    """A pipeline has looked up other data for them, without declaring columns."""
    CLIENT = "client"
    """A pipeline whose client is older than 0.16.0 has not passed their records' owners on."""


class Extent(msgspec.Struct, frozen=True):
    """The rows that a topic or table had at some time."""

    place: int | str
    ends: tuple[int, ...] = ()
    """A topic's end offsets, by partition."""
    revision: int = 0
    """For a table, the KV store's revision."""


class Unowned(msgspec.Struct, frozen=True, tag="unowned"):
    """Some rows of a topic or table, and their copies, which do not name all their owners."""

    place: int | str
    cause: Cause
    writer: bytes = b""
    """The digest of a query's definition, or a pipeline's group if that is known."""
    extents: tuple[Extent, ...] | None = None
    """Where they are, or ``None`` while more are being written."""
    prefixes: tuple[str, ...] | None = None
    """``None`` until they are declared. Then what precedes the person's key in theirs, or empty if they are nobody's."""


Link = TopicLink | QueryLink | Mirror | Declaration | Unowned
_L = TypeVar("_L", bound=Link)
_decode: Final = msgspec.json.Decoder(Link).decode


def key_of_link(link: Link) -> bytes:
    """Return a link's KV key, which does not depend on the fields that change."""
    if isinstance(link, QueryLink):
        link = msgspec.structs.replace(link, revision=0)
    elif isinstance(link, Declaration):
        link = Declaration(link.writer)
    elif isinstance(link, Unowned):
        link = Unowned(link.place, link.cause, link.writer)
    return _PREFIX + hashlib.blake2b(msgspec.json.encode(link), digest_size=16).digest()


def stored_version(store: KvStateMachine, link: _L) -> _L | None:
    """Return the stored link that has the same key as this one, if any. Raises ``KvDamaged``."""
    entry = store.get(key_of_link(link))
    return None if entry is None else msgspec.json.decode(entry.value, type=type(link))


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
