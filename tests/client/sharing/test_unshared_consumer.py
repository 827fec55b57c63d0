"""Consumers that do not share: their names, their warnings, and the fairness of a following read."""

import pytest
import trio

from ayder.client import Conflict
from tests.client.sharing.simulated import simulated
from tests.support.three_nodes import hand_over

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("topics", "first", "second", "warnings"),
    [("t", None, None, 2), ("t*", None, None, 2), ("t", [0, 1], [1, 2], 2), ("t", [0, 1], 2, 0)],
)
async def test_two_consumers_of_the_same_partitions_each_warn_once(caplog, topics, first, second, warnings):
    async with simulated() as world:
        await world.create(partitions=3)
        ann = world.process("ann").consume(topics, share=False, partition=first)
        world.process("bob").consume(topics, share=False, partition=second)
        await trio.sleep(35)
        assert sum("both handle every record" in message for message in caplog.messages) == warnings
        assert all("ayder-consumer" in exchange.headers for exchange in ann.link.sent)
        assert not any("/members/" in exchange.url for exchange in ann.link.sent)


async def test_a_successor_gets_no_warning(caplog):
    async with simulated() as world:
        await world.create()
        ann = world.process("ann").consume(share=False)
        await trio.sleep(1)
        ann.kill()
        world.process("bob").consume(share=False)
        await trio.sleep(1)
        await world.produce()
        await trio.sleep(30)
        assert caplog.messages == []


async def test_a_consumer_of_listed_partitions_keeps_its_group_in_use():
    async with simulated() as world:
        await world.create(partitions=3, records=1)
        world.process("ann").consume(partition=[0, 1])
        await trio.sleep(20)
        assert world.leader.node.broker.group_activity.idle_ms("g") < 1000


@pytest.mark.parametrize("topics", ["t", "t*"])
async def test_a_start_that_overrides_a_commit_is_logged_once(caplog, topics):
    async with simulated() as world:
        await world.create(records=2)
        await world.process("first").consume(topics, start="earliest", limit=1).ended()
        assert caplog.messages == []
        second = world.process("second").consume(topics, start=-1, follow=False)
        await second.ended()
        assert len(second.handled) == 1
        assert ["overrides the commit" in message for message in caplog.messages] == [True]


async def test_a_seek_logs_that_a_consumer_can_undo_it(caplog):
    async with simulated() as world:
        await world.create(records=1)
        world.process("ann").consume(share=False)
        await trio.sleep(1)
        await world.process("operator").client.group("g").seek("t", "earliest")
        assert "can undo the seek" in caplog.text


@pytest.mark.parametrize(("partition", "handler_s", "backlog"), [(None, 0, 2000), ([0, 1], 0, 2000), (None, 0.1, 20)])
async def test_a_backlog_that_never_ends_does_not_starve_another_partition(partition, handler_s, backlog):
    async with simulated() as world:
        await world.create()
        await world.leader.produce("t", *[b"busy"] * 3 * backlog)
        seen = []
        async for record in world.process("ann").client.topic("t").read(follow=True, partition=partition):
            seen.append(record)
            if record.partition == 1 or len(seen) == 10 * backlog:
                break
            if len(seen) == 1:
                await world.leader.produce("t", b"quiet", partition=1)
                await trio.sleep(0.01)  # so that the next batch is later by its timestamps too
            if len(seen) % backlog == 0:
                await world.leader.produce("t", *[b"busy"] * backlog)
            if handler_s:
                await trio.sleep(handler_s)
        assert (seen[-1].text, len(seen)) == ("quiet", 3 * backlog + 1)


async def test_a_commit_for_a_rocket_topic_does_not_apply_to_a_later_epoch():
    async with simulated(nodes=3) as world:
        await world.leader.post("/broker/topics", {"name": "t", "partitions": 1, "storage": "rocket"})
        await world.produce(partitions=1)
        (record,) = [record async for record in world.process("ann").client.group("g").read("t")]
        await hand_over(world.cluster)
        await world.produce(partitions=1, records=2)
        with pytest.raises(Conflict, match="epoch"):
            await record.commit()
