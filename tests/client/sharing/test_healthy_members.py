"""A member whose handler works stays in its group, and skips nothing, whatever happens around it. The time is virtual."""

import logging
from urllib.parse import parse_qs, urlsplit

import pytest
import trio

from ayder.client import NotFound
from tests.client.sharing.simulated import simulated

pytestmark = pytest.mark.slow

NEVER_S = 3600


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.name == "ayder.client" and each.levelno >= logging.WARNING]


@pytest.mark.parametrize("options", [{}, {"page_size": 1}, {"method": "consume_batches", "size": 1}, {"backoff": [1]}])
@pytest.mark.parametrize("blocked_s", [1.5, 8])
async def test_a_handler_that_blocks_the_event_loop_keeps_its_lease(blocked_s, options):
    lost = []

    async def block(_argument):
        trio.lowlevel.current_clock().jump(blocked_s)

    async with simulated() as world:
        await world.create(partitions=1, records=20)
        ann = world.member("ann", "t", block, on_rebalance=lambda _gained, now_lost: lost.extend(now_lost), **options)
        while len(ann.handled) < 20:
            await trio.sleep(1)
        await trio.sleep(2)
        assert (lost, await world.committed()) == ([], {0: 20})


@pytest.mark.parametrize("method", ["consume", "consume_batches"])
@pytest.mark.parametrize("options", [{"share": True}, {"share": True, "dead_letter": "dead", "max_attempts": 1}, {}])
async def test_a_consumer_that_commits_in_transactions_outlives_one_of_its_topics(options, method):
    async def copy(argument):
        records = argument if isinstance(argument, list) else [argument]
        if any(record.topic == "t.gone" for record in records):
            await world.leader.call("DELETE", "/broker/topics/t.gone", ok=None)
        async with ann.client.transaction() as changes:
            for record in records:
                changes.send("out", record.topic)
            changes.commit("g", *records)

    async with simulated() as world:
        await world.create("t.gone", 1, records=3)
        await world.create("t.kept", 1, records=3)
        await world.create("out", 1)
        ann = world.process("ann")
        ann.consume("t.*", copy, method=method, **options)
        await trio.sleep(5)
        copies = (await world.leader.get("/broker/topics/out/records"))["messages"]
        assert ([copy["value"] for copy in copies], ann.has_ended) == (["t.kept"] * 3, False)


async def test_a_missing_output_topic_is_still_the_handlers_error():
    async def copy(record):
        async with ann.client.transaction() as changes:
            changes.send("missing", record.value)
            changes.commit("g", record)

    async with simulated(topics__auto_create=False) as world:
        await world.create(records=1)
        ann = world.member("ann", "t*", copy)
        await ann.ended()
        assert isinstance(ann.error, NotFound)


@pytest.mark.parametrize("options", [{"share": True}, {}, {"method": "consume_batches"}])
async def test_no_request_reads_more_than_page_size(options):
    async with simulated() as world:
        await world.create(records=5)
        ann = world.process("ann").consume(page_size=2, **options)
        await trio.sleep(2)
        limits = {limit for exchange in ann.link.sent for limit in parse_qs(urlsplit(exchange.url).query).get("limit", ())}
        assert (len(ann.handled), max(map(int, limits))) == (10, 2)


async def test_latest_skips_no_record_that_is_sent_after_on_rebalance():
    async def send(gained, _lost):
        if gained:
            await world.produce()

    async with simulated() as world:
        await world.create(records=1)
        ann = world.member("ann", default_from="latest", on_rebalance=send)
        await trio.sleep(2)
        assert sorted(ann.handled) == [("t", 0, 1), ("t", 1, 1)]


async def test_a_new_group_is_not_told_of_deletions_from_before_it_existed(caplog):
    async def handle(_record):
        await trio.sleep(0.3)

    async with simulated() as world:
        await world.create(partitions=4, records=10)
        for partition in range(4):
            await world.leader.post("/broker/delete-before", {"topic": "t", "partition": partition, "before_offset": 5})
        world.member("ann", "t", handle)
        await trio.sleep(0.5)
        world.member("bob", "t", handle)
        await trio.sleep(10)
        assert (len(world.calls), warnings_in(caplog)) == (20, [])


@pytest.mark.parametrize("share", [False, True])
@pytest.mark.parametrize("delays", [[1.5, 1.5], [NEVER_S, 0.1]], ids=["slow node", "silent connection"])
async def test_a_stopping_consumer_waits_for_either_of_two_commit_requests(share, delays, caplog):
    def delay(exchange):
        commits = [each for each in ann.link.sent if each.url.endswith("/commit")]
        return next((seconds for each, seconds in zip(commits, delays, strict=False) if each is exchange), 0.001)

    async with simulated() as world:
        await world.create(partitions=1, records=2)
        ann = world.process("ann").consume(share=share, commit_interval=NEVER_S)
        ann.link.delay = delay
        await trio.sleep(1)
        await ann.stop()
        assert (await world.committed(), warnings_in(caplog)) == ({0: 2}, [])


@pytest.mark.parametrize("topics", ["t", "t*"])
async def test_members_resume_as_soon_as_a_consumer_that_does_not_share_has_ended(topics, caplog):
    async with simulated() as world:
        await world.create(partitions=1)
        ann = world.member("ann")
        await trio.sleep(1)
        await world.process("look").consume(topics, share=False, idle_timeout=3).ended()
        assert "pauses the members of group g" in caplog.text
        await world.produce(partitions=1)
        await trio.sleep(1.5)
        assert ann.handled == [("t", 0, 0)]
