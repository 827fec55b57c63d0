"""Keeps a continuous query from writing erased data back into the log.

An erasure removes what precedes it in the log. A query's task may hold the erased data in memory, so none of its steps may follow
the erasure. From the moment that an erasure of its input is proposed, the task is therefore *outdated*: it proposes nothing more,
and is replaced by one that starts from the stored state. Erasures of other topics do not affect it.
"""

from __future__ import annotations

from itertools import takewhile

from ayder.broker.cleaning.erasure_streams import may_have_read
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.streams import Stream
from ayder.broker.writing.proposals import Proposals


class TaskOutdated(Exception):
    """The task must be replaced, because records were erased from the query's input."""


class ErasureFence:
    """Detects the erasures of a query's input that had not been applied when this object was created."""

    def __init__(self, state: StateMachine, proposals: Proposals, stream: Stream) -> None:
        self._state = state
        self._proposals = proposals
        self._stream = stream
        self._checked_index = state.applied_index

    def is_outdated(self) -> bool:
        applied = takewhile(lambda erasure: erasure.index > self._checked_index, reversed(self._state.erasures.known))
        if any(may_have_read(self._stream, erasure.topic_ids) for erasure in applied):
            return True
        self._checked_index = self._state.applied_index
        return any(may_have_read(self._stream, topic_ids) for topic_ids in self._proposals.unapplied_erasures())

    def check(self) -> None:
        """Raise ``TaskOutdated`` if the task is outdated. Call this before proposing a step, with no ``await`` in between."""
        if self.is_outdated():
            raise TaskOutdated
