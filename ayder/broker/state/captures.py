"""Copy-on-write captures of partition state at one log entry, read by a worker thread while later entries are applied.

A *capture* is the view from which a checkpoint is written. Starting one copies nothing: the worker reads each partition when it
gets to it. If a partition is about to change before then, it first saves its old state in the capture.

Captures are numbered, and each partition records the number of the newest capture before it changes. The worker
(``Partition.state_at``) reads a partition's state and then that number. If the number shows that the partition has changed since
the capture began, the worker uses the saved state instead.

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
        self._open: list[weakref.ref[Capture[S]]] = []

    def begin(self) -> Capture[S]:
        self.newest += 1
        capture: Capture[S] = Capture(self.newest)
        self._open = [reference for reference in self._open if (known := reference()) is not None and not known.is_complete]
        self._open.append(weakref.ref(capture))
        return capture

    def keep(self, uid: int, since: int, state: Callable[[], S]) -> None:
        """Save ``state()`` for partition ``uid``, which is about to change, in every open capture that does not have it yet.

        Those are the captures with a number above ``since``, the value of ``newest`` when the partition last changed.
        """
        for reference in self._open:
            capture = reference()
            if capture is not None and not capture.is_complete and capture.number > since:
                capture.kept[uid] = state()
