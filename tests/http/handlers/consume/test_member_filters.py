"""The members that read a topic must have the same filter."""

import pytest
import trio

from tests.http.handlers.consume.members import LEASE_S, SLOW_TIMERS, Member, create, keep_beating
from tests.support.in_process import running
from tests.support.three_nodes import hand_over, three_nodes


@pytest.mark.parametrize("topic_is_first", [True, False])
async def test_another_filter_is_refused_once_its_rival_has_shown_that_it_runs(topic_is_first):
    async with running() as client:
        ann = Member(client, "ann", record_filter="orders")
        bob = Member(client, "bob", record_filter="none")
        if not topic_is_first:
            await keep_beating(1, ann, bob)
        await create(client, "t")
        await ann.settle()
        assert await bob.beat() == {}
        await trio.sleep(1)
        assert await ann.beat() == {"t": [0, 1]}
        assert await bob.error() == (409, "condition_failed")


async def test_the_successor_of_a_killed_member_may_have_another_filter():
    async with running() as client:
        await create(client, "t")
        await Member(client, "ann", record_filter="orders").settle()
        bob = Member(client, "bob", record_filter="refunds")
        await keep_beating(LEASE_S + 2, bob)
        assert bob.last["partitions"] == {"t": [0, 1]}


@pytest.mark.parametrize(("topics", "record_filter"), [("t", "orders"), ("t", ""), ("u", "refunds")])
async def test_the_same_filter_an_old_client_and_another_topic_are_accepted(topics, record_filter):
    async with running() as client:
        await create(client, "t", "u")
        ann = Member(client, "ann", record_filter="orders")
        bob = Member(client, "bob", topics, record_filter)
        await keep_beating(3, ann, bob)
        assert bob.last["partitions"] != {}


@pytest.mark.slow
async def test_an_owner_stays_if_a_new_leader_hears_of_its_rival_first():
    async with three_nodes(**SLOW_TIMERS) as cluster:
        await create(cluster.leader, "t")
        ann = Member(cluster.leader, "ann", record_filter="orders")
        await ann.settle()
        ann.client = await hand_over(cluster)
        bob = Member(ann.client, "bob", record_filter="refunds")
        await bob.beat()
        await keep_beating(2, ann, bob)
        await keep_beating(1, ann)
        assert await bob.error() == (409, "condition_failed")
        assert ann.last["partitions"] == {"t": [0, 1]}
