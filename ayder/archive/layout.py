"""The names of the objects in an archive, and what they say.

Owns: how names are made and read. Must not know: buckets, what is inside an object.

```
<line>/log/<first index>[-<edition>]          committed entries, from that one on
<line>/copies/<copy>                          the manifest of a full copy, written last
<line>/pieces/<copy>/<number>                 the pieces of its files
<line>/heads/<index>-<log time>               up to that log time, that entry was the last one
erasures/<timestamp>-<line>-<index>           what is to be erased from all of these; it goes when that is done
```

A *line* is one history of the log without a gap; its name begins with the wall clock at which it was begun. The name of a *copy*
has the index and the timestamp of its last entry. A log object without what was erased is another *edition*: the newest one
counts. Numbers are hexadecimal and of fixed width, so names sort as what they name.
Objects with other names are passed over.
"""

from __future__ import annotations

import re
from typing import Final, Self

import attrs

from ayder.broker.state.timestamps import Stretch
from ayder.model.entries import LogIndex, Term

__all__ = [
    "BEFORE_ALL", "COPIES", "ERASURES", "HEADS", "LOG", "PIECES", "CopyName", "LineName", "Mark", "Position", "edition_of",
    "erasure_name", "erasure_time_of", "log_index_of", "log_name",
]  # fmt: skip

LOG: Final = "log"
COPIES: Final = "copies"
PIECES: Final = "pieces"
HEADS: Final = "heads"
ERASURES: Final = "erasures"
_INDEX_DIGITS: Final = 16

_LINE: Final = re.compile(r"([0-9a-f]{12})-([0-9a-f]{8})")
_COPY: Final = re.compile(r"([0-9a-f]{16})-([0-9a-f]{12})-([0-9a-f]{8})")
_ERASURE: Final = re.compile(rf"{ERASURES}/([0-9a-f]{{12}})-{_LINE.pattern}-[0-9a-f]{{16}}")
_LOG: Final = re.compile(r"([0-9a-f]{16})(?:-([0-9a-f]{4}))?")


@attrs.frozen(slots=True)
class Mark:
    """One entry of the log, as two histories tell it apart: they may have another entry at the same index."""

    index: LogIndex
    term: Term
    log_time_ms: int


BEFORE_ALL: Final = Mark(0, 0, 0)


@attrs.frozen(slots=True)
class Position:
    """How far a node has applied its log."""

    mark: Mark
    correction_ms: int
    """What is added to log time to get timestamps now."""
    now_ms: int = 0
    """The current log time."""
    cluster_id: str = ""
    stretches: tuple[Stretch, ...] = ()
    """Earlier corrections, for dating past events."""

    @property
    def timestamp_ms(self) -> int:
        """The timestamp of the last entry."""
        return self.mark.log_time_ms + self.correction_ms


@attrs.frozen(slots=True, order=True)
class LineName:
    """The name of a line."""

    began_ms: int
    nonce: str
    """Eight hexadecimal digits, drawn: two nodes may begin a line in the same millisecond."""

    def __str__(self) -> str:
        return f"{self.began_ms:012x}-{self.nonce}"

    @classmethod
    def read(cls, text: str) -> Self | None:
        """The inverse of ``str``; ``None`` for any other name."""
        found = _LINE.fullmatch(text)
        return None if found is None else cls(int(found[1], 16), found[2])


@attrs.frozen(slots=True, order=True)
class CopyName:
    """The name of a full copy."""

    index: LogIndex
    """The entry at which it stands."""
    timestamp_ms: int
    """The timestamp of that entry, as records show it."""
    nonce: str

    def __str__(self) -> str:
        return f"{self.index:016x}-{self.timestamp_ms:012x}-{self.nonce}"

    @classmethod
    def read(cls, text: str) -> Self | None:
        """The inverse of ``str``; ``None`` for any other name."""
        found = _COPY.fullmatch(text)
        return None if found is None else cls(int(found[1], 16), int(found[2], 16), found[3])


def log_name(line: LineName, first: LogIndex, edition: int = 0) -> str:
    """The name of the log object that begins with entry ``first``."""
    return f"{line}/{LOG}/{first:016x}" + (f"-{edition:04x}" if edition else "")


def log_index_of(name: str) -> LogIndex | None:
    """The first entry in a log object, by the last part of its name; ``None`` for any other name."""
    found = _LOG.fullmatch(name.rpartition("/")[2])
    return None if found is None else int(found[1], 16)


def edition_of(name: str) -> int:
    """The edition of a log object, by its name; 0: it is as it was written first."""
    return int(name.rpartition("-")[2], 16) if len(name.rpartition("/")[2]) > _INDEX_DIGITS else 0


def erasure_name(line: LineName, index: LogIndex, timestamp_ms: int) -> str:
    """The name of a list of erasures, of which the last one has this entry and time."""
    return f"{ERASURES}/{timestamp_ms:012x}-{line}-{index:016x}"


def erasure_time_of(name: str) -> int | None:
    """The time in the name of a list of erasures; ``None`` for any other name."""
    found = _ERASURE.fullmatch(name)
    return None if found is None else int(found[1], 16)
