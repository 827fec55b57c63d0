"""Decides when a working leader hands over to a better voter, by a leadership transfer. The rules for elections are unaffected.

There are two reasons for a *hand-over*:

* The leader's disk is *slow*: a sync takes at least four times as long as on the other voters, and at least 50 ms longer.
* The leader is not in ``cluster.preferred_leaders``, and a listed voter could take over.

A voter with a slow disk is never chosen, so the two reasons do not undo each other. Nor is one that reaches fewer voters than the
leader does, because those voters would be left without a leader.

A reason must hold at several consecutive checks, which gives the voters' measurements time to arrive. A sync time is a median,
and stays high for a while after the disk has recovered. So for a slow disk, a check counts only if the latest sample is slow too.

Leadership could still move endlessly if disk speeds keep changing, or if the nodes have different preferred leaders. The cluster
therefore makes at most four hand-overs in ten minutes. Every node keeps the start times of the latest four, and sends them to its
peers once a second, so a restarted node gets them back from the others. They are *log times*, read from the clock that timestamps
entries. That clock is the same on all members, so a time identifies a hand-over, and a node can merge its times with a peer's.
"""

from __future__ import annotations

import enum
import math
import statistics
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import attrs

from ayder.model.entries import NodeId

_SLOW_FACTOR: Final = 4
_SLOW_MARGIN_S: Final = 0.05
MAX_HAND_OVERS: Final = 4
"""The maximum number of hand-overs in the whole cluster within ``_PERIOD_MS``."""
_PERIOD_MS: Final = 630_000
"""Ten minutes, plus time for a transfer to finish: it is recorded when it starts."""


class Reason(enum.Enum):
    """Why a leader hands over. The values are the labels of a metric."""

    SLOW_DISK = "slow_disk"
    NOT_PREFERRED = "not_preferred"


_REQUIRED_CHECKS: Final = {Reason.SLOW_DISK: 15, Reason.NOT_PREFERRED: 10}
"""The number of checks at which each reason must hold.

An idle leader measures its disk at every fifth check, so a disk that is slow for six seconds can look slow at up to twelve.
"""


@attrs.frozen(kw_only=True)
class Voter:
    """The leader's measurements of a voter. A time is ``None`` if it is unknown."""

    node_id: NodeId
    sync_s: float | None = None
    """How long it usually takes to write and sync an append (``sync_times.py``)."""
    latest_sync_s: float | None = None
    """The newest of the samples behind ``sync_s``. Only the leader's is known."""
    round_trip_s: float | None = None
    """The round-trip time between the leader and it."""
    can_take_over: bool = False
    """Whether it is a follower that is ready, has caught up and has disk space."""
    unreached_voters: int = 0
    """The number of voters that it cannot reach."""


@attrs.frozen
class HandOver:
    """A decision to transfer leadership to ``successor``."""

    reason: Reason
    successor: NodeId


def others_sync_s(voter: Voter, voters: Iterable[Voter]) -> float | None:
    """Return the median sync time of the other voters, or ``None`` if none is known.

    With an even number of values, the higher of the middle two is used. If half of the other voters are slow too, a hand-over
    would not help, because a write would wait for a slow disk under any leader.
    """
    others = [other for other in voters if other.node_id != voter.node_id]
    known = [other.sync_s for other in others if other.sync_s is not None]
    return statistics.median_high(known) if known else None


def has_slow_disk(voter: Voter, voters: Iterable[Voter]) -> bool:
    """Return whether this voter's disk is known to be slow, compared with those of the other ``voters``."""
    others_s = others_sync_s(voter, voters)
    if voter.sync_s is None or others_s is None:
        return False
    # The margin keeps a difference between fast disks, such as 1 ms and 5 ms, from moving leadership.
    exceeds_factor = voter.sync_s >= _SLOW_FACTOR * others_s
    exceeds_margin = voter.sync_s >= others_s + _SLOW_MARGIN_S
    return exceeds_factor and exceeds_margin


def is_latest_sync_slow(voter: Voter, voters: Iterable[Voter]) -> bool:
    """Return whether this voter's disk is slow, based only on its latest sample."""
    return has_slow_disk(attrs.evolve(voter, sync_s=voter.latest_sync_s), voters)


def possible_successors(leader: Voter, followers: Sequence[Voter]) -> list[Voter]:
    """Return the followers to which the leader may hand over."""
    voters = [leader, *followers]
    well_connected = [voter for voter in followers if voter.unreached_voters <= leader.unreached_voters]
    return [voter for voter in well_connected if voter.can_take_over and not has_slow_disk(voter, voters)]


def successor_rank(*, is_preferred: bool, round_trip_s: float | None) -> tuple[float, ...]:
    """Return a key that is highest for the best successor: a preferred leader, and then the nearest voter."""
    round_trip_ms = math.inf
    if round_trip_s is not None:
        round_trip_ms = round(round_trip_s * 1000)  # smaller differences are noise
    return is_preferred, -round_trip_ms


class HandOverPolicy:
    """Decides when this node, as leader, hands over. ``preferred`` is its ``cluster.preferred_leaders``."""

    def __init__(self, preferred: Collection[NodeId]) -> None:
        self._preferred = preferred
        self.recent_ms: tuple[int, ...] = ()
        """The log times of the cluster's latest hand-overs, oldest first."""
        self._reason: Reason | None = None
        """The reason for a hand-over that the latest check found, if any."""
        self._checks = 0
        """The number of checks that have counted since ``_reason`` began to hold."""

    def learn(self, times_ms: Iterable[int]) -> None:
        """Add the start times of hand-overs to ``recent_ms``, ignoring duplicates and keeping only the latest."""
        merged = sorted({*self.recent_ms, *times_ms})
        self.recent_ms = tuple(merged[-MAX_HAND_OVERS:])

    def count(self, now_ms: int) -> None:
        """Add a hand-over that this node starts now to ``recent_ms``."""
        time_ms = now_ms
        if self.recent_ms:
            # The setting ``storage.pause_expiry`` stops log time, and hand-overs with the same time would count as one.
            time_ms = max(now_ms, max(self.recent_ms) + 1)
        self.learn([time_ms])

    def is_at_limit(self, now_ms: int) -> bool:
        """Return whether the cluster has already made as many hand-overs as the period allows."""
        if len(self.recent_ms) != MAX_HAND_OVERS:
            return False
        oldest_ms = self.recent_ms[0]
        return now_ms - oldest_ms < _PERIOD_MS

    def reset(self) -> None:
        """Forget the checks so far, because this node cannot hand over at present."""
        self._reason = None
        self._checks = 0

    def check(self, leader: Voter, followers: Sequence[Voter], now_ms: int) -> HandOver | None:
        """Return the hand-over that the leader must start now, if any. Call this once a second.

        An attempt counts towards the limit even if it then fails, because it pauses writes too. The caller must send
        ``recent_ms`` to the peers before it starts the transfer, so that the successor knows of it.
        """
        wanted = self._wanted_hand_over(leader, followers)
        if wanted is None:
            self.reset()
            return None

        if wanted.reason is not self._reason:
            self._reason = wanted.reason
            self._checks = 0
        # The count is kept, because a disk that is slow most of the time has fast samples too.
        may_have_recovered = wanted.reason is Reason.SLOW_DISK and not is_latest_sync_slow(leader, followers)
        if may_have_recovered:
            return None
        self._checks += 1
        has_held_long_enough = self._checks >= _REQUIRED_CHECKS[wanted.reason]
        if not has_held_long_enough or self.is_at_limit(now_ms):
            return None

        self.reset()
        self.count(now_ms)
        return wanted

    def _wanted_hand_over(self, leader: Voter, followers: Sequence[Voter]) -> HandOver | None:
        """Return the hand-over that the current measurements call for, regardless of earlier checks and of the limit."""
        candidates = possible_successors(leader, followers)
        if not candidates:
            return None

        best = max(candidates, key=self._rank)
        if has_slow_disk(leader, followers):
            return HandOver(Reason.SLOW_DISK, best.node_id)
        if best.node_id in self._preferred and leader.node_id not in self._preferred:
            return HandOver(Reason.NOT_PREFERRED, best.node_id)
        return None

    def _rank(self, voter: Voter) -> tuple[float, ...]:
        return successor_rank(is_preferred=voter.node_id in self._preferred, round_trip_s=voter.round_trip_s)

    def needs_measurements(self, leader: Voter, followers: Sequence[Voter]) -> bool:
        """Return whether the choice of leader depends on further samples of a slow disk.

        That is the case if the leader's disk is or may be becoming slow, or if a preferred voter's disk keeps it from leading.
        """
        if is_latest_sync_slow(leader, followers):
            return True
        voters = [leader, *followers]
        watched = [leader]
        if leader.node_id not in self._preferred:
            watched += [voter for voter in followers if voter.node_id in self._preferred and voter.can_take_over]
        return any(has_slow_disk(voter, voters) for voter in watched)
