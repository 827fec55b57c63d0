"""Groups that read more topics than a complete cursor can list. The limits are lowered here, so that a few topics pass them."""

from dataclasses import dataclass, field
from itertools import accumulate
from random import Random

import pytest
import trio

from ayder.broker.local_state import backlogs, wakeups
from ayder.broker.sharing.unshared import RUNNING_MS
from ayder.http import topic_sets
from ayder.http.handlers.consume import set_reader
from ayder.http.parsing import set_cursors
from tests.http.handlers.consume.filtered_streams import count_calls
from tests.http.handlers.consume.members import SLOW_TIMERS, Member
from tests.support.in_process import running
from tests.support.soak import in_soak
from tests.support.three_nodes import hand_over, three_nodes

READ = "/broker/records?topics=o.*&group=g"
MAX_TOPICS = 6
MAX_PARTITIONS = 14


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    monkeypatch.setattr(topic_sets, "MAX_SET_TOPICS", 2)
    monkeypatch.setattr(topic_sets, "MAX_GROUP_TOPICS", MAX_TOPICS)
    monkeypatch.setattr(topic_sets, "MAX_GROUP_PARTITIONS", MAX_PARTITIONS)
    monkeypatch.setattr(set_cursors, "MAX_RELATIVE_PARTITIONS", 3)
    monkeypatch.setattr(set_cursors, "_CACHED_PARTITIONS", 0)
    monkeypatch.setattr(backlogs, "_REMEMBERED_WRITES", 3)
    monkeypatch.setattr(wakeups, "_MAX_INDEXED_UIDS", 2)


async def create(client, numbers, *values):
    for number in numbers:
        await client.post("/broker/topics", {"name": f"o.{number}", "partitions": 1})
        if values:
            await client.produce(f"o.{number}", *values)


async def commit(client, page, ok=200, **fields):
    return await client.post("/broker/commit", {"group": "g", "cursor": page["next_cursor"], **fields}, ok=ok)


def topics_of(page):
    return sorted(message["topic"] for message in page["messages"])


# -- a model --
@dataclass(eq=False)
class Partition:
    end: int = 0
    log_start: int = 0
    committed: int = 0
    position: int = 0


@dataclass
class History:
    """One consumer of a group, which knows only offsets. It restarts after a reset, as the manual requires."""

    client: object
    random: Random
    topics: dict[str, list[Partition]] = field(default_factory=dict)
    cursor: str = ""
    in_cursor: list[Partition] = field(default_factory=list)
    seen: set[str] = field(default_factory=set)

    async def run(self, count, wanted):
        """Take ``count`` steps, and up to ten times as many until everything in ``wanted`` has been seen."""
        await self.create("o.kept")
        await self.produce("o.kept")
        await self.client.post("/broker/groups/g/reset", {"topic": "o.kept", "to": "earliest"})
        weights = {
            self.create: 2, self.delete: 1.2, self.produce: 10, self.grow: 0.5, self.trim: 1, self.rewind: 0.7, self.read: 8,
            self.commit: 2, self.restart: 0.5,
        }  # fmt: skip
        for taken in range(10 * count):
            if taken >= count and self.seen >= wanted:
                return
            (step,) = self.random.choices(list(weights), list(weights.values()))
            name = f"o.{self.random.randrange(9)}"
            if step in (self.read, self.commit, self.restart):
                await step()
            elif (name in self.topics) != (step == self.create):
                await step(name)

    async def create(self, name):
        self.topics[name] = [Partition() for _ in range(self.random.randint(1, 3))]
        await self.client.post("/broker/topics", {"name": name, "partitions": len(self.topics[name])})

    async def delete(self, name):
        await self.client.call("DELETE", f"/broker/topics/{name}", ok=200)
        del self.topics[name]

    async def produce(self, name):
        number = self.random.randrange(len(self.topics[name]))
        count = self.random.choice([1, 4])
        await self.client.produce(name, *[b"x"] * count, partition=number)
        self.topics[name][number].end += count

    async def grow(self, name):
        self.topics[name].append(Partition())
        await self.client.call("PUT", f"/broker/topics/{name}", {"partitions": len(self.topics[name])}, ok=200)

    async def trim(self, name):
        first = self.topics[name][0]
        first.log_start = self.random.randint(first.log_start, first.end)
        await self.client.post("/broker/delete-before", {"topic": name, "partition": 0, "before_offset": first.log_start})

    async def rewind(self, name):
        await self.client.post("/broker/groups/g/reset", {"topic": name, "to": "earliest"})
        for partition in self.topics[name]:
            partition.committed = partition.log_start
        await self.restart()

    async def restart(self):
        self.cursor = ""
        for partitions in self.topics.values():
            for partition in partitions:
                partition.position = partition.committed

    async def commit(self):
        if self.cursor:
            await commit(self.client, {"next_cursor": self.cursor})
            for partition in self.in_cursor:
                partition.committed = partition.position

    def readable(self):
        totals = accumulate(map(len, self.topics.values()))
        return [name for name, total in zip(self.topics, totals, strict=True) if total <= MAX_PARTITIONS][:MAX_TOPICS]

    async def read(self):
        limit = self.random.choice([1, 3, 1000])
        page = await self.client.get(f"{READ}&limit={limit}" + (f"&cursor={self.cursor}" if self.cursor else ""))
        readable = self.readable()
        assert ("waiting" in page) == (len(readable) < len(self.topics))
        for name in self.topics.keys() - readable:
            for partition in self.topics[name]:
                partition.position = partition.committed
        self.in_cursor = [partition for name in readable for partition in self.topics[name]]

        gaps = {name: self.topics[name][0] for name in readable if self.topics[name][0].position < self.topics[name][0].log_start}
        assert {gap["topic"]: gap["from"] for gap in page.get("skipped", ())} == {name: gaps[name].position for name in gaps}
        for partition in gaps.values():
            partition.position = partition.log_start

        available = sum(partition.end - partition.position for partition in self.in_cursor)
        assert (page["count"], page["truncated"]) == (min(limit, available), available > limit)
        for message in page["messages"]:
            assert message["topic"] in readable
            partition = self.topics[message["topic"]][message["partition"]]
            assert message["offset"] == partition.position
            partition.position += 1
        self.cursor = page["next_cursor"]
        self.seen |= {f"version {set_cursors.bytes_of(self.cursor.encode())[0]}", *page.keys() & {"waiting", "skipped"}}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3, *[in_soak(seed) for seed in range(4, 40)]])
async def test_a_consumer_gets_what_the_model_says(seed):
    wanted = {"version 2", "version 3", "version 4", "skipped"}
    async with running() as client:
        history = History(client, Random(seed))
        await history.read()
        await history.restart()
        await history.run(600, wanted)
    assert history.seen >= wanted


# -- cost --
async def test_a_page_looks_only_at_the_topics_with_uncommitted_records(monkeypatch):
    async with running() as client:
        await create(client, range(6), b"x")
        ann = Member(client, "ann", "o.*")
        await ann.settle()
        await commit(client, await ann.read())
        cursor = (await ann.read())["next_cursor"]

        await client.produce("o.4", b"y")
        calls = count_calls(monkeypatch, set_reader, "committed_offsets")
        assert topics_of(await ann.read(f"&cursor={cursor}")) == ["o.4"]
        assert {topic.name for _, topic, *_ in calls} == {"o.4"}


# -- waiting --
@pytest.mark.parametrize("is_member", [True, False])
async def test_a_long_poll_is_woken_by_a_record_and_by_a_deletion(autojump_clock, is_member):
    async with running() as client:
        await create(client, range(4))
        ann = Member(client, "ann", "o.*")
        await ann.settle()
        target = f"{READ}&assignment={ann.held['assignment']}" if is_member else READ
        page = await client.get(target)

        async def later(change, *arguments):
            await trio.sleep(1)
            await change(*arguments)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(later, client.produce, "o.3", b"x")
            page = await client.get(f"{target}&wait_ms=60000&cursor={page['next_cursor']}")
            assert topics_of(page) == ["o.3"]
            nursery.start_soon(later, client.call, "DELETE", "/broker/topics/o.1")
            started = trio.current_time()
            page = await client.get(f"{target}&wait_ms=60000&cursor={page['next_cursor']}")
        assert page["deleted"] == [{"topic": "o.1"}]
        assert trio.current_time() - started < 30
        assert "deleted" not in await client.get(f"{target}&cursor={page['next_cursor']}")


# -- starts --
@pytest.mark.parametrize("old_values", [(), (b"old",)])
async def test_latest_applies_only_once(old_values):
    async with running() as client:
        await create(client, range(5), *old_values)
        await commit(client, await client.get(f"{READ}&default_from=latest"))
        await client.produce("o.2", b"new")
        assert topics_of(await client.get(f"{READ}&default_from=latest")) == ["o.2"]


async def test_a_new_group_is_not_told_of_records_that_were_deleted_before_it_existed():
    async with running() as client:
        await create(client, range(3), b"x")
        await client.post("/broker/delete-before", {"topic": "o.1", "partition": 0, "before_offset": 1})
        page = await client.get(READ)
        assert (topics_of(page), page.get("skipped")) == (["o.0", "o.2"], None)


async def test_reads_without_a_cursor_take_turns_among_the_topics():
    async with running() as client:
        await create(client, range(3), b"x", b"y")
        served = []
        for _ in range(3):
            page = await client.get(f"{READ}&limit=1")
            await commit(client, page)
            served += topics_of(page)
        assert served == ["o.0", "o.1", "o.2"]


async def test_what_needs_a_complete_position_is_refused():
    async with running() as client:
        await create(client, range(3), b"x")
        for target in ("/broker/records?topics=o.*", f"{READ}&from=earliest"):
            assert "read as a group" in (await client.get(target, ok=400))["message"]
        page = await client.get(READ)
        assert (await commit(client, page, ok=400, reset=True))["parameter"] == "reset"
        assert (await commit(client, page, ok=400, group="other"))["parameter"] == "cursor"


@pytest.mark.slow
async def test_a_new_leader_refuses_a_reference_and_accepts_a_relative_cursor():
    async with three_nodes(**SLOW_TIMERS) as cluster:
        await create(cluster.leader, range(5), b"x")
        relative = await cluster.leader.get(f"{READ}&limit=2")
        reference = await cluster.leader.get(READ)
        follower = await cluster.followers[0].call("GET", f"{READ}&cursor={reference['next_cursor']}")
        assert follower.json().get("error") != "offset_out_of_range"

        leader = await hand_over(cluster)
        assert (await commit(leader, reference, ok=409))["error"] == "offset_out_of_range"
        await leader.get(f"{READ}&cursor={reference['next_cursor']}", ok=409)
        assert topics_of(await leader.get(f"{READ}&cursor={relative['next_cursor']}")) == ["o.2", "o.3", "o.4"]


# -- beyond the limits --
async def test_the_newest_topics_wait_and_the_node_says_so(autojump_clock, monkeypatch):
    async def problems():
        groups = (await client.get("/broker/groups?problems=1"))["groups"]
        warnings = (await client.call("GET", "/ready")).json()["warnings"]
        return [problem["kind"] for group in groups for problem in group["problems"]], sum("not read" in w for w in warnings)

    monkeypatch.setattr("ayder.runtime.clocks.boot_clock_ns", lambda: int(trio.current_time() * 1e9))
    async with running() as client:
        await create(client, range(MAX_TOPICS + 2), b"x")
        ann = Member(client, "ann", "o.*")
        assert list(await ann.settle()) == [f"o.{number}" for number in range(MAX_TOPICS)]
        assert ann.last["waiting"]["reason"] == "limit"
        assert "o.6 and any newer ones" in ann.last["waiting"]["message"]
        await commit(client, await ann.read())
        assert await problems() == (["too_many_topics"], 1)

        for name in ("o.0", "o.1"):
            await client.call("DELETE", f"/broker/topics/{name}", ok=200)
        await ann.settle()
        assert "waiting" not in ann.last
        assert topics_of(await ann.read()) == ["o.6", "o.7"]
        await trio.sleep(RUNNING_MS / 1000)
        assert await problems() == ([], 0)
