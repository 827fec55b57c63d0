"""Continuous queries in the replicated state: their definitions and progress.

Must not know: the language of queries, what their operators remember, which node runs them, which steps count
(``model/fence.py``).

A step of a continuous query is one group of commands: the rows it puts out, the facts its operators need, the offsets its sources
have reached. Invariant: within one incarnation ``seq`` grows by one with each step that counts.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

import attrs
import msgspec

from ayder.model.commands import DeleteStream, PutStream, SetStreamState, StreamCommand, StreamStep
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.fence import RUNNING, Fence, check_fence
from ayder.model.records import topic_of

__all__ = ["Stream", "StreamChanged", "StreamStepped", "StreamTable"]

_SOURCE_SHIFT: Final = 48
_UID_BITS: Final = (1 << _SOURCE_SHIFT) - 1


class StreamChanged(NamedTuple):
    """A continuous query was created, deleted, paused or resumed; not ``changed``: it was as asked for already."""

    changed: bool


class StreamStepped(NamedTuple):
    """Whether a step counts, and with it the commands it guards."""

    taken: bool


class Stream(msgspec.Struct, array_like=True):
    """One continuous query. Changed in place."""

    name: str
    incarnation: int
    spec: bytes
    created_index: int
    seq: int = 0
    state: str = RUNNING
    reason: str = ""
    """Why the query failed."""
    next_offsets: dict[int, int] = {}
    """Next offset to read, by partition uid and, in the bits above, the number of the source."""
    facts: bytes = b""
    """State of the operators, opaque here."""
    stepped_at_ms: int = 0
    """Log time of the last step that counted; 0: none has."""

    @property
    def fence(self) -> Fence:
        """The facts that decide which commands count."""
        return Fence(self.incarnation, self.seq, self.state == RUNNING)

    @property
    def topic_ids(self) -> set[int]:
        """The topics it has read; none before its first step."""
        return {topic_of(place & _UID_BITS) for place in self.next_offsets}

    def sides_of(self, topic_ids: Collection[int]) -> set[int]:
        """The numbers of its sources that are among these topics."""
        return {place >> _SOURCE_SHIFT for place in self.next_offsets if topic_of(place & _UID_BITS) in topic_ids}


@attrs.define(slots=True, eq=False)
class StreamTable:
    """All continuous queries by name. ``version`` is raised when one is created, deleted, paused or resumed."""

    by_name: dict[str, Stream] = attrs.field(factory=dict)
    version: int = 0

    def apply(self, command: StreamCommand, index: int, log_time_ms: int) -> StreamChanged | StreamStepped | AyderError:
        """Apply a command of the entry at ``index``. A step that does not count is no error: the result says so."""
        stream = self.by_name.get(command.name)
        counts, _ = check_fence(None if stream is None else stream.fence, command)
        if isinstance(command, StreamStep):
            if counts and stream is not None:
                stream.seq, stream.facts, stream.stepped_at_ms = command.seq, command.facts, log_time_ms
                stream.next_offsets = {**stream.next_offsets, **command.next_offsets}
            return StreamStepped(counts)
        return self._changed(command, stream, counts, index)

    def _changed(
        self, command: PutStream | DeleteStream | SetStreamState, stream: Stream | None, counts: bool, index: int
    ) -> StreamChanged | AyderError:
        if isinstance(command, PutStream):
            if stream is not None:
                return StreamChanged(False) if stream.spec == command.spec else _exists(command.name)
            self.by_name[command.name] = Stream(command.name, command.incarnation, command.spec, index)
        elif stream is None or not counts:
            return AyderError(ErrorCode.STREAM_NOT_FOUND, f"there is no continuous query {command.name!r}", stream=command.name)
        elif isinstance(command, DeleteStream):
            del self.by_name[command.name]
        else:
            if (stream.state, stream.reason) == (command.state, command.reason):
                return StreamChanged(False)
            stream.state, stream.reason = command.state, command.reason
        self.version += 1
        return StreamChanged(True)


def _exists(name: str) -> AyderError:
    return AyderError(
        ErrorCode.STREAM_EXISTS, f"a continuous query {name!r} with another definition exists: delete it first", stream=name
    )
