"""Watches the members' links and disks, warns of slow ones, and moves leadership away from them.

Once a second, every member probes its peers (``probes.py``). The leader then samples the followers' backlogs
(``raft/backlog.py``), and asks ``raft/hand_overs.py`` whether another voter should lead.

Sync times are measured only on real appends. While a slow disk matters and no client writes, the leader therefore appends an
empty entry every few seconds. Otherwise an idle cluster would never learn whether the disk has recovered.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from typing import Final

import attrs
import trio

from ayder.config.settings import Config
from ayder.model.clocks import next_wake
from ayder.model.entries import EntryKind, LogIndex, NodeId, Term
from ayder.node.cluster.member_directory import MemberDirectory
from ayder.node.cluster.probes import PeerHealth, Probes
from ayder.node.monitoring.metrics import Metrics, Series
from ayder.raft.backlog import BacklogAges
from ayder.raft.driver import Driver
from ayder.raft.follower_lag import MAX_LAG_S
from ayder.raft.hand_overs import (
    MAX_HAND_OVERS,
    HandOverPolicy,
    Reason,
    Voter,
    has_slow_disk,
    others_sync_s,
    possible_successors,
    successor_rank,
)
from ayder.raft.leader import Leader
from ayder.raft.progress import ProgressState

logger = logging.getLogger("ayder.node")

_CHECK_INTERVAL_S: Final = 1.0
_IDLE_CHECKS: Final = 5
"""The number of checks without a new entry after which a slow disk is measured again."""
_UNREACHABLE_S: Final = 10.0
"""A voter that is away for a shorter time, as during a restart, causes no warning."""


class Placement:
    """One node's view of the members' links and disks, and its automatic hand-overs."""

    def __init__(self, config: Config, driver: Driver, members: MemberDirectory) -> None:
        self._preferred = config.cluster.preferred_leaders
        self._write_timeout_s = config.http.default_produce_timeout_ms / 1000
        self._driver = driver
        self._consensus = driver.consensus
        self._conflicts = members.conflicts
        self._policy = HandOverPolicy(self._preferred)
        self.probes = Probes(driver, members, self._policy)
        self._term: Term = 0
        """The term in which this node last led. ``_backlogs`` belongs to that term."""
        self._backlogs = BacklogAges()
        self._last_index: LogIndex = 0
        self._idle_checks = 0
        """The number of consecutive checks at which the log ended at ``_last_index``."""
        self._hand_overs = dict.fromkeys(Reason, 0)

    def rank(self, name: NodeId) -> tuple[float, ...]:
        """Return a key that is highest for the best of several equally up-to-date successors."""
        peer = self.probes.health().get(name, PeerHealth(is_reachable=False))
        is_well_connected = peer.is_reachable and peer.unreached_voters <= self.probes.unreached_voters()
        return is_well_connected, *successor_rank(is_preferred=name in self._preferred, round_trip_s=peer.round_trip_s)

    def count_forced_transfer(self) -> None:
        """Count a transfer that a full or hanging disk has caused.

        Such a transfer is never held back. It counts so that a preferred leader whose disk keeps failing is not tried as often.
        """
        self._policy.count(self._driver.clock_ms())
        self.probes.send()

    # -- the periodic check -----------------------------------------------------------------------------------------
    async def run(self) -> None:
        while True:
            await trio.sleep_until(next_wake(trio.current_time(), _CHECK_INTERVAL_S))
            if self._driver.alone:
                continue
            self.probes.send()
            if self._consensus.leadership is not None:
                self._check(self._consensus.leadership)

    def _check(self, lead: Leader) -> None:
        consensus = self._consensus
        if lead.term != self._term:
            self._term = lead.term
            self._backlogs = BacklogAges()
            self._policy.reset()
        everywhere_index = min((progress.match_index for progress in lead.progress.values()), default=consensus.last_index)
        self._backlogs.sample(consensus.last_index, everywhere_index, trio.current_time())

        is_changing_members = consensus.membership.is_joint or consensus.membership_index > consensus.commit_index
        if not self._driver.ready or lead.transfer_to is not None or is_changing_members:
            self._policy.reset()
            return
        leader = self._own_voter()
        followers = self._followers(lead)
        hand_over = self._policy.check(leader, followers, self._driver.clock_ms())
        if hand_over is None:
            self._measure_if_idle(is_needed=self._policy.needs_measurements(leader, followers))
            return
        if hand_over.reason is Reason.SLOW_DISK:
            logger.warning("transferring leadership because %s", _slow_disk(leader, followers), extra={"to": hand_over.successor})
        else:
            logger.info(
                "transferring leadership because this node is not in cluster.preferred_leaders", extra={"to": hand_over.successor}
            )
        self._hand_overs[hand_over.reason] += 1
        self.probes.send()  # first, or the successor might not count this hand-over towards the limit
        consensus.transfer_leadership(hand_over.successor)
        self._driver.advance()

    def _measure_if_idle(self, *, is_needed: bool) -> None:
        if self._consensus.last_index != self._last_index:
            self._last_index = self._consensus.last_index
            self._idle_checks = 0
        self._idle_checks += 1
        is_disk_full = self._driver.refuse_until_ns > 0
        if is_needed and self._idle_checks >= _IDLE_CHECKS and not is_disk_full:
            self._consensus.propose(EntryKind.NOOP, b"", self._driver.clock_ms())
            self._driver.poke()

    def _own_voter(self) -> Voter:
        times = self._driver.sync_times
        voter = Voter(node_id=self._consensus.node_id, unreached_voters=self.probes.unreached_voters())
        if not times.has_enough_samples:
            return voter
        return attrs.evolve(voter, sync_s=times.seconds, latest_sync_s=times.latest_seconds)

    def _followers(self, lead: Leader) -> list[Voter]:
        return [
            Voter(
                node_id=name,
                sync_s=peer.sync_s,
                round_trip_s=peer.round_trip_s,
                can_take_over=peer.is_ready and self._keeps_up(lead, name),
                unreached_voters=peer.unreached_voters,
            )
            for name, peer in self.probes.health().items()
            if name in self._consensus.voters
        ]

    def _keeps_up(self, lead: Leader, name: NodeId) -> bool:
        """Return whether a follower stores this leader's entries promptly.

        The lag is measured in time, because a distant follower of a busy leader always lacks many entries.
        """
        progress = lead.progress[name]
        return (
            progress.state is ProgressState.REPLICATE
            and name in lead.responsive(lead.term_start_index)
            and name not in self._consensus.members_with_full_disks
            and self._backlogs.age(progress.match_index, trio.current_time()) <= MAX_LAG_S
        )

    # -- warnings and metrics ---------------------------------------------------------------------------------------
    def member_health(self) -> dict[NodeId, PeerHealth]:
        """Return the measurements of the other members, without the removed nodes that ``cluster.nodes`` still lists."""
        members = self._consensus.membership.members
        if self._consensus.node_id not in members:
            return {}
        return {name: peer for name, peer in self.probes.health().items() if name in members}

    def backlog_ages(self) -> dict[NodeId, float]:
        """Return the age in seconds of each reachable follower's backlog. Empty unless this node is the leader."""
        lead = self._consensus.leadership
        if lead is None or lead.term != self._term:
            return {}
        now = trio.current_time()
        reachable = [lead.progress[name] for name, peer in self.member_health().items() if peer.is_reachable]
        # Until a follower has acknowledged an append in this term, its match index of 0 says nothing about its log.
        known = [progress for progress in reachable if progress.match_index or progress.state is not ProgressState.PROBE]
        return {progress.peer: self._backlogs.age(progress.match_index, now) for progress in known}

    def _overdue_voters(self) -> dict[NodeId, float]:
        ages = self.backlog_ages().items()
        return {name: age for name, age in ages if age > self._write_timeout_s and self._consensus.membership.is_voter(name)}

    def _slow_disk_warning(self) -> str | None:
        lead = self._consensus.leadership
        if lead is None:
            return None
        leader = self._own_voter()
        followers = self._followers(lead)
        if not has_slow_disk(leader, followers):
            return None
        warning = f"{_slow_disk(leader, followers)}, and every write waits for it"
        if self._policy.is_at_limit(self._driver.clock_ms()):
            return f"{warning}; it remains the leader, because the cluster has had {MAX_HAND_OVERS} hand-overs in ten minutes"
        if not possible_successors(leader, followers):
            return f"{warning}; it remains the leader, because no faster follower is ready and reaches as many voters"
        return warning

    def warnings(self) -> Iterator[str]:
        if slow_disk := self._slow_disk_warning():
            yield slow_disk
        for name, age in sorted(self._overdue_voters().items()):
            yield (
                f"the replication backlog of {name} is {age:.0f} s old, but a write times out after {self._write_timeout_s:g} s; "
                f"check the bandwidth to {name} and its disk"
            )
        if self._conflicts.is_outdated:
            return
        for name, peer in sorted(self.member_health().items()):
            is_refused = peer.is_too_old or name in self._conflicts.outdated_peers  # which has its own warning
            is_away = peer.unreachable_s >= _UNREACHABLE_S and not is_refused
            if is_away and self._consensus.membership.is_voter(name):
                yield f"this node cannot reach the voter {name}; start it, or check the network between the nodes"

    def supply_metrics(self, metrics: Metrics) -> None:
        metrics.supply("ayder_raft_sync_seconds", lambda: self._driver.sync_times.seconds or 0.0)
        metrics.supply("ayder_raft_leader_disk_slow", lambda: int(self._slow_disk_warning() is not None))
        metrics.supply("ayder_raft_backlogs_overdue", lambda: len(self._overdue_voters()))
        metrics.supply_series("ayder_raft_peer_backlog_seconds", lambda: _by_peer(self.backlog_ages()))
        metrics.supply_series("ayder_raft_hand_overs", lambda: {(why.value,): count for why, count in self._hand_overs.items()})


def _by_peer(values: Mapping[NodeId, float]) -> Series:
    return {(name,): value for name, value in values.items()}


def _slow_disk(leader: Voter, followers: list[Voter]) -> str:
    others_s = others_sync_s(leader, followers)
    assert leader.sync_s is not None and others_s is not None
    return (
        f"this node's disk is much slower than its followers' (a sync takes {leader.sync_s * 1000:.0f} ms, against "
        f"{others_s * 1000:.1f} ms; a CPU limit on this node looks the same)"
    )
