"""The replication progress of one follower, as its leader tracks it, and the window of appends in flight to it.

Owns: the three states of a follower, its match and next index, the flow control of appends, when it was last heard, and the
leader's half of the damage rule. Must not know: the log, the other followers, what is committed.

* *probe*: it is not known where the logs agree; one append at a time, answered by a match or a hint;
* *replicate*: the logs agree at ``match_index``; appends follow one another without waiting, within the window;
* *snapshot*: the follower needs entries that are gone; only a snapshot is offered to it.

Invariants: ``match_index < next_index``; ``match_index`` falls only when the follower lost what it had synced (a new
incarnation); a damaged follower counts for nothing; the window's bytes are the sum of what is in it. Source: thesis 3.5, 10.2.1;
guarantees R-8, R-16; ADR 0019.
"""

from __future__ import annotations

import enum
from collections import deque

import attrs

from ayder.model.entries import LogIndex, NodeId, Term
from ayder.raft.messages import Barrier

__all__ = ["Limits", "Progress", "ProgressState", "ReadRange", "SendSnapshot"]


@attrs.frozen(kw_only=True)
class Limits:
    """Bounds of replication, per follower where they speak of messages."""

    max_append_entries: int = 64
    max_append_bytes: int = (1 << 20) - (64 << 10)
    """Payload bytes of one append; a single larger entry goes alone. With its headers, an append of several entries fits the
    minimum of ``cluster.max_frame_bytes``."""
    max_inflight_appends: int = 64
    max_inflight_bytes: int = 8 << 20
    cache_bytes: int = 16 << 20
    """Payload bytes of written entries kept in memory for followers that are nearly up to date."""
    catch_up_entries: int = 64
    """A learner that lacks no more than this is caught up."""


class ProgressState(enum.Enum):
    """How entries are sent to a follower; the module header explains each."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@attrs.frozen(slots=True)
class ReadRange:
    """Entries to be read from disk for ``peer``, from ``first`` to at most ``last``, and handed to ``append_read``."""

    peer: NodeId
    term: Term
    first: LogIndex
    last: LogIndex
    max_bytes: int


@attrs.frozen(slots=True)
class SendSnapshot:
    """A snapshot to be fetched for ``peer``, which needs entries that are gone, and handed to ``snapshot_message``."""

    peer: NodeId
    term: Term
    first_index: LogIndex
    """The oldest entry of the log: any snapshot at or above ``first_index - 1`` will do."""


@attrs.define(slots=True, eq=False)
class Progress:
    """The state of replication to one follower. Times are ticks of the leader."""

    peer: NodeId
    next_index: LogIndex
    last_contact: int
    match_index: LogIndex = 0
    state: ProgressState = ProgressState.PROBE
    incarnation: int = -1
    """The newest incarnation of the follower's disk that it named; -1: it did not answer yet."""
    damaged: bool = False
    barrier: Barrier | None = None
    """The entry up to which a damaged follower must be repaired: one that was proposed after the damage was seen."""
    barrier_told: bool = False
    whole_incarnation: int = -1
    """The incarnation that was reported undamaged; older messages that say otherwise are ignored."""
    acked_round: int = 0
    """The newest round of heartbeats that the follower acknowledged."""
    commit_told: LogIndex = 0
    """The commit index that the follower has learned from an append."""
    moved: int = 0
    """The tick at which an append was last sent or answered: a long silence after it means that a message was lost."""
    waiting: bool = False
    """Whether the one append of a probe, or the snapshot, is under way."""
    inflight: deque[tuple[LogIndex, int]] = attrs.field(factory=deque)
    """Last index and payload bytes of each append in flight."""
    inflight_bytes: int = 0
    snapshot_index: LogIndex = 0

    # -- changes of state -----------------------------------------------------------------------------------------
    def probe(self, next_index: LogIndex) -> None:
        """Search again for the entry at which the logs agree, beginning with an append at ``next_index``."""
        self._enter(ProgressState.PROBE)
        self.next_index = max(next_index, self.match_index + 1)

    def replicate(self) -> None:
        """The logs agree at the match index: send the entries after it without waiting."""
        self._enter(ProgressState.REPLICATE)
        self.next_index = self.match_index + 1

    def need_snapshot(self) -> None:
        """The entry before ``next_index`` is gone from the leader's log: only a snapshot helps."""
        self._enter(ProgressState.SNAPSHOT)

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.waiting = self.barrier_told = False
        self.inflight.clear()
        self.inflight_bytes = 0
        self.snapshot_index = 0

    # -- what the follower said -----------------------------------------------------------------------------------
    def heard(self, now: int, incarnation: int, damaged: bool, leader_last: LogIndex) -> bool:
        """Take note of a reply. ``False``: it was sent before the follower lost synced bytes, and must not count (guarantee
        R-16).

        When damage is first seen, the barrier is the *next* entry: the caller has it proposed (``Leader.barrier_wanted``).
        """
        if incarnation < self.incarnation or (damaged and incarnation == self.whole_incarnation):
            return False
        self.last_contact = now
        if incarnation > self.incarnation:
            before, self.incarnation = self.incarnation, incarnation
            if before >= 0:
                self.match_index = 0
                self.probe(self.next_index)
        if damaged and (self.barrier is None or self.barrier.incarnation != incarnation):
            self.barrier = Barrier(incarnation, leader_last + 1)
            self.probe(self.next_index)
        if not damaged:
            self.barrier, self.whole_incarnation = None, incarnation
        self.damaged = damaged
        return True

    def accepted(self, index: LogIndex, now: int) -> None:
        """The follower has synced the leader's log up to ``index``."""
        self.moved = now
        self.match_index = max(self.match_index, index)
        while self.inflight and self.inflight[0][0] <= index:
            self.inflight_bytes -= self.inflight.popleft()[1]
        self.next_index = max(self.next_index, self.match_index + 1)
        if self.state is ProgressState.PROBE or self.match_index >= self.snapshot_index > 0:
            self.replicate()

    # -- what may be sent -----------------------------------------------------------------------------------------
    def may_send(self, limits: Limits) -> bool:
        """Whether another append may go out now."""
        if self.state is ProgressState.REPLICATE:
            return len(self.inflight) < limits.max_inflight_appends and self.inflight_bytes < limits.max_inflight_bytes
        return not self.waiting

    def sent(self, last_index: LogIndex, size: int, now: int) -> None:
        """An append up to ``last_index`` went out."""
        self.moved = now
        if self.state is ProgressState.REPLICATE:
            self.next_index = last_index + 1
            self.inflight.append((last_index, size))
            self.inflight_bytes += size
        else:
            self.waiting = True

    def check_invariants(self, leader_last: LogIndex) -> None:
        """Raise ``AssertionError`` when the state is one that no run may reach."""
        assert self.match_index < self.next_index <= leader_last + 1, (self, leader_last)
        assert self.inflight_bytes == sum(size for _, size in self.inflight), self
        assert self.state is ProgressState.REPLICATE or not self.inflight, self

    def __repr__(self) -> str:
        # Tests compare this line.
        flags = "".join(text for text, on in ((" waiting", self.waiting), (" damaged", self.damaged)) if on)
        return (
            f"{self.peer} {self.state.value} match={self.match_index} next={self.next_index} inflight={len(self.inflight)}{flags}"
        )
