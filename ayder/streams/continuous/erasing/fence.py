"""Keeps a continuous query from writing erased data back into the log.

An *erasure* is a log command that removes the records with certain keys. It covers only what precedes it in the log. The task
that runs a query may hold those records in memory, so none of its *steps* (its commits of rows and state) may follow the erasure.

From the moment that an erasure of its input is proposed, the task is therefore *outdated*: it proposes nothing more, and is
replaced by one that starts from the stored state. Erasures of other topics do not affect it.

A task is also outdated if its rows lack their owners once the feature level allows them (``unowned.py``).
"""

from __future__ import annotations

from ayder.broker.cleaning.erasure_streams import may_have_read
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.streams import Stream
from ayder.broker.writing.proposals import Proposals
from ayder.model.commands import LEVEL_10


class TaskOutdated(Exception):
    """The task must be replaced, because records were erased from the query's input."""


class ErasureFence:
    """Detects the erasures of a query's input that had not been applied when this object was created."""

    def __init__(self, state: StateMachine, proposals: Proposals, stream: Stream) -> None:
        self._state = state
        self._proposals = proposals
        self._stream = stream
        self.lacks_owners = False
        self._checked_index = state.applied_index
        """The log index up to which erasures need not be examined again."""

    def is_outdated(self) -> bool:
        if self.lacks_owners and self._state.level >= LEVEL_10:
            return True

        # First, the erasures that have been applied since the last check, newest first.
        for erasure in reversed(self._state.erasures.known):
            if erasure.index <= self._checked_index:
                break
            if may_have_read(self._stream, erasure.topic_ids):
                return True
        self._checked_index = self._state.applied_index

        # Then those that have only been proposed, because a step that is proposed now would follow them in the log.
        return any(may_have_read(self._stream, topic_ids) for topic_ids in self._proposals.unapplied_erasures())

    def check(self) -> None:
        """Raise ``TaskOutdated`` if the task is outdated. Call this before proposing a step, with no ``await`` in between."""
        if self.is_outdated():
            raise TaskOutdated
