"""When a leader's log starts right after its snapshot, a follower that installed the snapshot is sent entries next.

The log cleaner removes everything up to and including the last entry of a pinned set, so that entry's term is no longer in
the log. A leader that did not remember the term would offer the same set endlessly. The follower would get nothing else, and
each offer would keep the set pinned and prevent the rest of the log from being removed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
from trio.testing import MockClock

from ayder.model.entries import EntryKind, LogIndex, NodeId
from ayder.raft.consensus import Consensus
from ayder.raft.driver import Driver
from ayder.raft.messages import AppendEntries, AppendReply, InstallSnapshot, Message, RequestVote, VoteReply
from ayder.raft.progress import Limits
from ayder.raft.snapshot_stream import SnapshotStreams
from ayder.storage.memory import MemoryDisk, MemoryLogStore, MemoryOptions
from ayder.storage.snapshots.install import IncomingSet
from ayder.storage.snapshots.snapshot_set import Manifest, PinnedSet
from tests.raft.recording_network import Network
from tests.raft.snapshot_holder import CLUSTER, MEMBERS, Holder
from tests.support.brokers import broker_on
from tests.support.disks import RecordingFiles
from tests.support.waiting import until

LAST = 6


class CollectedLog(MemoryLogStore):
    """A log whose entries up to ``gone`` have been compacted."""

    gone: LogIndex = 0

    @property
    def first_index(self) -> LogIndex:
        return self.gone + 1


class OneSet(Holder):
    """Holds an empty snapshot set at ``index`` in term 1."""

    def pin(self, *, reread=False) -> PinnedSet:
        self.pins += 1
        return PinnedSet(Manifest(self.index, 1, 1000, CLUSTER, MEMBERS.encode(), ()), self.files, [])


class Leader:
    """Leader ``a`` has committed entries 1 to 6 with ``b``, and has none of them cached."""

    def __init__(self) -> None:
        self.log = CollectedLog(MemoryDisk(), MemoryOptions())
        self.network = Network()
        broker = broker_on(self.log)
        self.consensus = Consensus(
            node_id="a", voters=("a", "b", "c"), log=self.log, election_ticks=20, heartbeat_ticks=2, spread=lambda _: 0,
            limits=Limits(cache_bytes=0),
        )  # fmt: skip
        self.driver = Driver(
            consensus=self.consensus, log=self.log, source=broker.proposals, applier=broker, tick_s=0.05, clock_ms=lambda: 0
        )
        broker.attach(self.driver)
        self.driver.connect(self.network)
        self.holder = OneSet(RecordingFiles(), index=4)
        incoming = IncomingSet("/a", RecordingFiles())
        self.driver.exchange_snapshots(SnapshotStreams(self.consensus, self.holder, incoming, self.network, self.driver.step))

    async def lead(self) -> None:
        consensus, driver = self.consensus, self.driver
        consensus.campaign()
        driver.advance()
        driver.receive("b", VoteReply(0, "b", 1, True, pre_vote=True))
        await until(lambda: self.network.times(RequestVote) and consensus.current_term == 1)
        await driver.quiesce()
        driver.receive("b", VoteReply(1, "b", 1, True))
        while consensus.last_index < LAST:
            consensus.propose(EntryKind.NOOP, b"some bytes, so that memory lets them go", 1000)
        await driver.quiesce()
        assert consensus.persisted_index == LAST
        assert self.driver.next_append("b") is not None
        driver.receive("b", AppendReply(1, "b", True, LAST))
        assert consensus.commit_index == LAST and consensus.log.recent(4, max_entries=1, max_bytes=1) is None

    async def appended(self, peer: NodeId) -> Message | None:
        """Return the next append, reading it from disk if necessary."""
        found = self.driver.next_append(peer)
        return await found() if callable(found) else found

    async def offer(self, peer: NodeId) -> InstallSnapshot:
        """Return the offer sent to a follower that needs compacted entries."""
        pins, message = self.holder.pins, None
        assert await self.appended(peer) is None, "the set is being pinned"
        await until(lambda: self.holder.pins > pins)
        while message is None:
            await trio.lowlevel.checkpoint()
            message = await self.appended(peer)
        assert isinstance(message, InstallSnapshot)
        return message


@asynccontextmanager
async def leading() -> AsyncIterator[Leader]:
    leader = Leader()
    async with trio.open_nursery() as nursery:
        await nursery.start(leader.driver.run)
        await leader.lead()
        yield leader
        nursery.cancel_scope.cancel()


async def test_a_follower_that_installed_the_snapshot_gets_the_following_entries(mock_clock: MockClock) -> None:
    async with leading() as leader:
        leader.log.gone = 4
        offer = await leader.offer("c")
        assert offer.snapshot.meta.index == 4 and leader.log.first_index == 5
        assert await leader.appended("c") is None, "an offer that was not answered is not made again"
        leader.driver.receive("c", AppendReply(1, "c", True, 4))
        following = await leader.appended("c")
        assert isinstance(following, AppendEntries), "it was offered what it holds"
        assert (following.prev_index, following.prev_term) == (4, 1)
        assert [entry.index for entry in following.entries] == [5, 6]


async def test_a_broken_connection_after_the_install_causes_no_new_offer(mock_clock: MockClock) -> None:
    async with leading() as leader:
        leader.log.gone = 2
        offer = await leader.offer("c")
        leader.driver.receive("c", AppendReply(1, "c", True, offer.snapshot.meta.index))
        leader.log.gone = offer.snapshot.meta.index  # the log cleaner does not wait for a follower that has the set
        leader.driver.peer_lost("c")
        following = await leader.appended("c")
        assert isinstance(following, AppendEntries) and following.prev_index == 4


async def test_an_older_snapshot_is_not_remembered_for_a_log_that_begins_later(mock_clock: MockClock) -> None:
    """A newer set is offered only when the installed snapshot no longer reaches the start of the log."""
    async with leading() as leader:
        leader.log.gone = 3
        await leader.offer("c")
        leader.driver.receive("c", AppendReply(1, "c", True, 4))
        leader.log.gone, leader.holder.index = 5, 5
        leader.driver.peer_lost("c")
        assert (await leader.offer("c")).snapshot.meta.index == 5
