"""How often an idle cluster member wakes up, and that it still reacts on time. Uses a mock clock."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import attrs
import pytest
import trio
from trio.testing import MockClock

from ayder.broker.broker import Broker
from ayder.broker.writing.proposals import Proposals
from ayder.raft.consensus import Consensus, Role
from ayder.raft.driver import Driver
from ayder.raft.messages import AppendEntries, AppendReply, Heartbeat, HeartbeatReply, RequestVote, VoteReply
from ayder.storage.memory import MemoryDisk, MemoryLogStore, MemoryOptions
from tests.raft.recording_network import Network
from tests.support.brokers import broker_on
from tests.support.waiting import settled, until

TICK_S = 0.05
ELECTION, HEARTBEAT = 20, 2


class CountingProposals(Proposals):
    """Counts the ticker's wake-ups."""

    ticked = 0

    def expire(self, now_ns: int) -> None:
        self.ticked += 1
        super().expire(now_ns)


class CountingStore(MemoryLogStore):
    idled = 0

    def idle(self) -> None:
        self.idled += 1


@attrs.define
class Rig:
    driver: Driver
    broker: Broker
    proposals: CountingProposals
    store: CountingStore
    network: Network
    clock: MockClock

    async def passes(self, seconds: float) -> None:
        """Advance the clock in steps of 10 ms, running all resulting work except the writer thread's."""
        for _ in range(round(seconds / 0.01)):
            self.clock.jump(0.01)
            await settled()

    async def follows(self, seconds: float) -> None:
        """Send the leader's heartbeats ten times a second, then stop."""
        self.driver.receive("b", AppendEntries(1, "b", 0, 0, (), 0))
        await self.driver.quiesce()
        for number in range(round(seconds / 0.1)):
            await self.passes(0.1)
            self.driver.receive("b", Heartbeat(1, "b", 0, number))
        assert self.driver.consensus.leader_id == "b"

    async def written(self) -> None:
        """Wait until all of consensus's pending writes are on disk."""
        await until(lambda: self.driver.consensus.persisted_index == self.driver.consensus.last_index)
        await self.driver.quiesce()

    async def become_leader(self) -> None:
        consensus = self.driver.consensus
        consensus.campaign()
        self.driver.advance()
        self.driver.receive("b", VoteReply(0, "b", 1, True, pre_vote=True))
        await until(lambda: self.network.times(RequestVote) and consensus.current_term == 1)
        await self.driver.quiesce()
        self.driver.receive("b", VoteReply(1, "b", 1, True))
        await self.written()
        for peer in ("b", "c"):
            while self.driver.next_append(peer) is not None:
                self.driver.receive(peer, AppendReply(1, peer, True, consensus.last_index))
        while (due := self.driver.next_append("b")) is not None:
            assert isinstance(due, AppendEntries)
            self.driver.receive("b", AppendReply(1, "b", True, consensus.last_index))
        assert consensus.role is Role.LEADER and self.broker.applied_index == consensus.last_index == 1


@asynccontextmanager
async def running(clock: MockClock) -> AsyncIterator[Rig]:
    store = CountingStore(MemoryDisk(), MemoryOptions())
    broker = broker_on(store)
    broker.proposals.__class__ = CountingProposals
    proposals = cast(CountingProposals, broker.proposals)
    consensus = Consensus(
        node_id="a", voters=("a", "b", "c"), log=store, election_ticks=ELECTION, heartbeat_ticks=HEARTBEAT, spread=lambda _: 0
    )
    driver = Driver(
        consensus=consensus, log=store, source=proposals, applier=broker, tick_s=TICK_S, clock_ms=lambda: 0,
        election_ticks=ELECTION, heartbeat_ticks=HEARTBEAT,
    )  # fmt: skip
    broker.attach(driver)
    network = Network()
    driver.connect(network)
    async with trio.open_nursery() as nursery:
        await nursery.start(driver.run)
        yield Rig(driver, broker, proposals, store, network, clock)
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_an_idle_follower_wakes_for_heartbeats_and_rarely_otherwise(mock_clock: MockClock) -> None:
    async with running(mock_clock) as rig:
        await rig.follows(2.0)  # the term was just written, so log maintenance is still active
        ticked, idled, since = rig.proposals.ticked, rig.store.idled, len(rig.network.sent)
        await rig.follows(5.0)
        assert len([one for _, one in rig.network.sent[since:] if isinstance(one, HeartbeatReply)]) == 50
        assert rig.proposals.ticked - ticked <= 25, "5 s, 100 ticks"
        await until(lambda: rig.store.idled - idled >= 1)
        assert rig.store.idled - idled <= 8
        assert rig.network.times(RequestVote) == []


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [2.0, 2.1, 2.2, 2.3, 2.4, 2.5])
async def test_a_follower_campaigns_on_time_when_the_leader_goes_silent(seconds: float, mock_clock: MockClock) -> None:
    async with running(mock_clock) as rig:
        await rig.follows(seconds)
        await rig.passes(0.37)
        rig.driver.receive("b", Heartbeat(1, "b", 0, 2))
        last = trio.current_time()
        await rig.passes(2.0)
        asked = rig.network.times(RequestVote)[0]
        assert ELECTION * TICK_S - TICK_S <= asked - last <= ELECTION * TICK_S + TICK_S


@pytest.mark.slow
async def test_an_idle_leader_wakes_only_for_heartbeats_and_does_not_wake_its_streams(mock_clock: MockClock) -> None:
    async with running(mock_clock) as rig:
        await rig.become_leader()
        consensus, network = rig.driver.consensus, rig.network
        answered = 0

        async def answer() -> None:
            nonlocal answered
            for _, message in network.sent[answered:]:
                if isinstance(message, Heartbeat):
                    for peer in ("b", "c"):
                        rig.driver.receive(peer, HeartbeatReply(1, peer, message.round, consensus.last_index))
            answered = len(network.sent)

        for _ in range(150):
            await rig.passes(0.01)
            await answer()
        network.woken.clear()
        ticked, began, since = rig.proposals.ticked, trio.current_time(), len(network.sent)
        for _ in range(300):
            await rig.passes(0.01)
            await answer()
        beats = sorted({at for at, one in network.sent[since:] if isinstance(one, Heartbeat)})
        assert 29 <= len(beats) <= 31, "every 100 ms"
        assert rig.proposals.ticked - ticked <= 33, "and no tick between"
        assert network.woken == []
        assert consensus.role is Role.LEADER and trio.current_time() - began > 2.9


async def test_an_isolated_leader_steps_down_on_time(mock_clock: MockClock) -> None:
    async with running(mock_clock) as rig:
        await rig.become_leader()
        await rig.passes((ELECTION - 2) * TICK_S)
        assert rig.driver.consensus.role is Role.LEADER
        await rig.passes(3 * TICK_S)
        assert rig.driver.consensus.role is not Role.LEADER


@pytest.mark.slow
async def test_a_sleeping_follower_wakes_up_when_it_becomes_leader(mock_clock: MockClock) -> None:
    """Leadership is transferred to the node in the middle of a long sleep, and heartbeats must start immediately."""
    async with running(mock_clock) as rig:
        await rig.follows(2.0)
        ticked = rig.proposals.ticked
        while rig.proposals.ticked == ticked:  # the ticker has just started a new sleep
            rig.driver.receive("b", Heartbeat(1, "b", 0, 99))
            await rig.passes(0.01)
        consensus = rig.driver.consensus
        term = consensus.current_term + 1
        consensus.campaign()
        rig.driver.advance()
        rig.driver.receive("c", VoteReply(term - 1, "c", term, True, pre_vote=True))
        await rig.driver.quiesce()
        rig.driver.receive("c", VoteReply(term, "c", term, True))
        assert consensus.role is Role.LEADER
        led = trio.current_time()
        await rig.passes(0.45)
        beats = sorted({at for at in rig.network.times(Heartbeat) if at >= led})
        assert len(beats) >= 4
