"""The clocks of a node: reads them, keeps log time over restarts, and has it compared with the wall clocks of the members.

Owns: which clock is which, the task that looks at them every second, the warnings about clocks. Must not know: what a difference
means (``broker/timekeeping.py``), how log time passes (``model/clocks.py``).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator
from datetime import timedelta
from functools import partial

import attrs
import trio

from ayder.broker.broker import Broker
from ayder.broker.levels import FeatureLevels
from ayder.broker.timekeeping import DAY_MS, STEP_MS, Timekeeper
from ayder.model.clocks import ClockReading, LogClock, log_time_at_start, next_wake
from ayder.model.commands import CLOCK_LEVEL, CorrectClock
from ayder.model.entries import NodeId
from ayder.model.errors import AyderError
from ayder.raft import system_clocks
from ayder.raft.peers.network import PeerClocks, PeerNetwork
from ayder.storage.clock_file import save_clock

__all__ = ["NodeClocks", "start_log_clock"]

logger = logging.getLogger("ayder.clocks")

_CHECK_INTERVAL_S = 1.0
_PEER_CLOCK_HOLDS_MS = 60_000
_SAVE_INTERVAL_MS = 600_000
"""After a reboot log time goes on from the last reading that was saved, or from the newest entry."""


def start_log_clock(saved: ClockReading | None, newest_entry_ms: int, *, paused: bool = False) -> tuple[LogClock, bool]:
    """Log time of a node that starts, and whether it counts all time since the newest entry (``log_time_at_start``).

    A ``paused`` clock stands still at the last log time known to this node.
    """
    now = _reading(system_clocks.boot_id(), 0)
    log_time_ms, counts_all = log_time_at_start(saved, now, newest_entry_ms, now.wall_ms)
    if paused:
        last_known_ms = max(newest_entry_ms, 0 if saved is None else saved.log_time_ms)
        return LogClock(system_clocks.boot_clock_ns, last_known_ms or log_time_ms, paused=True), False
    return LogClock(system_clocks.boot_clock_ns, log_time_ms), counts_all


def _reading(boot_id: str, log_time_ms: int) -> ClockReading:
    return ClockReading(boot_id, system_clocks.boot_clock_ns(), log_time_ms, system_clocks.wall_clock_ms())


class NodeClocks:
    """Saves log time in ``directory`` (empty: this node keeps nothing), and has it compared with the clocks of the members.

    ``saved`` is the reading from which ``start_log_clock`` made ``clock``.
    """

    def __init__(
        self,
        broker: Broker,
        levels: FeatureLevels,
        clock: LogClock,
        network: PeerNetwork | None,
        *,
        directory: str,
        counts_all: bool,
        saved: ClockReading | None = None,
    ) -> None:
        self._broker = broker
        self._levels = levels
        self._log_clock = clock
        self._network = network
        self._directory = directory
        self._boot_id = system_clocks.boot_id()
        resuming = clock.paused or (saved is not None and saved.resuming)
        self._keeper = Timekeeper(clock, self._propose, counts_all=counts_all, resuming=resuming)
        self._explained_until_ms = 0 if saved is None else saved.explained_until_ms
        self._expects_correction = resuming
        """Whether the next correction accounts for a restore, a pause or downtime, and not for a clock that was set."""
        self._saved: ClockReading | None = None
        self._refusal = ""
        """Why the timestamps of new records cannot be corrected now."""
        self._corrections = 0
        self._followed: PeerClocks | None = None
        """What the leader told when log time was set by it last."""
        self._had_entries = broker.driver.consensus.last_time_ms > 0
        """Else log time is what a wall clock said."""

    def connected(self, network: PeerNetwork) -> None:
        """This node was alone and is a member from now on."""
        self._network = network

    def entry_received(self, log_time_ms: int) -> None:
        """An entry with this log time came from the leader."""
        if self._had_entries:
            self._log_clock.entry_received(log_time_ms)
        else:
            self._log_clock.follow(log_time_ms)
            self._had_entries = True

    def supply_gauges(self, supply: Callable[[str, Callable[[], float]], None]) -> None:
        """Register the gauges of the clocks, which are read at each scrape."""
        supply("ayder_log_clock_behind_seconds", lambda: self.behind_ms / 1000)
        supply("ayder_clock_uncounted_seconds", lambda: max(0, self._broker.state.timestamps.uncounted_ms or 0) / 1000)
        supply("ayder_clock_corrections", lambda: self._corrections)

    def timestamp_ms(self) -> int:
        """The timestamp of a record that is stored now."""
        return self._log_clock.now_ms() + self._broker.state.timestamps.correction_ms

    @property
    def behind_ms(self) -> int:
        """How far the timestamps of new records are behind the wall clock of this node; negative where they are ahead."""
        return system_clocks.wall_clock_ms() - self.timestamp_ms()

    # -- the task -------------------------------------------------------------------------------------------------
    async def run(self) -> None:
        """Look at the clocks every second, until cancelled."""
        while True:
            self.check()
            await self._save_if_due()
            with trio.move_on_at(next_wake(trio.current_time(), _CHECK_INTERVAL_S)):
                # A restored cluster corrects its timestamps as soon as it has a leader, ahead of the first records.
                if self._keeper.resuming and not self._broker.driver.ready:
                    await self._broker.driver.wait_ready()
                    self.check()
                await trio.sleep_forever()

    def check(self) -> None:
        """Compare the wall clocks, and correct timestamps if this node leads; a follower sets its log time by the leader's."""
        self._follow_leader()
        if not self._log_clock.paused:
            self._compare_clocks()
            self._note_expected_correction()

    def _compare_clocks(self) -> None:
        driver, timestamps = self._broker.driver, self._broker.state.timestamps
        voters = driver.consensus.membership.voters
        clocks = [system_clocks.wall_clock_ms(), *self._peer_clocks(voters)]
        if not driver.ready:
            self._keeper.observe(timestamps, clocks, len(voters))
            return
        self._had_entries = True
        try:
            self._keeper.check(timestamps, clocks, len(voters), self._oldest_ms())
            self._refusal = ""
        except AyderError as error:  # the next turn tries again
            self._refusal = error.message

    def count(self) -> int:
        """Count the time that passed while no node could; returns it in milliseconds. Raises ``AyderError``."""
        if self._keeper.resuming:
            return 0
        self._note_expected_correction()
        return self._keeper.count(self._broker.state.timestamps, self._oldest_ms())

    def _note_expected_correction(self) -> None:
        timestamps = self._broker.state.timestamps
        is_pending = self._keeper.resuming or timestamps.uncounted_ms is not None
        if self._expects_correction and not is_pending and timestamps.stretches:
            self._explained_until_ms = timestamps.stretches[-1].since_ms
        self._expects_correction = is_pending

    def _follow_leader(self) -> None:
        leader_id = self._broker.driver.consensus.leader_id
        told = [clocks for name, clocks in self._told() if name == leader_id]
        if told and told[0] is not self._followed:
            self._followed = told[0]
            self._log_clock.follow(told[0].log_time_ms + (0 if self._log_clock.paused else _age_ms(told[0])))

    def _peer_clocks(self, voters: Collection[NodeId]) -> list[int]:
        """What the wall clocks of the other voters say now, as far as they told theirs lately."""
        return [clocks.wall_ms + _age_ms(clocks) for name, clocks in self._told() if name in voters]

    def _told(self) -> list[tuple[NodeId, PeerClocks]]:
        """The clocks of the peers that told theirs lately."""
        peers = self._network.status().peers if self._network is not None else {}
        told = [(name, facts.clocks) for name, facts in peers.items() if facts.clocks is not None]
        return [(name, clocks) for name, clocks in told if _age_ms(clocks) < _PEER_CLOCK_HOLDS_MS]

    def _oldest_ms(self) -> int:
        return min((segment.first_time_ms for segment in self._broker.store.segments()), default=0)

    def _propose(self, command: CorrectClock) -> None:
        before = self._broker.state.timestamps
        self._levels.put_first(CLOCK_LEVEL, command)
        self._corrections += 1
        logger.log(
            logging.INFO if self._keeper.resuming else logging.WARNING,
            "the wall clock and the log differ: new records get corrected timestamps",
            extra={
                "by_s": (command.correction_ms - before.correction_ms) / 1000,
                "uncounted_s": (command.uncounted_ms or 0) / 1000,
            },
        )

    async def _save_if_due(self) -> None:
        is_known = self._had_entries or self._broker.driver.alone  # else it is what a wall clock says, which may be wrong
        log_time_ms = self._log_clock.now_ms() if is_known else 0
        now = ClockReading.stopped_at(log_time_ms) if self._log_clock.paused else _reading(self._boot_id, log_time_ms)
        now = attrs.evolve(now, resuming=self._keeper.resuming, explained_until_ms=self._explained_until_ms)
        if self._saved is not None and not _is_outdated(self._saved, now):
            return
        self._saved = now
        if self._directory:
            try:
                await trio.to_thread.run_sync(partial(save_clock, self._directory, now))
            except OSError as error:  # the earlier reading holds, or the newest entry
                logger.info("the reading of the clock was not saved", extra={"reason": str(error)})

    # -- warnings -------------------------------------------------------------------------------------------------
    def warnings(self) -> Iterator[str]:
        """What an operator should know about clocks."""
        timestamps, behind_ms = self._broker.state.timestamps, self.behind_ms
        if self._log_clock.paused:
            yield (
                "storage.pause_expiry is on: records do not age, and keys, leases and delays do not expire. To resume, restart "
                "every node without this setting"
            )
        if self._refusal:
            yield f"timestamps of new records are {_duration(behind_ms)} off and cannot be corrected: {self._refusal}"
        if self._keeper.resuming:
            return
        if not self._refusal and not self._broker.driver.alone and abs(behind_ms) > 2 * STEP_MS:
            side = "ahead of" if behind_ms > 0 else "behind"
            yield f"the clock of this node is {_duration(behind_ms)} {side} that of the cluster"
        if (timestamps.uncounted_ms or 0) >= STEP_MS:
            yield (
                f"the machine was off for {_duration(timestamps.uncounted_ms or 0)}, says its clock. Records and keys age by "
                "that time only after a day without a change of the clock, or after POST /admin/clock/confirm"
            )
        elif set_by := self._recent_step_ms():
            side = "ahead" if set_by > 0 else "back"
            yield f"the clock was set {side} by {_duration(set_by)} within the last day: look whether it is right"

    def _recent_step_ms(self) -> int:
        stretches = self._broker.state.timestamps.stretches
        if not stretches or stretches[-1].since_ms <= max(self._explained_until_ms, self._log_clock.now_ms() - DAY_MS):
            return 0
        if self._expects_correction and self._broker.state.timestamps.uncounted_ms is None:  # applied since the last check
            return 0
        before_ms = stretches[-2].correction_ms if len(stretches) > 1 else 0
        return stretches[-1].correction_ms - before_ms


def _is_outdated(saved: ClockReading, now: ClockReading) -> bool:
    """Whether a start would draw another conclusion from ``now`` than from ``saved``, or ``saved`` is simply old."""
    if not (now.log_time_ms or saved.log_time_ms):
        return False
    passed_ms = (now.boot_ns - saved.boot_ns) // 1_000_000
    return (
        passed_ms >= _SAVE_INTERVAL_MS
        or abs(now.log_time_ms - saved.log_time_ms - passed_ms) >= STEP_MS
        or abs(now.wall_ms - saved.wall_ms - passed_ms) >= STEP_MS // 2
        or (now.resuming, now.explained_until_ms) != (saved.resuming, saved.explained_until_ms)
    )


def _age_ms(clocks: PeerClocks) -> int:
    return (system_clocks.boot_clock_ns() - clocks.at_ns) // 1_000_000


def _duration(milliseconds: int) -> str:
    """As ``1 day, 2:00:00``."""
    return str(timedelta(seconds=round(abs(milliseconds) / 1000)))
