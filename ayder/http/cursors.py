"""Cursors: the position of a reader in all partitions of a topic, as a short text that clients send back.

Owns: the format, and which topic a cursor belongs to. Must not know: how records are read, routes.

A cursor is these bytes in base64url without padding::

    u8 version = 1 | u8[8] topic id | u8 length of the epoch | epoch
    turn | base | offset - base of each partition | u16 check sum

Numbers without a width are LEB128. The epoch is that of a rocket topic, else empty. ``turn`` is the partition that the next page
begins with. ``base`` is not above any offset: those of one topic tend to be close to each other. The check sum, little-endian, is
the lower half of the CRC-32 of all before it; without it a cursor that was cut short would be another position.
"""

from __future__ import annotations

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Sequence
from typing import Final
from zlib import crc32

from ayder.broker.rocket import RocketPartition, require_epoch
from ayder.broker.state.partition import Partition
from ayder.broker.state.topics import Topic
from ayder.http.params import invalid
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import TopicPosition

__all__ = ["TopicCursors"]

_VERSION: Final = b"\1"
_ID_BYTES: Final = 8
_TEXT: Final = re.compile(rb"[A-Za-z0-9_-]+")
_MOST_BITS: Final = 63


class TopicCursors:
    """The cursors of one topic; of a rocket topic, those of its present epoch."""

    def __init__(self, topic: Topic, cluster_id: str, partitions: Sequence[Partition]) -> None:
        """``partitions``: of a rocket topic those of the epoch."""
        self.partitions = partitions
        self._topic = topic
        self._identity = topic.identity(cluster_id)
        first = partitions[0]
        self.epoch = first.epoch if isinstance(first, RocketPartition) else ""
        self._head = _VERSION + bytes.fromhex(self._identity) + bytes((len(self.epoch),)) + self.epoch.encode()

    # -- writing --------------------------------------------------------------------------------------------------
    def cursor(self, position: TopicPosition) -> bytes:
        """The cursor of a position."""
        base = min(position.offsets)
        numbers = (position.turn, base, *[offset - base for offset in position.offsets])
        return _sealed(self._head + b"".join(map(_leb128, numbers)))

    def behind_each(self, offsets: Sequence[int], number: int, read: range) -> list[bytes]:
        """The cursor behind each of the offsets ``read`` in one partition, for a reader that is at ``offsets`` in the others."""
        base = min(offsets)
        columns = [_leb128(offset - base) for offset in offsets]
        before = self._head + _leb128(number) + _leb128(base) + b"".join(columns[:number])
        after = b"".join(columns[number + 1 :])
        return [_sealed(before + _leb128(offset + 1 - base) + after) for offset in read]

    # -- reading --------------------------------------------------------------------------------------------------
    def position(self, text: bytes, name: str = "cursor", *, may_be_ahead: bool = False) -> TopicPosition:
        """The position that a cursor stands for; ``name`` is that of the parameter or header with it.

        ``may_be_ahead``: it may come from a node that knows already of further partitions.
        Raises ``AyderError``: invalid_request for what is no cursor or one of another topic, epoch_changed.
        """
        identity, epoch, numbers = _taken_apart(text, name)
        if identity != self._identity:
            raise AyderError(
                ErrorCode.INVALID_REQUEST,
                f"{name}: is of the topic with the id {identity}, and {self._topic.name!r} has the id {self._identity}: it is"
                " another topic, or was deleted and created again",
                parameter=name,
                topic_id=self._identity,
            )
        if epoch != self.epoch:
            require_epoch(epoch, self.partitions[0])
        turn, base, *above = numbers
        count = len(self.partitions)
        if not above or turn >= max(count, len(above)) or (len(above) > count and not may_be_ahead):
            raise _broken(name)
        if (base + max(above)) >> _MOST_BITS:
            raise _broken(name)
        return TopicPosition(tuple([base + offset for offset in above]), turn)


def _sealed(data: bytes) -> bytes:
    return urlsafe_b64encode(data + (crc32(data) & 0xFFFF).to_bytes(2, "little")).rstrip(b"=")


def _leb128(value: int) -> bytes:
    if value < 0x80:
        return bytes((value,))
    groups = bytearray()
    while value >= 0x80:
        groups.append(value & 0x7F | 0x80)
        value >>= 7
    groups.append(value)
    return bytes(groups)


def _taken_apart(text: bytes, name: str) -> tuple[str, str, list[int]]:
    """Topic id, epoch, and the numbers of a cursor: turn, base, offsets. Raises ``AyderError``."""
    if not _TEXT.fullmatch(text) or len(text) % 4 == 1:
        raise _broken(name)
    data = urlsafe_b64decode(text + b"=" * (-len(text) % 4))
    if data[:1] != _VERSION and _is_whole(data):
        raise invalid(name, f"has the format {data[0]}, which this release does not know")
    epoch_at = 1 + _ID_BYTES + 1
    if not _is_whole(data) or len(data) < epoch_at + 2:
        raise _broken(name)
    numbers_at = epoch_at + data[epoch_at - 1]
    numbers = _numbers(data[numbers_at:-2])
    if len(numbers) < 2:
        raise _broken(name)
    return data[1 : 1 + _ID_BYTES].hex(), data[epoch_at:numbers_at].decode("latin-1"), numbers


def _is_whole(data: bytes) -> bool:
    return len(data) > 2 and crc32(data[:-2]) & 0xFFFF == int.from_bytes(data[-2:], "little")


def _numbers(data: bytes) -> list[int]:
    """The LEB128 numbers in ``data``; none if one is cut short or too large."""
    numbers: list[int] = []
    value = shift = 0
    for byte in data:
        value |= (byte & 0x7F) << shift
        shift += 7
        if shift > _MOST_BITS:
            return []
        if byte < 0x80:
            numbers.append(value)
            value = shift = 0
    return [] if shift else numbers


def _broken(name: str) -> AyderError:
    return invalid(name, "is no cursor, or not a whole one: send next_cursor of a page, or the id of an event, as it came")
