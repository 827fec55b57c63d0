"""Linearizable reads (ReadIndex): each waits until a quorum confirms the leader, then until its index is applied.

A read takes two steps:

1. ``Consensus``, the Raft state machine, notes its commit index as the *read index*. A quorum then confirms that this node is
   still the leader, by replying to a heartbeat (``leader.py``).
2. The read waits until the ``Applier``, which applies committed entries to the node's state, has reached the read index.

A read is a callback, so it needs no task. The reads of one poller iteration form a *batch*, which takes both steps together.
Callbacks run at the end of an iteration, never inside a step of consensus, and within the poller's time slice.

A read that has nothing to return yet can be *parked*, which sends no heartbeats. By the time that it is woken, a new entry or a
periodic heartbeat has usually confirmed the leader. If not, it then takes both steps like a new read.

References: Ongaro's Raft thesis, section 6.4; guarantee R-13.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Final, NamedTuple

import attrs
import trio

from ayder.model.entries import LogIndex
from ayder.model.errors import AyderError, ErrorCode
from ayder.raft.consensus import Consensus
from ayder.raft.interfaces import Applier
from ayder.raft.leader import Arrival, Leader
from ayder.runtime.poller import Poller
from ayder.runtime.slices import SlicedEvent, call_in_turn

MAX_PARKED_S: Final = 0.25
"""A parked read is woken at the first tick after this time."""
Confirmed = Callable[[AyderError | None], None]
"""Is called once: with ``None`` when the read may be served, or else with the reason why not (not_leader, no_quorum)."""


@attrs.define(eq=False)
class _Batch:
    reads: list[tuple[Confirmed, float]] = attrs.field(factory=list)
    """Each read's callback, and its deadline on Trio's clock."""


class _Parked(NamedTuple):
    leader: Leader
    arrival: Arrival
    wake_at: float
    timeout_s: float


class PendingReads:
    """The reads in progress.

    The *driver*, which does the I/O for ``Consensus``, calls ``release`` after each step and ``expire`` on each tick. Its
    ``advance`` sends the messages that consensus has prepared.
    """

    def __init__(self, consensus: Consensus, applier: Applier, poller: Poller, advance: Callable[[], None]) -> None:
        self._consensus = consensus
        self._applier = applier
        self._poller = poller
        self._advance = advance
        self._arriving = _Batch()
        """The reads of this iteration, which consensus does not know yet."""
        self._begun: dict[_Batch, None] = {}
        """The batches that are in either step."""
        self._unapplied: deque[tuple[LogIndex, _Batch]] = deque()
        """The batches in step 2, by ascending read index."""
        self._parked: dict[Confirmed, _Parked] = {}
        """The parked reads, oldest first."""
        self._call_soon = poller.call_in_slice

    def add(self, confirmed: Confirmed, timeout_s: float) -> None:
        """Start a read. ``confirmed`` is never called before this method has returned."""
        if not self._arriving.reads:
            self._poller.call_at_end(self._begin)
        self._arriving.reads.append((confirmed, trio.current_time() + timeout_s))

    async def wait(self, timeout_s: float) -> None:
        """Start a read, and wait until it may be served. Raises ``AyderError`` (not_leader, no_quorum)."""
        errors: list[AyderError] = []
        ended = SlicedEvent()

        def confirmed(error: AyderError | None) -> None:
            if error is not None:
                errors.append(error)
            ended.set()

        self.add(confirmed, timeout_s)
        await ended.wait()
        if errors:
            raise errors.pop()  # a remaining reference would form a cycle with the traceback

    def park(self, confirmed: Confirmed, timeout_s: float) -> None:
        """Like ``add``, but do nothing until ``wake`` is called or ``MAX_PARKED_S`` has passed. Only for a ready leader."""
        leader = self._consensus.leadership
        assert leader is not None
        self._parked[confirmed] = _Parked(leader, leader.park_read(), trio.current_time() + MAX_PARKED_S, timeout_s)

    def wake(self, confirmed: Confirmed) -> None:
        """Resume a read if it is still parked. This may be called while an entry is being applied."""
        parked = self._parked.pop(confirmed, None)
        if parked is not None:
            self._call_soon(partial(self._resume, confirmed, parked))

    def forget(self, confirmed: Confirmed) -> None:
        """Drop a read if it is still parked."""
        self._parked.pop(confirmed, None)

    def _resume(self, confirmed: Confirmed, parked: _Parked) -> None:
        is_applied = self._applier.applied_index >= parked.arrival.commit_index
        if is_applied and parked.leader.is_confirmed_since(parked.arrival):
            confirmed(None)
        else:
            self.add(confirmed, parked.timeout_s)

    def _begin(self) -> None:
        batch = self._arriving
        self._arriving = _Batch()
        self._begun[batch] = None
        if self._consensus.leadership is None:
            self._end(batch, is_confirmed=False)
        else:
            self._consensus.read_index(batch)
            self._advance()

    def release(self) -> None:
        """End the reads for which leadership was lost, and the confirmed ones whose read index has been applied."""
        if not self._begun:
            return
        for released in self._consensus.take_reads():
            batch = released.token
            assert isinstance(batch, _Batch), batch
            if released.index is None:
                self._end(batch, is_confirmed=False)
            else:
                self._unapplied.append((released.index, batch))

        # The state would otherwise lack writes that were committed before the read arrived.
        while self._unapplied and self._unapplied[0][0] <= self._applier.applied_index:
            _read_index, batch = self._unapplied.popleft()
            self._end(batch, is_confirmed=True)

    def expire(self, now: float) -> None:
        """Wake the reads that have been parked for long enough, and fail those that are past their deadline."""
        overdue = list(takewhile(lambda confirmed: self._parked[confirmed].wake_at <= now, self._parked))
        for confirmed in overdue:
            call_in_turn(partial(self.wake, confirmed))  # each goes on to start a task

        for batch in self._begun:
            for confirmed, deadline in batch.reads:
                if deadline <= now:
                    self._call_soon(partial(confirmed, _timed_out()))
            batch.reads = [(confirmed, deadline) for confirmed, deadline in batch.reads if deadline > now]

        # While the disk hangs, nothing is applied, so the batches in step 2 would accumulate.
        while self._unapplied and not self._unapplied[0][1].reads:
            _read_index, batch = self._unapplied.popleft()
            del self._begun[batch]

    def _end(self, batch: _Batch, *, is_confirmed: bool) -> None:
        del self._begun[batch]
        for confirmed, _deadline in batch.reads:
            self._call_soon(partial(confirmed, None if is_confirmed else _leadership_lost()))


def _leadership_lost() -> AyderError:
    return AyderError(ErrorCode.NOT_LEADER, "leadership was lost before the read was confirmed", leader_url=None)


def _timed_out() -> AyderError:
    message = "timed out waiting for a majority to confirm that this node is still the leader; retry the request"
    return AyderError(ErrorCode.NO_QUORUM, message, leader_url=None)
