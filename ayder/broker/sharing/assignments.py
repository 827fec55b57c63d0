"""The values that a leader issues to members, and their text forms, which are opaque to clients.

* A stamp is three numbers, as in ``3.1207.45``.
* An assignment is ``none``, or its stamp and then each topic's id and bit mask of partitions in hexadecimal, as in
  ``3.1207.45-1.3f-a.5``.
* One with more than 256 topics or 1,024 partitions must still fit in a URL, and a new leader must understand it. So it is its
  stamp, an underscore, and that list compressed with zlib, in base64url. Each id is then the difference from the previous one.
* A commit names a member and the stamp of its assignment, as in ``web-1@3.1207.45``.

Each ``parse`` method raises ``ValueError`` for a text that no node would have issued.
"""

from __future__ import annotations

import re
import zlib
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Iterable
from functools import lru_cache
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from ayder.model.records import MAX_PARTITIONS, NAME, partition_of, partition_uid, topic_of

MAX_GROUP_TOPICS: Final = 1024
MAX_GROUP_PARTITIONS: Final = 8192
"""The most that a group reads with one list of patterns. One request can commit them all."""
GROUP_LIMIT: Final = f"{MAX_GROUP_TOPICS:,} topics with {MAX_GROUP_PARTITIONS:,} partitions in all"
_MAX_PLAIN_TOPICS: Final = 256
_STAMP: Final = re.compile(r"([0-9]{1,19})\.([0-9]{1,19})\.([0-9]{1,19})")
_TOPIC: Final = re.compile(r"([0-9a-f]{1,12})\.([0-9a-f]{1,256})")
_MEMBER: Final = re.compile(f"({NAME})@(.+)")
_MAX_ASSIGNMENT_CHARACTERS: Final = 32 << 10


class Stamp(NamedTuple):
    """Identifies one response to a heartbeat. A later response has a higher stamp, also if it is from another leader."""

    term: int
    applied_index: int
    number: int

    def __str__(self) -> str:
        return f"{self.term}.{self.applied_index}.{self.number}"

    @staticmethod
    def parse(text: str) -> Stamp:
        match = _STAMP.fullmatch(text)
        if match is None:
            raise ValueError("not a stamp")
        return Stamp(*map(int, match.groups()))


NO_STAMP: Final = Stamp(0, 0, 0)


class Assignment(NamedTuple):
    """A set of partitions, and the stamp of the response that offered it.

    The stamp tells apart two periods in which a member has the same partition, so that a late commit from the first is ignored.
    """

    stamp: Stamp
    uids: frozenset[int]

    def __str__(self) -> str:
        if not self.uids:
            return "none"
        topics = [(topic_id, sum([1 << n for n in numbers])) for topic_id, numbers in numbers_by_topic(self.uids).items()]
        if len(topics) <= _MAX_PLAIN_TOPICS and len(self.uids) <= MAX_PARTITIONS:
            return "-".join([str(self.stamp), *[f"{topic_id:x}.{mask:x}" for topic_id, mask in topics]])
        steps = [f"{topic_id - previous:x}.{mask:x}" for (previous, _), (topic_id, mask) in pairwise([(0, 0), *topics])]
        return f"{self.stamp}_{urlsafe_b64encode(zlib.compress('-'.join(steps).encode())).decode().rstrip('=')}"

    @staticmethod
    def parse(text: str) -> Assignment:
        if text == "none":
            return NOTHING
        if len(text) > _MAX_ASSIGNMENT_CHARACTERS:
            raise ValueError("too long")
        stamp, is_compressed, listed = text.partition("_")
        if is_compressed:
            listed = _decompressed(listed)
        else:
            stamp, _, listed = text.partition("-")

        uids = set[int]()
        topic_id = 0
        for topic in listed.split("-"):
            match = _TOPIC.fullmatch(topic)
            if match is None:
                raise ValueError("not a topic's partitions")
            topic_id = int(match[1], 16) + (topic_id if is_compressed else 0)
            mask = int(match[2], 16)
            first = partition_uid(topic_id, 0)
            uids.update([first + number for number in range(mask.bit_length()) if mask >> number & 1])
            if len(uids) > MAX_GROUP_PARTITIONS:
                raise ValueError("too many partitions")
        if not uids:
            raise ValueError("no partitions")
        return Assignment(Stamp.parse(stamp), frozenset(uids))


NOTHING: Final = Assignment(NO_STAMP, frozenset())


def numbers_by_topic(uids: Iterable[int]) -> dict[int, list[int]]:
    """Return the numbers of these partitions by topic id, in ascending order."""
    return {topic_id: list(map(partition_of, of_topic)) for topic_id, of_topic in groupby(sorted(uids), topic_of)}


def _decompressed(text: str) -> str:
    decompressor = zlib.decompressobj()
    try:
        listed = decompressor.decompress(b64decode(text + "==", b"-_"), _MAX_ASSIGNMENT_CHARACTERS)
    except zlib.error:
        raise ValueError("not compressed") from None
    if not decompressor.eof:
        raise ValueError("truncated or too long")
    return listed.decode()


class Committer(NamedTuple):
    """The member on whose behalf a commit is made, and the stamp of the assignment with which it read the records."""

    name: str
    stamp: Stamp

    def __str__(self) -> str:
        return f"{self.name}@{self.stamp}"

    @staticmethod
    @lru_cache(256)  # a request repeats it for each partition
    def parse(text: str) -> Committer:
        match = _MEMBER.fullmatch(text)
        if match is None:
            raise ValueError("not a member")
        return Committer(match[1], Stamp.parse(match[2]))
