"""Replaces the applier after an entry was only partly applied. The state is then invalid and the node must stop.

Some callers of the driver, such as request handlers and the snapshot receiver, catch exceptions. The error is therefore
raised again on every later access to the state, which soon happens in one of the driver's own tasks.
"""

from __future__ import annotations

from ayder.model.entries import LogEntry, LogIndex, Placement


class HalfApplied:
    """An ``Applier`` whose every operation raises ``failure``."""

    def __init__(self, failure: BaseException) -> None:
        self._failure = failure

    @property
    def applied_index(self) -> LogIndex:
        raise self._failure

    def apply(self, _entry: LogEntry, _placement: Placement) -> None:
        raise self._failure
