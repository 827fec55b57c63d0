"""A member whose lease has ended may still commit, and of several transactions for one record only the first counts."""

import random

import pytest

from ayder.broker.sharing import lapsed
from ayder.broker.sharing.assignments import NO_STAMP, Committer
from tests.http.handlers.consume.members import (
    LEASE_S,
    Member,
    committed,
    create,
    keep_beating,
    one_member,
    one_member_in_a_cluster,
)
from tests.support.in_process import running
from tests.support.three_nodes import hand_over

SEEK = ("/broker/groups/g/reset", {"topic": "t", "to": "earliest"})


async def successor(client, name="bob"):
    """Return a member that has taken over once the leases of the others had ended."""
    member = Member(client, name)
    await keep_beating(LEASE_S + 2, member)
    assert await member.settle() == {"t": [0, 1]}
    return member


async def is_accepted(member, offset=0):
    body = {"operations": [{"commit": member.commit_of(0, offset)}]}
    reply = await member.client.call("POST", "/broker/transaction", body)
    assert reply.status == 200 or reply.json()["error"] == "lease_lost"
    return reply.status == 200


@pytest.mark.parametrize("offsets", [(0, 0), (0, 2), (2, 0)])
@pytest.mark.parametrize("order", [1, -1], ids=["lapsed first", "owner first"])
async def test_the_first_transaction_counts_even_if_the_batches_differ(order, offsets):
    async with one_member() as (client, ann):
        first, second = [ann, await successor(client)][::order]
        assert await is_accepted(first, offsets[0])
        assert not await is_accepted(second, offsets[1])
        assert await committed(client) == [offsets[0], None]


async def test_a_transaction_that_fails_or_a_commit_that_moves_nothing_overtakes_nobody():
    async with one_member() as (client, ann):
        await ann.is_ignored(0)
        bob = await successor(client)
        await bob.is_ignored(0)
        await client.post(
            "/broker/transaction", {"operations": [{"commit": bob.commit_of(0, 1) | {"expected_offset": 1}}]}, ok=409
        )
        assert await is_accepted(ann, 1)


async def test_plain_commits_count_in_any_order_and_never_move_back():
    async with one_member() as (client, ann):
        bob = await successor(client)
        assert not await ann.is_ignored(0, 0)
        assert not await bob.is_ignored(0, 2)
        assert await ann.is_ignored(0, 1)
        assert await committed(client) == [2, None]


async def test_an_owner_that_was_overtaken_gets_the_partition_again():
    async with one_member() as (client, ann):
        bob = await successor(client)
        await ann.is_ignored(0)
        assert not await is_accepted(bob)
        await bob.settle()
        assert await bob.settle() == {"t": [0, 1]}
        assert await is_accepted(bob, 1)


@pytest.mark.parametrize("change", [("POST", *SEEK), ("DELETE", "/broker/groups/g?force=1")])
async def test_a_seek_or_a_deletion_ends_the_right_to_commit(change):
    async with one_member() as (client, ann):
        await successor(client)
        await client.call(*change, ok=200)
        assert await ann.is_ignored(0)
        assert not await is_accepted(ann)


@pytest.mark.slow
async def test_a_new_leader_also_refuses_an_owner_that_was_overtaken():
    async with one_member_in_a_cluster() as (cluster, ann):
        bob = await successor(cluster.leader)
        assert await is_accepted(ann)
        bob.client = await hand_over(cluster)
        await bob.beat()
        await bob.beat()
        assert not await is_accepted(bob)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_each_record_is_in_one_transaction_and_the_first_of_those_is_accepted(seed):
    """Members take batches of any size, lose their leases, and send their transactions in any order."""
    choose = random.Random(seed)
    async with running() as client:
        await create(client, "t")
        await client.produce("t", *[b"x"] * 50, partition=0)
        next_offset = 0
        batches = []
        for number in range(12):
            batches.append((await successor(client, f"m{number}"), next_offset, next_offset + choose.randrange(3)))
            choose.shuffle(batches)
            for _ in range(choose.randint(0, len(batches))):
                member, first, last = batches.pop()
                assert await is_accepted(member, last) == (first == next_offset)
                if first == next_offset:
                    next_offset = last + 1
        assert next_offset > 0


def test_the_number_of_claims_is_limited(monkeypatch):
    monkeypatch.setattr(lapsed, "_MAX_CLAIMS", 20)
    claims = lapsed.Claims()
    for uid in range(3):
        for number in range(20 if uid == 1 else 4):
            claims.add("g", uid, lapsed.Claim(Committer(f"m{number}", NO_STAMP), is_overtaken=False))
    assert [len(claims.on("g", uid)) for uid in range(3)] == [0, 16, 4]
