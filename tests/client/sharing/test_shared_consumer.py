"""A consumer that shares, one rule at a time, in virtual time."""

import pytest
import trio

from ayder.client import Client, Conflict, Invalid, Unavailable
from tests.client.fake_cluster import answer
from tests.client.sharing.simulated import simulated
from tests.support.three_nodes import hand_over

pytestmark = pytest.mark.slow

BOTH = {("t", 0), ("t", 1)}
NEVER_S = 3600


def offsets(process, partition=0, topic="t"):
    return [offset for *where, offset in process.handled if where == [topic, partition]]


@pytest.mark.parametrize(
    "options", [{"start": "earliest"}, {"limit": 1}, {"partition": 0}, {"follow": False}, {"handler_timeout": 0}]
)
def test_it_refuses_options_that_choose_records(options):
    with Client() as client, pytest.raises(ValueError, match=next(iter(options))):
        client.group("g").consume("t", print, share=True, **options)


async def test_it_refuses_a_rocket_topic():
    async with simulated() as world:
        await world.leader.post("/broker/topics", {"name": "t", "storage": "rocket"})
        ann = world.member("ann", share=True)
        await ann.ended()
        assert isinstance(ann.error, Invalid)
        assert "rocket" in ann.error.message


async def test_a_join_and_a_stop_take_effect_within_two_seconds_and_are_reported():
    changes = []
    async with simulated() as world:
        await world.create(records=1)
        ann = world.member("ann", on_rebalance=lambda *change: changes.append(change), commit_interval=NEVER_S)
        await trio.sleep(0.5)
        bob = world.member("bob", commit_interval=NEVER_S)
        await trio.sleep(2)
        await world.produce()
        await trio.sleep(0.1)
        assert bob.handled == [("t", 1, 1)]

        await bob.stop()
        await world.produce()
        await trio.sleep(2)
        await ann.stop()
        assert (offsets(ann, 0), offsets(ann, 1)) == ([0, 1, 2], [0, 2])
        assert changes == [(BOTH, set()), (set(), {("t", 1)}), ({("t", 1)}, set()), (set(), BOTH)]


async def test_a_slow_handler_keeps_its_partitions_and_a_hung_one_loses_them_and_rejoins():
    changes = []
    delays = [40]

    async def handle(_record):
        await trio.sleep(delays.pop() if delays else 0)

    async with simulated() as world:
        await world.create(partitions=1, records=2)
        ann = world.member("ann", "t", handle, handler_timeout=30, on_rebalance=lambda *change: changes.append(change))
        await trio.sleep(1)
        bob = world.member("bob")
        await trio.sleep(28)
        assert bob.handled == []
        await trio.sleep(3)
        assert offsets(bob) == [0, 1]

        await bob.stop()
        await world.produce(partitions=1)
        await trio.sleep(10)
        assert offsets(ann) == [0, 2]
        assert [partition for _, lost in changes for partition in lost] == [("t", 0)]


async def test_a_paused_consumer_drops_what_it_has_read():
    async def handle(_record):
        await trio.sleep(0.1)

    async with simulated() as world:
        await world.create(partitions=1, records=20)
        ann = world.member("ann", "t", handle)
        await trio.sleep(0.25)
        ann.pause(20)
        before = offsets(ann)
        bob = world.member("bob")
        await trio.sleep(25)
        assert offsets(bob) == list(range(20))
        assert offsets(ann) == before


async def test_a_former_owners_transaction_is_rejected_and_the_consumer_rejoins():
    async with simulated() as world:
        await world.create(partitions=1, records=1)
        await world.create("out", 1)

        def copy_with(process, delays):
            async def copy(record):
                await trio.sleep(delays.pop() if delays else 0)
                async with process.client.transaction() as changes:
                    changes.send("out", f"{process.name} {record.offset}")
                    changes.commit("g", record)

            return process.consume("t", copy, handler_timeout=2)

        ann = copy_with(world.process("ann"), [5])
        await trio.sleep(1)
        bob = copy_with(world.process("bob"), [])
        await trio.sleep(6)
        await bob.stop()
        await world.produce(partitions=1)
        await trio.sleep(2)
        assert [each["value"] for each in (await world.leader.get("/broker/topics/out/records"))["messages"]] == [
            "bob 0",
            "ann 1",
        ]
        assert not ann.has_ended


async def test_a_handler_that_retries_after_a_conflict_does_not_retry_after_the_loss_of_its_partition():
    conflicts = []
    delays = [5]

    async def count(record):
        await trio.sleep(delays.pop() if delays else 0)
        while len(conflicts) < 3:
            try:
                async with ann.client.transaction() as changes:
                    changes.commit("g", record)
                return
            except Conflict as error:
                conflicts.append(error)

    async with simulated() as world:
        await world.create(partitions=1, records=1)
        ann = world.process("ann")
        ann.consume("t", count, handler_timeout=2)
        await trio.sleep(10)
        assert (delays, conflicts, ann.has_ended) == ([], [], False)


async def test_a_transaction_commits_a_batch_in_each_of_its_partitions():
    async def commit_and_hang(records):
        async with ann.client.transaction() as changes:
            changes.commit("g", *reversed(records))
            with pytest.raises(ValueError, match="one partition"):
                changes.commit("g", *records, expected_offset=-1)
        await trio.sleep_forever()  # so that the consumer commits nothing itself

    async with simulated() as world:
        await world.create(partitions=2, records=3)
        ann = world.process("ann")
        ann.consume("t", commit_and_hang, method="consume_batches", size=6)
        await trio.sleep(3)
        assert sorted((await world.committed()).values()) == [3, 3]


async def test_a_handlers_exception_commits_and_releases_the_partitions(caplog):
    async def handle(record):
        if record.offset == 1:
            raise EOFError

    async with simulated() as world:
        await world.create(partitions=1, records=3)
        ann = world.member("ann", "t", handle)
        await ann.ended()
        assert isinstance(ann.error, EOFError)
        assert "offset 1 of partition 0 of topic t" in caplog.text
        bob = world.member("bob")
        await trio.sleep(1)
        assert offsets(bob) == [1, 2]


async def test_a_seek_replays_its_topic_only_and_deleting_the_group_replays_all():
    async with simulated() as world:
        await world.create("t", 1, records=2)
        await world.create("u", 1, records=2)
        ann = world.member("ann", "t,u", commit_interval=NEVER_S)
        await trio.sleep(1)
        await world.leader.post("/broker/groups/g/reset", {"topic": "t", "to": "tail:1"})
        await trio.sleep(3)
        assert (offsets(ann), offsets(ann, topic="u")) == ([0, 1, 1], [0, 1])

        await world.leader.call("DELETE", "/broker/groups/g?force=1", ok=200)
        await trio.sleep(3)
        assert (offsets(ann), offsets(ann, topic="u")) == ([0, 1, 1, 0, 1], [0, 1, 0, 1])


async def test_later_topics_and_partitions_are_read_from_their_start_with_latest():
    async with simulated() as world:
        ann = world.member("ann", "t*", default_from="latest")
        await trio.sleep(1)
        await world.create(partitions=1, records=1)
        await trio.sleep(2)
        await world.leader.call("PUT", "/broker/topics/t", {"partitions": 2}, ok=200)
        await world.produce()
        await trio.sleep(2)
        assert sorted(ann.handled) == [("t", 0, 0), ("t", 0, 1), ("t", 1, 0)]


async def test_latest_counts_from_the_join_even_if_the_consumer_must_wait():
    async with simulated(nodes=3) as world:
        await world.create(partitions=1, records=1)
        await hand_over(world.cluster)
        ann = world.member("ann", default_from="latest")
        await trio.sleep(2)
        await world.produce(partitions=1)
        await trio.sleep(11)
        assert offsets(ann) == [1]


async def test_a_stop_just_after_an_election_still_commits():
    async with simulated(nodes=3) as world:
        await world.create(partitions=1, records=2)
        ann = world.member("ann", commit_interval=NEVER_S)
        await trio.sleep(1)
        ann.pause(NEVER_S)
        await hand_over(world.cluster)
        ann.backend.consumer._membership.due_at = trio.current_time() + 5
        ann.resume()
        await ann.stop()
        assert await world.committed() == {0: 2}


async def test_it_waits_for_a_consumer_that_does_not_share_and_says_why(caplog):
    async with simulated() as world:
        await world.create(partitions=1, records=1)
        old = world.process("old").consume(share=False, commit_interval=NEVER_S)
        await trio.sleep(1)
        ann = world.member("ann")
        await trio.sleep(40)
        assert "old-0 reads topic t as group g without sharing" in caplog.text
        await old.stop()
        await world.produce(partitions=1)
        await trio.sleep(1.5)
        assert (offsets(old), offsets(ann)) == ([0], [1])


async def test_the_idle_timeout_does_not_run_while_a_killed_owner_has_the_partition():
    async with simulated() as world:
        await world.create(partitions=1)
        ann = world.member("ann")
        await trio.sleep(1)
        ann.kill()
        await world.produce(partitions=1)
        bob = world.member("bob", idle_timeout=1)
        await bob.ended()
        assert (offsets(bob), bob.error) == ([0], None)


@pytest.mark.parametrize("idle_timeout", [None, 100])
async def test_an_outage_raises_only_with_an_idle_timeout(idle_timeout):
    async with simulated() as world:
        await world.create()
        ann = world.member("ann", idle_timeout=idle_timeout)
        await trio.sleep(1)
        ann.link.loses_requests_until = trio.current_time() + 50
        await trio.sleep(60)
        assert isinstance(ann.error, Unavailable) if idle_timeout else ann.partitions == BOTH


@pytest.mark.parametrize(("status", "code"), [(400, "invalid_request"), (409, "offset_out_of_range")])
async def test_it_continues_from_the_groups_offsets_if_a_restore_invalidates_its_cursor(status, code):
    errors = [answer(status, {"error": code})]
    async with simulated() as world:
        await world.create(partitions=1, records=1)
        ann = world.member("ann")
        ann.link.intercept = lambda exchange: errors.pop() if errors and "last-event-id" in exchange.headers else None
        await trio.sleep(1)
        await world.produce(partitions=1)
        await trio.sleep(1)
        assert (errors, offsets(ann)) == ([], [0, 1])


async def test_a_batch_is_committed_only_after_its_handler_and_a_partial_one_moves_with_its_partition():
    sizes = []

    async def load(records):
        sizes.append(len(records))
        await trio.sleep(3)

    async with simulated() as world:
        await world.create(partitions=1, records=5)
        ann = world.member("ann", "t", load, method="consume_batches", size=3, max_wait=60)
        await trio.sleep(2.5)
        assert await world.committed() == {}
        await trio.sleep(3)
        await ann.stop()
        assert await world.committed() == {0: 3}

        world.member("bob", "t", load, method="consume_batches", size=3, max_wait=2)
        await trio.sleep(1.5)
        assert sizes == [3]
        await trio.sleep(1)
        assert sizes == [3, 2]
