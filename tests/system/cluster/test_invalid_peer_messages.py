"""A node rejects peer messages that violate Raft: a second vote in one term, and entries from an old term.

The test takes the place of a stopped member. Its messages are well formed, so only Raft's rules can reject them.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TypeVar

import attrs
import pytest
import trio

from ayder.model.entries import EntryKind, LogEntry
from ayder.raft.messages import AppendEntries, HeartbeatReply, Message, PeerReport, RequestVote, VoteReply
from ayder.raft.peers.network import PeerLimits, PeerNetwork
from ayder.storage.metadata.start_record import HighWater
from tests.system.cluster.calls import create, linearizable, local, produce
from tests.system.cluster.local import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

CLUSTER_ID = hashlib.blake2b(b"ayder", digest_size=16).digest()
FAR = 1 << 40
_ANSWER_S = 30.0

_Answer = TypeVar("_Answer", bound=Message)


class Impostor:
    """Sends peer messages under the name of a stopped member."""

    def __init__(self, network: PeerNetwork, name: str, answers: trio.MemoryReceiveChannel[Message]) -> None:
        self.name = name
        self._network = network
        self._answers = answers

    async def ask(self, node: str, message: Message, kind: type[_Answer]) -> _Answer:
        """Return the node's next reply of this kind. The message is resent, because it may be lost while connecting."""
        with trio.fail_after(_ANSWER_S):
            while True:
                self._network.send(node, message)
                with trio.move_on_after(0.5):
                    async for answer in self._answers:
                        if isinstance(answer, kind) and answer.sender == node:
                            return answer

    async def exchange_reports(self, node: str) -> None:
        """Tell the node that nothing is remembered about it. Until a peer has done so, it does not vote."""
        report = PeerReport(0, self.name, 0, 0, 0, 0, 0, 0, receiver_run_id=0, remembered=HighWater(), asks=True)
        run_id = (await self.ask(node, report, PeerReport)).run_id
        await self.ask(node, attrs.evolve(report, receiver_run_id=run_id), PeerReport)


@asynccontextmanager
async def speaking_as(cluster: Cluster, name: str) -> AsyncIterator[Impostor]:
    """Connect to the cluster as the member ``name``, whose own process must not be running."""
    assert not cluster.nodes[name].running
    sender, answers = trio.open_memory_channel[Message](1000)

    def receive(_sender: str, message: Message) -> None:
        sender.send_nowait(message)

    def nothing_to_append(_peer: str) -> None:
        """Do nothing, because the test has no log."""

    network = PeerNetwork(
        node_id=name,
        cluster_id=CLUSTER_ID,
        addresses={peer: address for peer, address in cluster.addresses.items() if peer != name},
        bind=cluster.addresses[name],
        tls=None,
        limits=PeerLimits(),
        receive=receive,
        next_append=nothing_to_append,
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(network.run)
        try:
            yield Impostor(network, name, answers)
        finally:
            nursery.cancel_scope.cancel()


async def ask_for_vote(cluster: Cluster, candidate: str, voter: str, term: int) -> bool:
    """Return whether ``voter`` grants its vote to ``candidate``, which claims the most up-to-date log."""
    async with speaking_as(cluster, candidate) as impostor:
        await impostor.exchange_reports(voter)
        reply = await impostor.ask(voter, RequestVote(term, candidate, FAR, FAR), VoteReply)
    return reply.granted


async def test_no_second_vote_in_a_term_after_a_restart(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        await trio.to_thread.run_sync(cluster.start)
        await trio.to_thread.run_sync(cluster.wait_founded)
        await trio.to_thread.run_sync(cluster.wait_agreed)
        cluster.kill()
        voter = "n2"
        before = cluster.hard_state(voter)
        cluster.election_timeouts_ms[voter] = 60_000  # keep the voter from starting its own election
        cluster.spawn(voter)
        await trio.to_thread.run_sync(cluster.nodes[voter].wait_serving)
        assert await ask_for_vote(cluster, "n3", voter, before.term + 1), "it votes once in a new term"
        cluster.kill(voter)
        assert (cluster.hard_state(voter).term, cluster.hard_state(voter).voted_for) == (before.term + 1, "n3")
        cluster.spawn(voter)
        await trio.to_thread.run_sync(cluster.nodes[voter].wait_serving)
        assert not await ask_for_vote(cluster, "n1", voter, before.term + 1), "a second vote in the same term"
        assert not await ask_for_vote(cluster, "n1", voter, before.term), "a vote in an old term"
        assert await ask_for_vote(cluster, "n3", voter, before.term + 1), "the same vote may be said again"
        assert await ask_for_vote(cluster, "n1", voter, before.term + 2)


def continuation(cluster: Cluster, name: str, sender: str) -> AppendEntries:
    """Return a message that adds one entry to a stopped node's log, in the term of its last entry."""
    with cluster.stored_log(name) as log:
        index = log.last_index
        term = log.term_at(index)
    return AppendEntries(term, sender, index, term, (LogEntry(index + 1, term, EntryKind.NOOP, 0, b""),), index + 1)


async def test_entries_of_an_old_term_change_nothing(tmp_path: Path) -> None:
    """A deposed leader's entry would replace one of its successor's."""
    names = ("n1", "n2")
    with Cluster(tmp_path) as cluster:
        await trio.to_thread.run_sync(cluster.start)
        await trio.to_thread.run_sync(cluster.wait_founded)
        create(cluster)
        produce(cluster, ["a", "b"])
        await trio.to_thread.run_sync(cluster.wait_agreed)
        cluster.kill()
        old_messages = {name: continuation(cluster, name, sender="n3") for name in names}

        await trio.to_thread.run_sync(cluster.start, *names)
        before = await trio.to_thread.run_sync(cluster.wait_agreed)
        async with speaking_as(cluster, "n3") as impostor:
            for name, message in old_messages.items():
                reply = await impostor.ask(name, message, HeartbeatReply)
                assert reply.term == before.term > message.term, "the sender is told how old it is"
        after = await trio.to_thread.run_sync(cluster.wait_agreed)
        assert (after.leader, after.term) == (before.leader, before.term)
        assert linearizable(cluster) == local(cluster, "n1") == local(cluster, "n2") == ["a", "b"]

        # The logs may have grown, because a leader appends entries of its own, such as a correction of the clock.
        cluster.kill()
        for name in names:
            with cluster.stored_log(name) as log:
                terms = {log.term_at(index) for index in range(before.commit_index, log.last_index + 1)}
            assert terms == {before.term}
