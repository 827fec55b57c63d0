"""The values that a leader issues to members, and their text forms, which are opaque to clients.

* A stamp is three numbers, as in ``3.1207.45``.
* An assignment is ``none``, or its stamp and then each topic's id and bit mask of partitions in hexadecimal, as in
  ``3.1207.45-1.3f-a.5``.
* A commit names a member and the stamp of its assignment, as in ``web-1@3.1207.45``.

Each ``parse`` method raises ``ValueError`` for a text that no node would have issued.
"""

from __future__ import annotations

import re
from collections import Counter
from functools import lru_cache
from typing import Final, NamedTuple

from ayder.model.records import MAX_PARTITIONS, NAME, partition_of, partition_uid, topic_of

_STAMP: Final = re.compile(r"([0-9]{1,19})\.([0-9]{1,19})\.([0-9]{1,19})")
_TOPIC: Final = re.compile(r"([0-9a-f]{1,12})\.([0-9a-f]{1,256})")
_MEMBER: Final = re.compile(f"({NAME})@(.+)")
_MAX_ASSIGNMENT_CHARACTERS: Final = 8192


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
        masks = Counter[int]()
        for uid in self.uids:
            masks[topic_of(uid)] |= 1 << partition_of(uid)
        return "-".join([str(self.stamp), *[f"{topic_id:x}.{mask:x}" for topic_id, mask in sorted(masks.items())]])

    @staticmethod
    def parse(text: str) -> Assignment:
        if text == "none":
            return NOTHING
        if len(text) > _MAX_ASSIGNMENT_CHARACTERS:
            raise ValueError("too long")
        return _parse_assignment(text)


NOTHING: Final = Assignment(NO_STAMP, frozenset())


@lru_cache(256)  # every read and heartbeat repeats it
def _parse_assignment(text: str) -> Assignment:
    stamp, *topics = text.split("-")
    uids = set[int]()
    for topic in topics:
        match = _TOPIC.fullmatch(topic)
        if match is None:
            raise ValueError("not a topic's partitions")
        topic_id = int(match[1], 16)
        mask = int(match[2], 16)
        uids.update([partition_uid(topic_id, number) for number in range(mask.bit_length()) if mask >> number & 1])
        if len(uids) > MAX_PARTITIONS:
            raise ValueError("too many partitions")
    if not uids:
        raise ValueError("no partitions")
    return Assignment(Stamp.parse(stamp), frozenset(uids))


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
