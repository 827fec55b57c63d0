"""Encodes and decodes the cursors of a read of several topics. ``cursors.py`` explains the notation.

A *complete* cursor lists every partition. Topics are in ascending order, and each id and log index is the difference from that
of the previous topic::

    u8 version = 2 | u32 CRC-32 of the cluster id | turn
    for each topic: id | log index of its creation | partitions | base | offset - base of each partition
    u16 checksum

A group may read more topics than such a cursor could list. Its *relative* cursor lists only the partitions in which the reader is
not at the group's commit::

    u8 version = 3 | u32 CRC-32 of the cluster id | turn | CRC-32 of the group | topics that the cluster has ever deleted
    for each topic: id | log index of its creation | listed partitions | the number and the offset of each
    u16 checksum

A reader can get thousands of partitions ahead of its commits, and no header has space for those. The leader then keeps the
position in memory, as Kafka does for a fetch session, and issues a *reference* to it::

    u8 version = 4 | u8[16] hash of the position | u16 checksum

A reader whose reference is no longer known loses nothing, because it can start again at its group's commits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from hashlib import blake2b
from itertools import chain, islice
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

from ayder.broker.state.topics import Topic, TopicCatalogue
from ayder.http.bounded_cache import WeightedCache
from ayder.http.parsing.cursors import SET_VERSIONS, bytes_of, checksum_matches, leb128, malformed, numbers_in, with_checksum
from ayder.http.parsing.params import invalid
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import MAX_PARTITIONS

MAX_SET_TOPICS: Final = 256
MAX_SET_PARTITIONS: Final = MAX_PARTITIONS
"""The limits of a complete cursor. They keep it within the default ``http.max_head_bytes``."""
MAX_RELATIVE_PARTITIONS: Final = 128
"""The most partitions that a relative cursor lists. It then fits in a URL, and in the response headers that nginx accepts."""
MAX_REFERENCED_BYTES: Final = 32 << 20
_MAX_CHARACTERS: Final = 24 << 10
"""More than a cursor has at those limits, even if every number has 63 bits."""
_CACHED_PARTITIONS: Final = 1 << 17
_COMPLETE, _RELATIVE, _REFERENCE = SET_VERSIONS


class TopicKey(NamedTuple):
    """Identifies a topic in a cursor. The id alone would not, because a restored cluster can assign it for a second time."""

    topic_id: int
    created_index: int


def key_of(topic: Topic) -> TopicKey:
    return TopicKey(topic.topic_id, topic.created_index)


def topic_in(catalogue: TopicCatalogue, key: TopicKey) -> Topic | None:
    """Return the topic with this key, or ``None`` if it has been deleted."""
    topic = catalogue.by_id.get(key.topic_id)
    if topic is None or topic.created_index != key.created_index:
        return None
    return topic


class Baseline(NamedTuple):
    """What a relative position has instead of the topics that it leaves out."""

    group_crc: int
    deleted_count: int
    """That of the catalogue, which tells the next read what has been deleted since."""

    @staticmethod
    def of(group: str, catalogue: TopicCatalogue) -> Baseline:
        return Baseline(crc32(group.encode()), catalogue.deleted_count)


class SetPosition(NamedTuple):
    """The position of a reader of several topics. Nothing changes one once it is issued."""

    offsets: dict[TopicKey, dict[int, int]]
    """By topic and partition number, the next offset. A complete position has both in ascending order."""
    turn: int = 0
    """The next page begins with the first partition that has records and whose uid is at least this."""
    baseline: Baseline | None = None
    """``None`` if the position is complete."""

    @property
    def size(self) -> int:
        return sum(map(len, self.offsets.values()))


def require_within(topic: Topic, offsets: Mapping[int, int]) -> None:
    """Raise ``AyderError`` if a cursor's offsets are beyond the end of their topic. Waiting there would skip records."""
    partitions = topic.partitions
    for number, offset in offsets.items():
        if number >= len(partitions) or offset > partitions[number].next_offset:
            message = f"the cursor is beyond the end of topic {topic.name!r}; records may have been lost"
            raise AyderError(ErrorCode.OFFSET_BEYOND_END, message, topic=topic.name)


def is_set_cursor(text: bytes) -> bool:
    """Return whether a cursor claims to cover several topics. It may still be invalid."""
    return bytes_of(text[:4]).startswith(SET_VERSIONS)


class SetCursors:
    """Issues and decodes the cursors of one node."""

    def __init__(self) -> None:
        self._recent = WeightedCache[tuple[bytes, str], SetPosition](_CACHED_PARTITIONS)
        """By cursor and cluster id. A reader sends back the cursor that it got, which then needs no decoding."""
        self._referenced = WeightedCache[tuple[bytes, str], bytes](MAX_REFERENCED_BYTES, max_entries=MAX_REFERENCED_BYTES >> 10)
        """The same for references, in MessagePack, which takes far less memory."""

    def issue(self, position: SetPosition, cluster_id: str) -> bytes:
        size = position.size
        if position.baseline is None or size <= MAX_RELATIVE_PARTITIONS:
            text = encode(position, cluster_id)
        else:
            packed = msgspec.msgpack.encode(position)
            text = with_checksum(_REFERENCE + blake2b(packed, digest_size=16).digest())
            self._referenced.add((text, cluster_id), packed, len(packed))
        self._recent.add((text, cluster_id), position, size + 4 * len(position.offsets))
        return text

    def decode(self, text: bytes, cluster_id: str, group: str, name: str, require_leader: Callable[[], None]) -> SetPosition:
        """Decode a cursor that came from the parameter ``name``, in a request for ``group``. Raises ``AyderError``."""
        position = self._recent.get((text, cluster_id))
        if position is None and bytes_of(text[:4]).startswith(_REFERENCE) and checksum_matches(bytes_of(text)):
            require_leader()
            position = self._dereference(text, cluster_id, name)
        if position is None:
            position = decode(text, cluster_id, name)
        if position.baseline is not None and position.baseline.group_crc != crc32(group.encode()):
            raise invalid(name, "is relative to the commits of another group; use it only with the group that it came from")
        return position

    def _dereference(self, text: bytes, cluster_id: str, name: str) -> SetPosition:
        packed = self._referenced.get((text, cluster_id))
        if packed is None:
            raise AyderError(
                ErrorCode.OFFSET_BEYOND_END,
                "the cursor refers to a position that the leader no longer has, as after a failover; nothing happened. "
                "Read again without it, from the group's committed offsets",
                parameter=name,
            )
        return msgspec.msgpack.decode(packed, type=SetPosition)


def encode(position: SetPosition, cluster_id: str) -> bytes:
    """Return the complete or relative cursor of a position."""
    numbers = [position.turn, *(position.baseline or ())]
    previous = TopicKey(0, 0)
    for key, offsets in sorted(position.offsets.items()):
        numbers += (key.topic_id - previous.topic_id, key.created_index - previous.created_index, len(offsets))
        if position.baseline is None:
            base = min(offsets.values())
            numbers += [base, *[offset - base for offset in offsets.values()]]
        else:
            numbers += chain.from_iterable(sorted(offsets.items()))
        previous = key
    version = _COMPLETE if position.baseline is None else _RELATIVE
    return with_checksum(version + _cluster_crc(cluster_id) + b"".join(map(leb128.__getitem__, numbers)))


def decode(text: bytes, cluster_id: str, name: str = "cursor") -> SetPosition:
    """Undo ``encode``. Raises ``AyderError`` (invalid_request)."""
    data = bytes_of(text) if len(text) <= _MAX_CHARACTERS else b""
    if not checksum_matches(data):
        raise malformed(name)
    if not data.startswith((_COMPLETE, _RELATIVE)):
        raise invalid(name, "is not from a read of several topics; use it with the topic that it came from")
    if data[1:5] != _cluster_crc(cluster_id):
        # The message does not name the parameter, because client libraries send the cursor in a header that users never see.
        raise AyderError(
            ErrorCode.INVALID_REQUEST,
            "this reader's position is from before the cluster was restored, or from another cluster. "
            "Restart the reader without a saved cursor; a consumer group then continues from its committed offsets",
            parameter=name,
        )
    try:
        return _position(iter(numbers_in(data[5:-2])), is_relative=data.startswith(_RELATIVE))
    except ValueError:
        raise malformed(name) from None


def _cluster_crc(cluster_id: str) -> bytes:
    return crc32(cluster_id.encode()).to_bytes(4, "little")


def _position(numbers: Iterator[int], *, is_relative: bool) -> SetPosition:
    """Return the position that the numbers of a cursor describe. Raises ``ValueError`` if no node would have issued them."""

    def take(count: int) -> list[int]:
        taken = list(islice(numbers, count))
        if len(taken) < count:
            raise ValueError("truncated")
        return taken

    (turn,) = take(1)
    position = SetPosition({}, turn, Baseline(*take(2)) if is_relative else None)
    key = TopicKey(0, 0)
    for id_step in numbers:
        index_step, count = take(2)
        if not id_step or not 0 < count <= MAX_PARTITIONS:
            raise ValueError("not a topic")
        key = TopicKey(key.topic_id + id_step, key.created_index + index_step)
        if is_relative:
            pairs = take(2 * count)
            position.offsets[key] = dict(zip(pairs[::2], pairs[1::2], strict=True))
        else:
            base, *deltas = take(1 + count)
            position.offsets[key] = {number: base + delta for number, delta in enumerate(deltas)}
    if len(position.offsets) > MAX_SET_TOPICS or position.size > MAX_SET_PARTITIONS:
        raise ValueError("too large")
    return position
