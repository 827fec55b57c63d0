"""A cluster leader writes its next block once the previous one is replicated, or when replication is late."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
from trio.testing import MockClock

from ayder.broker.broker import Broker
from ayder.config.loading import load_config
from ayder.model.entries import EntryKind
from ayder.raft.consensus import Consensus
from ayder.raft.driver import Driver
from ayder.raft.messages import AppendReply, VoteReply
from ayder.storage.memory import MemoryDisk, MemoryLogStore, MemoryOptions
from tests.raft.recording_network import Network
from tests.raft.waiting import settled, until


@asynccontextmanager
async def leading() -> AsyncIterator[Driver]:
    """The leader of three nodes, with its first entry replicated to both followers."""
    store = MemoryLogStore(MemoryDisk(), MemoryOptions())
    broker = Broker(config=load_config({"storage.log": "memory"}, {}, None), store=store)
    consensus = Consensus(node_id="a", voters=("a", "b", "c"), log=store, election_ticks=20, spread=lambda _: 0)
    driver = Driver(consensus=consensus, log=store, source=broker.proposals, applier=broker, tick_s=0.05, clock_ms=lambda: 0)
    broker.attach(driver)
    driver.connect(Network(), has_polled_peers=True)
    async with trio.open_nursery() as nursery:
        await nursery.start(driver.run)
        consensus.campaign()
        driver.advance()
        driver.receive("b", VoteReply(0, "b", 1, True, pre_vote=True))
        await driver.quiesce()
        driver.receive("b", VoteReply(1, "b", 1, True))
        await driver.quiesce()
        copied(driver)
        assert consensus.commit_index == 1
        yield driver
        nursery.cancel_scope.cancel()


def copied(driver: Driver) -> None:
    driver.receive("b", AppendReply(1, "b", True, driver.consensus.persisted_index))


async def written(driver: Driver, index: int) -> None:
    driver.consensus.propose(EntryKind.NOOP, b"", 0)
    driver.poke()
    await until(lambda: driver.consensus.persisted_index == index)


async def test_the_next_block_waits_until_the_previous_one_is_replicated(mock_clock: MockClock) -> None:
    async with leading() as driver:
        await written(driver, 2)
        driver.consensus.propose(EntryKind.NOOP, b"", 0)
        driver.poke()
        await settled()
        assert driver.consensus.persisted_index == 2
        copied(driver)
        await until(lambda: driver.consensus.persisted_index == 3)


async def test_the_writer_waits_for_slow_replication_for_at_most_a_tick(mock_clock: MockClock) -> None:
    async with leading() as driver:
        await written(driver, 2)
        driver.consensus.propose(EntryKind.NOOP, b"", 0)
        driver.poke()
        await settled()
        assert driver.consensus.persisted_index == 2
        mock_clock.jump(0.05)
        await until(lambda: driver.consensus.persisted_index == 3)
        assert driver.consensus.commit_index == 1


async def test_a_stopping_leader_writes_everything_immediately(mock_clock: MockClock) -> None:
    async with leading() as driver:
        await written(driver, 2)
        driver.consensus.propose(EntryKind.NOOP, b"", 0)
        await driver.quiesce()
        assert driver.consensus.persisted_index == 3
