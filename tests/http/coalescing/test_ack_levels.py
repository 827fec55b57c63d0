"""Coalesced responses never claim more durability than was reached (D-1), through elections, deletions and a full disk.

The *coalescer* serves the produce requests of many connections in bulk. A connection *joins* it after a few similar requests.
A ``Conversation`` has ``CONNECTIONS`` connections. In each *turn*, they all send one request to the topic ``t``, with their own
name in place of ``NAME``.

With ``ack=leader``, the response is sent before the commit. Its offset is *provisional*: a failover may lose the record.
"""

import json
from unittest import mock

import pytest
import trio

from ayder.storage.interface import StorageFull
from tests.http.coalescing.conversation import CONNECTIONS, Conversation, check_same
from tests.http.frontends.nodes import produce, running
from tests.support.three_nodes import copies_withheld, end_wait_for_copies, leads, name_of, three_nodes
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("rejoin_at_once", "without_frontends")]
ACK_LEADER_QUERY = "?partition=0&ack=leader"
ACK_LEADER_REQUEST = produce(b"NAME", ACK_LEADER_QUERY)
EARLY_WRITES = {"ack=leader": ({}, ACK_LEADER_QUERY), "async": ({"write_mode": "async"}, "?partition=0")}
"""The two ways to get a response before the commit, each as topic settings and a query string."""


def bodies(conversation):
    """Return the decoded response bodies of the latest turn."""
    return [json.loads(response.body) for response in conversation.responses]


def assert_provisional(receipts):
    for body in receipts.values():
        assert body["ack"]["level"] == "leader"
        assert body["ack"]["offset_provisional"] is True
        assert body["ack"]["committed"] is False
        assert body["durable"] is False


def assert_stored_as_reported(receipts, stored_offsets):
    for value, body in receipts.items():
        assert stored_offsets[value] == body["offset"]


def conversation_with(leader):
    return Conversation(leader, leader.node.config.http.port, seed=0)


async def coalesced_turn(conversation, query, *, prefix):
    """Produce a different value on each connection, and check that all are coalesced. Return each value's response body."""
    values = [f"{prefix}{number}" for number in range(CONNECTIONS)]
    coalesced_before = await conversation.note_counters()
    conversation.send_each([produce(value.encode(), query) for value in values])
    assert await conversation.receive() == {200}
    coalesced_after = await conversation.note_counters()
    assert coalesced_after - coalesced_before == CONNECTIONS
    return dict(zip(values, bodies(conversation), strict=True))


def committed_records(client):
    return sum(partition.next_offset for partition in client.node.broker.topic("t").partitions)


async def offsets_of(client):
    """Return the offset of each value in partition 0."""
    page = await client.get("/broker/topics/t/0/records?limit=1000")
    return {record["value"]: record["offset"] for record in page["messages"]}


@pytest.mark.parametrize(("settings", "query"), EARLY_WRITES.values(), ids=EARLY_WRITES)
async def test_a_failover_loses_only_records_whose_offsets_were_provisional(settings, query, tmp_path):
    async with three_nodes(tmp_path) as cluster, conversation_with(cluster.leader) as conversation:
        old_leader = cluster.leader
        await conversation.recreate(**settings)
        await conversation.join(produce(b"NAME", query))
        replicated = await coalesced_turn(conversation, query, prefix="a")
        await cluster.settle()

        followers = [name_of(follower) for follower in cluster.followers]
        for name in followers:
            await cluster.stop(name)
        unreplicated = await coalesced_turn(conversation, query, prefix="b")
        unreplicated |= await coalesced_turn(conversation, query, prefix="c")
        await cluster.stop(name_of(old_leader))
        for name in followers:
            await cluster.start(name)
        await until(lambda: leads(cluster))

        stored = await offsets_of(cluster.leader)
        assert_stored_as_reported(replicated, stored)
        assert stored.keys().isdisjoint(unreplicated)
        assert_provisional(unreplicated)
        assert {body["ack"]["copies"] for body in unreplicated.values()} == {1}


async def test_provisional_offsets_hold_if_the_next_leader_has_the_entries():
    async with three_nodes() as cluster, conversation_with(cluster.leader) as conversation:
        old_leader = cluster.leader
        await conversation.join(ACK_LEADER_REQUEST)
        await cluster.settle()
        with copies_withheld(*cluster.followers):
            receipts = await coalesced_turn(conversation, ACK_LEADER_QUERY, prefix="a")
            assert_provisional(receipts)
            leaders_log = old_leader.node.broker.store
            await until(lambda: all(node.broker.store.last_index == leaders_log.last_index for node in cluster.nodes))

        await cluster.stop(name_of(old_leader))
        await until(lambda: leads(cluster))
        stored = await offsets_of(cluster.leader)
        assert_stored_as_reported(receipts, stored)


async def test_an_early_response_does_not_release_a_write_that_waits_for_a_majority():
    async with three_nodes() as cluster, conversation_with(cluster.leader) as conversation:
        await conversation.join(ACK_LEADER_REQUEST)
        await cluster.settle()
        expected_statuses = {"&ack=leader": 200, "&ack=majority": 504, "&receipt=1": 504, "": 504}
        options = ["&ack=leader", "&ack=majority", "&receipt=1", "&ack=leader", ""] * 2  # one for each connection

        with copies_withheld(*cluster.followers):
            conversation.send_each([produce(b"NAME", f"?partition=0&timeout_ms=100{option}") for option in options])
            await conversation.receive()
        assert [response.status for response in conversation.responses] == [expected_statuses[option] for option in options]


async def test_an_offset_is_not_predicted_behind_the_deletion_of_its_topic():
    async with running(0) as node, Conversation(node.client, node.port, seed=0) as conversation, trio.open_nursery() as nursery:
        await conversation.join(ACK_LEADER_REQUEST)
        proposals = node.client.node.broker.proposals
        coalescer = node.server.state.coalescer

        # Keep the deletion out of the log until a write from every connection is queued behind it.
        with mock.patch.object(proposals, "take_block", return_value=None):
            nursery.start_soon(node.client.call, "DELETE", "/broker/topics/t")
            await until(lambda: proposals.queued_blocks)
            conversation.send(ACK_LEADER_REQUEST)
            await until(lambda: not coalescer._idle_members)
        node.client.node.driver.poke()  # write what is queued
        assert await conversation.receive() == {404}


async def test_a_full_disk_acknowledges_nothing_and_later_offsets_are_exact():
    async with running(0) as node, Conversation(node.client, node.port, seed=0) as conversation:
        await conversation.join(ACK_LEADER_REQUEST)
        store_class = type(node.client.node.broker.store)
        with mock.patch.object(store_class, "append", side_effect=StorageFull("no space")):
            assert await conversation.turns(1, produce(b"refused", ACK_LEADER_QUERY)) == {503}
        assert {body["error"] for body in bodies(conversation)} == {"storage_full"}

        await until(lambda: not node.client.node.driver.is_disk_full())
        await conversation.join(ACK_LEADER_REQUEST)
        await coalesced_turn(conversation, ACK_LEADER_QUERY, prefix="a")
        await conversation.check_records()
        assert "refused" not in await offsets_of(node.client)


async def with_a_silent_voter(ending, **settings):
    """Let ``ack=all`` writes wait for one follower until ``ending``. Return the observations and count for ``check_same``."""
    async with three_nodes(**settings) as cluster, conversation_with(cluster.leader) as conversation:
        request = produce(b"NAME", "?key=uNAME&ack=all&timeout_ms=60000")
        await conversation.join(request)
        assert {body["ack"]["copies"] for body in bodies(conversation)} == {3}

        leader = cluster.leader
        silent, other = cluster.followers
        expected_records = committed_records(leader) + CONNECTIONS
        with copies_withheld(silent):
            conversation.send(request)
            await until(lambda: committed_records(leader) == expected_records)
            if ending == "timeout":
                await end_wait_for_copies(leader)
            elif ending == "lost leadership":
                await cluster.stop(name_of(silent))
                await cluster.stop(name_of(other))

        if ending == "confirmation":  # the follower replies again, now that the block has ended
            assert await conversation.receive() == {200}
            assert {body["ack"]["copies"] for body in bodies(conversation)} == {3}
        else:
            assert await conversation.receive() == {504}
            assert {body["committed"] for body in bodies(conversation)} == {True}
        return conversation.observed, await conversation.note_counters()


@pytest.mark.parametrize("ending", ["confirmation", "timeout", "lost leadership"])
async def test_ack_all_waits_for_every_voter_as_without_coalescing(ending):
    await check_same(with_a_silent_voter, ending, accelerators=[True])
