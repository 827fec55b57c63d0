"""Copy-on-write captures of partition state at one log entry, read by a worker thread while later entries are applied.

A *capture* is the view from which a checkpoint is written. Captures are numbered, and starting one does no work per partition;
each partition is read when the worker reaches it. A partition that changes before then first saves its state into the capture,
and then records the newest capture's number. ``Partition.state_at`` reads the state first and checks that number afterwards, so
it never returns a state that changed during the read.

Invariant: every change to a partition is preceded by ``Partition._before_change`` and happens on the state machine's thread.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Generic, TypeVar

S = TypeVar("S")


class Capture(Generic[S]):
    """The partitions' state at one log entry. ``kept`` has the saved state of those changed since, by partition id."""

    __slots__ = ("__weakref__", "is_complete", "kept", "number")

    def __init__(self, number: int) -> None:
        self.number = number
        self.kept: dict[int, S] = {}
        self.is_complete = False

    def complete(self) -> None:
        """Release the saved states once every partition has been read. Safe to call from any thread."""
        self.is_complete = True
        self.kept = {}


class Captures(Generic[S]):
    """The open captures (copy-on-write views of all partitions). Each ends when it is completed or no longer referenced."""

    __slots__ = ("_open", "newest")

    def __init__(self) -> None:
        self.newest = 0
        """Number of the newest capture."""
        self._open: list[weakref.ref[Capture[S]]] = []

    def begin(self) -> Capture[S]:
        """Start a copy-on-write view of the partitions' current state."""
        self.newest += 1
        capture: Capture[S] = Capture(self.newest)
        self._open = [reference for reference in self._open if (known := reference()) is not None and not known.is_complete]
        self._open.append(weakref.ref(capture))
        return capture

    def keep(self, uid: int, since: int, state: Callable[[], S]) -> None:
        """Save the state of partition ``uid``, which is about to change, in each open view that began after its last change.

        ``since`` is the number of the view that was the newest at the time of that change.
        """
        for reference in self._open:
            capture = reference()
            if capture is not None and not capture.is_complete and capture.number > since:
                capture.kept[uid] = state()
