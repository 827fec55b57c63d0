"""A cluster leader whose followers are played by the test."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from ayder.model.entries import EntryKind
from ayder.raft.consensus import Consensus
from ayder.raft.driver import Driver
from ayder.raft.messages import AppendReply, VoteReply
from ayder.storage.memory import MemoryDisk, MemoryLogStore, MemoryOptions
from tests.raft.recording_network import Network
from tests.support.brokers import broker_on
from tests.support.waiting import until


@asynccontextmanager
async def leading() -> AsyncIterator[Driver]:
    """The leader of three nodes, with its first entry replicated to both followers."""
    store = MemoryLogStore(MemoryDisk(), MemoryOptions())
    broker = broker_on(store)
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
