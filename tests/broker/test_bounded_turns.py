"""Loops over stored state skip what they need not visit, or let other tasks run. Work is counted in calls."""

from collections import Counter

import pytest
import trio

from ayder.broker.cleaning import retention
from ayder.broker.groups import idle_groups
from ayder.broker.queues.dispatch_state import shared_partition
from ayder.broker.queues.dispatch_state.fairness import Kind
from ayder.broker.queues.restrictions.throttle import Throttle
from ayder.broker.queues.statistics import visibility
from ayder.broker.rocket import topics as rocket_topics
from ayder.broker.rocket.partitions import RocketPartition, RocketTopic
from ayder.broker.state import groups
from ayder.broker.state.in_flight import ROW_GROUP_RECORDS, InFlightRecords
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import TopicCatalogue
from ayder.model.commands import QueueLimits, QueueSettings
from ayder.streams.continuous.erasing.routes import Routes
from tests.http.handlers.queues.queue_requests import QUEUE, create, finish_all, send
from tests.support.in_process import running
from tests.support.waiting import until


class Turns(trio.abc.Instrument):
    number = 0

    def before_task_step(self, task):
        self.number += 1


@pytest.fixture
def calls_of(monkeypatch):
    """Return a function that starts to count the calls of an attribute, by turn of the event loop."""

    def count(owner, name):
        function, calls, turns = getattr(owner, name), Counter(), Turns()
        trio.lowlevel.add_instrument(turns)
        monkeypatch.setattr(owner, name, lambda *arguments: calls.update([turns.number]) or function(*arguments))
        return calls

    return count


def delayed_partition(count):
    """Return a partition whose record at offset N is due at 1,000 + N."""
    view = shared_partition.SharedPartition(InFlightRecords(0), 0, lambda _: None)
    for offset in range(count):
        view.records.add(1, 1000 + offset, 0, None)
    return view


async def test_outdated_heap_entries_are_discarded_a_few_at_a_time(calls_of):
    limit = shared_partition._MAX_DISCARDED
    view, pops = delayed_partition(4 * limit), calls_of(shared_partition, "heappop")
    view.records.trim(2 * limit)
    assert (view.due_ms(), pops.total()) == (1000 + limit, limit)
    assert view.due_ms() == view.due_ms() == 1000 + 2 * limit


async def test_a_heap_that_is_mostly_outdated_is_rebuilt(calls_of):
    waiting, polled, pops = delayed_partition(2000), delayed_partition(2000), calls_of(shared_partition, "heappop")
    for view in (waiting, polled):
        view.records.trim(1999)
    assert waiting.due_ms() == 2999
    assert polled.available_range(2999, 10, Kind.NEW) == (1999, 1)
    assert pops.total() == 1


async def test_a_search_for_leases_skips_the_delayed_records():
    records = InFlightRecords(0)
    for lease in (0, 0, 1):
        records.add(ROW_GROUP_RECORDS, 1000, lease, None)
    records.row_groups[0].until = None  # so that visiting these records fails
    queue = Queue(1, 1, "g", QueueSettings(), in_flight={0: records}, limits=QueueLimits(concurrency=1))
    assert [records.busy(999), records.busy(1000)] == [True, False]
    assert [Throttle(queue).allowance(1, now_ms, 0) for now_ms in (999, 1000)] == [0, 1]
    records.lease_again(ROW_GROUP_RECORDS, 1, 1000, 2000, 2)
    assert records.busy(1000)


async def test_cancelled_jobs_are_counted_in_slices(calls_of, monkeypatch):
    monkeypatch.setattr("ayder.broker.time_slices.SLICE_S", 0)
    async with running() as client:
        await create(client)
        await send(client, *[{"value": "x", "headers": {"ayder-deliver-after-ms": "3600000"}}] * 5)
        await client.post(f"{QUEUE}/cancel", {"jobs": [{"partition": 0, "offset": offset} for offset in (1, 2, 3)]})
        calls, queues = calls_of(visibility._HiddenUnread, "_is_delayed"), client.node.queues
        assert (await queues.visibility.count(queues.find(client.node.broker.topic("t"), "g"))).delayed == 2
        assert list(calls.values()) == [1, 1, 1]


async def test_the_newest_dead_jobs_are_found_in_slices(calls_of, monkeypatch):
    monkeypatch.setattr("ayder.broker.time_slices.SLICE_S", 0)
    monkeypatch.setattr("ayder.broker.queues.dead_lettering.dead_letter_index._STEP", 1)
    async with running() as client:
        await create(client)
        await client.produce("t", *[b"x"] * 6)
        await finish_all(client, "dead-letter", limit=10)
        await client.post(f"{QUEUE}/discard", {"jobs": [{"partition": 0, "offset": offset} for offset in range(1, 6)]})
        calls = calls_of(InFlightRecords, "unfinished_among")
        page = await client.get(f"{QUEUE}/jobs?state=dead&newest_first=1")
        assert [job["offset"] for job in page["jobs"]] == [0]
        assert max(calls.values()) == 1


async def test_idle_groups_are_found_in_slices(calls_of, monkeypatch):
    monkeypatch.setattr(idle_groups, "_MAX_GROUPS_PER_ROUND", 2)
    async with running(topics__group_idle_ms=600_000) as client:
        await client.produce("t", b"x")
        await client.post("/broker/commit", [{"topic": "t", "group": name, "partition": 0, "offset": 0} for name in "abcde"])
        calls = calls_of(idle_groups.IdleGroups, "_is_idle")
        await client.node.idle_groups.sweep()
        assert list(calls.values()) == [2, 2, 1]


async def test_retention_policies_are_listed_in_slices_and_again_after_a_change_meanwhile(calls_of, monkeypatch):
    monkeypatch.setattr(retention, "_CHECKS_PER_YIELD", 2)
    async with running(topics__retention_check_ms=86_400_000) as client:
        for name in "abcde":
            await client.post("/broker/topics", {"name": name, "partitions": 1, "retention": {"ttl_ms": 10**9}})
        state, calls = client.node.broker.state, calls_of(retention, "merge_retention")

        async def change_policy():
            state.policy_version += 1

        async with trio.open_nursery() as nursery:
            nursery.start_soon(change_policy)
            await client.node.cleaner.retention.enforce()
        await client.node.cleaner.retention.enforce()
        assert list(calls.values()) == [2, 2, 1] * 2


async def add_rocket_topics(client, names):
    for name in names:
        await client.post("/broker/topics", {"name": name, "partitions": 1, "storage": "rocket"})
        epoch = (await client.post(f"/broker/topics/{name}/produce", b"x"))["epoch"]
        await client.post("/broker/commit", {"topic": name, "group": "g", "partition": 0, "offset": 0, "epoch": epoch})


async def test_a_new_topic_does_not_visit_the_partitions_of_other_rocket_topics(calls_of):
    async with running() as client:
        calls = calls_of(RocketTopic, "set_retention")
        await add_rocket_topics(client, "abcde")
        assert calls.total() == 5
        for ttl_ms, scope in enumerate([{"topic": "*"}, {"topic": "a"}, *[{"topic": "a", "partition": 0}] * 2], 10**6):
            await client.post("/broker/retention", {**scope, "ttl_ms": ttl_ms})
            assert client.node.rocket.partition(client.node.broker.topic("a"), 0).records.ttl_ms == ttl_ms


async def test_the_end_of_a_term_does_not_search_the_offsets_for_each_rocket_topic(calls_of):
    async with running() as client:
        await add_rocket_topics(client, "abcde")
        calls = calls_of(groups, "topic_of")
        client.node.rocket._term -= 1
        assert not client.node.rocket.committed().committed
        assert not calls


async def test_rocket_topics_are_swept_in_slices(calls_of, monkeypatch):
    monkeypatch.setattr(rocket_topics, "_TOPICS_PER_YIELD", 2)
    async with running(topics__retention_check_ms=10) as client:
        await add_rocket_topics(client, "abcde")
        calls = calls_of(RocketPartition, "expire")
        await until(lambda: calls.total() >= 5)
        assert sorted(list(calls.values())[:3]) == [1, 2, 2]


async def test_many_dead_letter_topics_cause_no_search_for_each(calls_of):
    async with running() as client:
        await client.produce("t", b"x")
        for name in "abcde":
            await client.call("PUT", f"/broker/queue/t/{name}", {"dead_letter": name}, ok=200)
        index = client.node.queues.dead_letters
        prunings, searches = calls_of(index, "forget"), calls_of(TopicCatalogue, "ids_named")
        await client.get("/broker/queues")
        indexed = len(index._partitions)
        await client.call("DELETE", "/broker/topics/a", ok=200)
        await until(prunings.total)
        await client.get("/broker/queues")
        assert (prunings.total(), len(index._partitions)) == (1, indexed * 4 // 5)
        assert len(Routes(client.node.broker.state).downstream([client.node.broker.topic("t").topic_id])) == 6
        assert not searches
