"""Reads of several topics, and their commits, equal a model that was written from the manual.

The model knows nothing of ids or cursors. A topic is an object, so a recreated one is another topic, and a consumer's
position is a dict from those objects to next offsets.
"""

import json
import os
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from random import Random
from urllib.parse import urlencode

import pytest
import trio

from tests.support.in_process import scoped_tokens
from tests.support.in_process_cluster import Cluster, peer_ports
from tests.support.soak import in_soak

NAMES = ("orders.made", "orders.paid", "orders.eu.paid", "ordersXmade", "payments", "payments.eu")
PATTERNS = ("orders.*", "orders.*,payments", "*.paid,orders.*", "*", "orders.paid,payments", "o*.*.*")
SCOPES = {"dev": ("*",), "narrow": ("*.paid", "payments")}
KEYS = ("ann", "bob")
SOAK_SEED = 1000 * int(os.environ.get("TEST_SEED", "1"))


@dataclass(eq=False)
class Topic:
    name: str
    keys: list[list[str | None]]
    """The key of each record, by partition and offset. An erased record has ``None``."""
    log_starts: list[int]
    serial: int
    commits: dict[str, dict[int, int]] = field(default_factory=dict)
    """By group, the next offset in the partitions where it has one. A group that is listed has committed."""

    def value(self, partition, offset):
        return "" if self.keys[partition][offset] is None else f"{self.serial}/{partition}/{offset}"


@dataclass
class Consumer:
    token: str
    patterns: str
    group: str
    default_from: str
    key: str
    cursor: str = ""
    position: dict[Topic, dict[int, int]] | None = None

    def reads(self, name):
        is_wanted = any(fnmatchcase(name, pattern) for pattern in self.patterns.split(","))
        return is_wanted and any(fnmatchcase(name, scope) for scope in SCOPES[self.token])


class History:
    def __init__(self, cluster, random):
        self.cluster = cluster
        self.random = random
        self.topics = {}
        self.created = 0
        self.consumers = [self.new_consumer() for _ in range(4)]
        self.seen = set()
        """The kinds of event that the consumers have met."""

    def new_consumer(self):
        choose = self.random.choice
        return Consumer(
            choose(list(SCOPES)), choose(PATTERNS), choose("gh"), choose(["earliest", "latest"]), choose(["", "", "", "ann"])
        )

    async def run(self, count):
        weights = {
            self.create: 3, self.delete: 1, self.produce: 8, self.grow: 0.5, self.trim: 1, self.erase: 0.2, self.read: 10,
            self.commit: 3, self.restart_consumer: 2, self.replace_consumer: 0.5, self.delete_group: 0.5, self.restart_node: 0.2,
            self.rewind: 1,
        }  # fmt: skip
        for step in self.random.choices(list(weights), list(weights.values()), k=count):
            topic = self.topics.get(self.random.choice(NAMES))
            consumer = self.random.choice(self.consumers)
            if step in (self.read, self.commit, self.restart_consumer, self.replace_consumer, self.delete_group):
                await step(consumer)
            elif step in (self.create, self.restart_node):
                await step()
            elif topic is not None:
                await step(topic)

    # -- what happens to the topics --
    async def create(self):
        name = self.random.choice(NAMES)
        if name not in self.topics:
            count = self.random.randint(1, 3)
            await self.cluster.leader.post("/broker/topics", {"name": name, "partitions": count})
            self.created += 1
            self.topics[name] = Topic(name, [[] for _ in range(count)], [0] * count, self.created)

    async def delete(self, topic):
        await self.cluster.leader.call("DELETE", f"/broker/topics/{topic.name}", ok=200)
        del self.topics[topic.name]

    async def produce(self, topic):
        lines = []
        for _ in range(self.random.choice([1, 2, 7])):
            partition = self.random.randrange(len(topic.keys))
            keys = topic.keys[partition]
            keys.append(self.random.choice(KEYS))
            lines.append(json.dumps({"partition": partition, "key": keys[-1], "value": topic.value(partition, len(keys) - 1)}))
        await self.cluster.leader.post(f"/broker/topics/{topic.name}/produce-ndjson?format=records", "\n".join(lines).encode())

    async def grow(self, topic):
        topic.keys.append([])
        topic.log_starts.append(0)
        await self.cluster.leader.call("PUT", f"/broker/topics/{topic.name}", {"partitions": len(topic.keys)}, ok=200)

    async def trim(self, topic):
        topic.log_starts[0] = self.random.randint(topic.log_starts[0], len(topic.keys[0]))
        body = {"topic": topic.name, "partition": 0, "before_offset": topic.log_starts[0]}
        await self.cluster.leader.post("/broker/delete-before", body)

    async def erase(self, topic):
        await self.cluster.leader.post("/broker/erase", {"keys": ["ann"], "topics": [topic.name]})
        topic.keys = [[None if key == "ann" else key for key in keys] for keys in topic.keys]

    async def rewind(self, topic):
        for _ in range(self.random.randint(1, 2)):
            await self.cluster.leader.post("/broker/groups/g/reset", {"topic": topic.name, "to": "earliest"})
        topic.commits["g"] = dict(enumerate(topic.log_starts))

    async def restart_node(self):
        await self.cluster.stop_all()
        await self.cluster.start_all()

    # -- what the consumers do --
    async def restart_consumer(self, consumer):
        consumer.cursor = ""
        consumer.position = None

    async def replace_consumer(self, consumer):
        self.consumers[self.consumers.index(consumer)] = self.new_consumer()

    async def delete_group(self, consumer):
        await self.cluster.leader.call("DELETE", f"/broker/groups/{consumer.group}?force=1")
        for topic in self.topics.values():
            topic.commits.pop(consumer.group, None)

    async def commit(self, consumer):
        if consumer.position is None:
            return
        await self.cluster.leader.holding(consumer.token).post(
            "/broker/commit", {"group": consumer.group, "cursor": consumer.cursor}
        )
        for topic, offsets in consumer.position.items():
            committed = topic.commits.setdefault(consumer.group, {})
            for partition, offset in offsets.items():
                if offset > committed.get(partition, 0):
                    committed[partition] = offset

    def start_of(self, consumer, topics):
        """Return the offset at which the consumer's next read begins in each partition."""
        is_first_read = consumer.position is None
        has_commit = any(consumer.group in topic.commits for topic in topics)
        start = {}
        for topic in topics:
            committed = topic.commits.get(consumer.group, {})
            if is_first_read and not has_commit and consumer.default_from == "latest":
                start[topic] = {partition: len(keys) for partition, keys in enumerate(topic.keys)}
            elif is_first_read and not has_commit:
                start[topic] = dict(enumerate(topic.log_starts))
            elif is_first_read:
                start[topic] = dict.fromkeys(range(len(topic.keys)), 0) | committed
            else:
                start[topic] = dict.fromkeys(range(len(topic.keys)), 0) | consumer.position.get(topic, committed)
        return start

    async def read(self, consumer):
        # A filtered page that fills up ends anywhere between two matches, which the model could not know.
        limit = 1000 if consumer.key else self.random.choice([1, 3, 1000])
        query = {"topics": consumer.patterns, "group": consumer.group, "default_from": consumer.default_from, "limit": limit}
        query |= {name: value for name, value in {"cursor": consumer.cursor, "key": consumer.key}.items() if value}
        page = await self.cluster.leader.holding(consumer.token).get(f"/broker/records?{urlencode(query)}")

        topics = [topic for topic in self.topics.values() if consumer.reads(topic.name)]
        deleted = [{"topic": topic.name} for topic in consumer.position or () if topic not in topics]
        assert page.get("deleted", []) == deleted

        position = self.start_of(consumer, topics)
        gaps = []
        available = 0
        for topic, offsets in position.items():
            for partition, log_start in enumerate(topic.log_starts):
                if offsets[partition] < log_start:
                    gaps.append(
                        {"topic": topic.name, "partition": partition, "from": offsets[partition], "log_start_offset": log_start}
                    )
                    offsets[partition] = log_start
                available += self.check_partition(consumer, page, topic, partition, offsets)
        assert sorted(page.get("skipped", []), key=lambda gap: gap["topic"]) == sorted(gaps, key=lambda gap: gap["topic"])
        assert {message["topic"] for message in page["messages"]} <= {topic.name for topic in topics}
        assert page["count"] == len(page["messages"]) == min(limit, available)
        assert page["truncated"] == (available > limit)

        consumer.cursor = page["next_cursor"]
        consumer.position = position
        self.seen |= {name for name in ("messages", "deleted", "skipped", "truncated") if page.get(name)}

    def check_partition(self, consumer, page, topic, partition, offsets):
        """Check that the page continues the partition, advance ``offsets``, and return how many records were available."""
        keys = topic.keys[partition]
        unread = [offset for offset in range(offsets[partition], len(keys)) if not consumer.key or keys[offset] == consumer.key]
        received = [
            (message["offset"], message["value"])
            for message in page["messages"]
            if (message["topic"], message["partition"]) == (topic.name, partition)
        ]
        assert received == [(offset, topic.value(partition, offset)) for offset in unread[: len(received)]]
        offsets[partition] = len(keys) if consumer.key else offsets[partition] + len(received)
        return len(unread)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, *[in_soak(SOAK_SEED + number) for number in range(40)]])
async def test_consumers_get_what_the_model_says(seed, tmp_path):
    tokens = scoped_tokens(narrow=",".join(f"consume:{pattern}" for pattern in SCOPES["narrow"]))
    settings = {"storage.tail_cache_bytes": 0} if seed % 2 else {}
    async with trio.open_nursery() as nursery:
        cluster = Cluster(tmp_path, peer_ports(["n1"]), nursery=nursery, toml=tokens, settings=settings)
        await cluster.start_all()
        history = History(cluster, Random(seed))
        await history.run(500)
        await cluster.stop_all()
    assert {"messages", "deleted"} <= history.seen
