"""What a consumer without options does: it shares, merges by timestamp, and gets past a slow handler."""

import heapq
import random
from operator import itemgetter

import pytest
import trio

from ayder.client import Conflict, Message
from ayder.client.workers import member_reader
from tests.client.sharing.simulated import simulated

pytestmark = pytest.mark.slow


async def outputs(world):
    return [each["value"] for each in (await world.leader.get("/broker/topics/out/records"))["messages"]]


async def test_two_consumers_handle_each_record_once():
    async with simulated() as world:
        await world.create()
        ann = world.member("ann")
        bob = world.member("bob")
        await trio.sleep(3)
        await world.produce()
        await trio.sleep(1)
        assert sorted([ann.handled, bob.handled]) == [[("t", 0, 0)], [("t", 1, 0)]]


async def test_a_rocket_topic_is_read_without_sharing():
    async with simulated() as world:
        await world.leader.post("/broker/topics", {"name": "t", "partitions": 1, "storage": "rocket"})
        await world.produce(partitions=1)
        ann = world.member("ann", idle_timeout=1)
        await ann.ended()
        assert (ann.handled, ann.error) == ([("t", 0, 0)], None)


@pytest.mark.parametrize("storage", ["sealed", "rocket"])
async def test_latest_skips_nothing_of_a_topic_that_is_created_later(storage):
    async with simulated() as world:
        ann = world.member("ann", start="latest")
        await trio.sleep(2.5)
        await world.leader.post("/broker/topics", {"name": "t", "partitions": 1, "storage": storage})
        await world.produce(partitions=1)
        await trio.sleep(5)
        assert (ann.handled, ann.error) == ([("t", 0, 0)], None)


@pytest.mark.parametrize(("start", "offsets"), [("latest", [1]), ("earliest", [0, 1])])
async def test_latest_applies_only_to_a_new_group_and_any_other_start_replays(start, offsets):
    async with simulated() as world:
        await world.create(partitions=1, records=1)
        await world.member("first", start=start, idle_timeout=1).ended()
        await world.produce(partitions=1)
        second = world.member("second", start=start, idle_timeout=1)
        await second.ended()
        assert [offset for _, _, offset in second.handled] == offsets


# -- order ------------------------------------------------------------------------------------------------------------
async def backlog(world, choose, partitions):
    """Fill a topic unevenly, with some timestamps out of order, and return its records in the order of a merge."""
    await world.create(partitions=partitions)
    topic = world.process("producer").client.topic("t")
    logs = []
    for partition in range(partitions):
        begin = 1_700_000_000_000 + choose.choice([0, 0, 500])
        times = [begin + 10 * offset + choose.randrange(30) for offset in range(choose.choice([0, 1, 8, 40]))]
        if times:
            await topic.send_batch([Message("x", timestamp_ms=time) for time in times], partition=partition)
        logs.append([(time, ("t", partition, offset)) for offset, time in enumerate(times)])
    return [position for _, position in heapq.merge(*logs, key=itemgetter(0))]


@pytest.mark.parametrize(("partitions", "page_size", "line"), [(3, 1, 4000), (5, 2000, 4000), (12, 7, 4000), (12, 7, 150)])
async def test_a_backlog_is_merged_by_timestamp_like_that_of_a_consumer_that_does_not_share(
    monkeypatch, partitions, page_size, line
):
    monkeypatch.setattr(member_reader, "_MAX_QUERY_LENGTH", line)
    async with simulated() as world:
        expected = await backlog(world, random.Random(partitions), partitions)
        member = world.member("member", page_size=page_size, idle_timeout=1)
        alone = world.member("alone", group="h", share=False, idle_timeout=1)
        await member.ended()
        await alone.ended()
        assert member.handled == alone.handled == expected


async def test_the_merge_gives_up_its_order_before_it_buffers_a_whole_backlog(monkeypatch):
    monkeypatch.setattr(member_reader, "_MAX_QUERY_LENGTH", 0)
    monkeypatch.setattr(member_reader, "_MAX_SURPLUS_BYTES", 5000)
    async with simulated() as world:
        expected = await backlog(world, random.Random(12), 12)
        member = world.member("member", page_size=7, idle_timeout=1)
        await member.ended()
        assert member.handled != expected
        assert sorted(member.handled, key=itemgetter(1)) == sorted(expected)


# -- slow handlers ----------------------------------------------------------------------------------------------------


def slow_copier(world, name, *, commits):
    """Start a consumer that is blocked by the first record for longer than a lease, every time."""
    process = world.process(name)

    async def copy(record):
        if record.offset == 0:
            process.pause(13)
            await trio.sleep(13)
        if commits == "plain":
            return
        expected = record.offset - 1 if commits == "conditional" else None
        try:
            async with process.client.transaction() as changes:
                changes.send("out", str(record.offset))
                changes.commit("g", record, expected_offset=expected)
        except Conflict:
            if expected is None:
                raise

    return process.consume("t", copy)


@pytest.mark.parametrize("commits", ["plain", "transaction", "conditional"])
@pytest.mark.parametrize("replicas", [1, 2, 3])
async def test_a_handler_that_outlasts_its_lease_does_not_repeat_a_record_for_ever(replicas, commits):
    async with simulated() as world:
        await world.create(partitions=1, records=2)
        await world.create("out", 1)
        processes = [slow_copier(world, f"p{number}", commits=commits) for number in range(replicas)]
        await trio.sleep(50)
        assert [process.error for process in processes if process.error] == []
        assert await world.committed() == {0: 2}
        assert await outputs(world) == ([] if commits == "plain" else ["0", "1"])


async def test_handler_timeout_takes_no_partition_from_the_only_member():
    changes = []
    async with simulated() as world:
        await world.create(partitions=1, records=2)
        ann = world.member(
            "ann", "t", lambda _: trio.sleep(3), handler_timeout=1, on_rebalance=lambda *each: changes.append(each)
        )
        await trio.sleep(10)
        assert (len(ann.handled), len(changes)) == (2, 1)


# -- the idle timeout -------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("share", [None, False])
async def test_the_idle_timeout_runs_while_another_has_all_partitions_unless_that_was_killed(share, is_killed):
    async with simulated() as world:
        await world.create(partitions=1)
        ann = world.member("ann", share=share)
        await trio.sleep(1)
        if is_killed:
            ann.kill()
        await world.produce(partitions=1)
        bob = world.process("bob")
        await bob.consume(idle_timeout=1).ended()
        assert (len(bob.handled), bob.error) == (is_killed, None)
