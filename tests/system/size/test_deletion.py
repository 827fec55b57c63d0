"""A deletion frees its memory on the leader, on a former leader and on a follower, without a garbage collection.

The size test measures how many bytes a deletion frees on one node. This test uses a few items in many ways, and looks for any
object that they leave behind.
"""

import gc
import json
from collections import Counter

import pytest
import trio

from ayder.http.webhooks.secret_files import read_hooks
from tests.http.webhooks.hooks import SECRET, inline, receiving, secret_file
from tests.schemas import orders
from tests.support.in_process import config_of
from tests.support.three_nodes import hand_over, three_nodes
from tests.support.waiting import until
from tests.system.size.api import Api
from tests.system.size.kinds import START_MS, DistinctValues, JoinRecords, QueryGroups, TableRows
from tests.system.size.meter import without_garbage_collection

pytestmark = pytest.mark.slow

ORDERS = ("none", "key", "partition")
SALE = json.dumps({"user": "ann", "amount": 1, "at": START_MS})
PACKAGES = ("broker.queues", "broker.rocket", "broker.state", "http.webhooks", "streams.aggregation", "streams.continuous")
"""The packages whose objects belong to a topic, group, queue, query or webhook."""
EXPECTED = {
    "Committed": "the result of the latest commit",
    "Hooks": "the current settings, which are empty",
    "ReceiveOptions": "a cache of parsed requests",
    "Source": "a cache of parsed definitions",
    "StreamJoin": "the same",
    "StreamQuery": "the same",
}
AVRO_CODEC = {"JsonReader", "ReaderUnions", "Resolution"}
"""A compiled schema consists of closures that refer to each other. Its size does not depend on the query's state."""


class Subject:
    """Something that can be deleted. ``use`` creates it if necessary."""

    def __init__(self, api):
        self.api = api
        self.name = type(self).__name__

    async def produce(self, topic):
        await self.api.produce(topic, 6, lambda n: {"key": f"k{n}", "value": SALE})

    async def read_as_group(self, topic):
        await self.api.get(f"/broker/topics/{topic}/records?group={self.name}&limit=2")
        await self.api.post("/broker/commit", {"topic": topic, "group": self.name, "partition": 0, "offset": 0})
        await self.api.get(f"/broker/groups/{self.name}")

    async def run_jobs(self, topic):
        for order in ORDERS:
            queue = f"/broker/queue/{topic}/{self.name}-{order}"
            await self.api.put(queue, {"order": order, "dead_letter": "dead"})
            for verb in ("ack", "dead-letter", "nack"):
                page = await self.api.post(f"{queue}/receive?limit=1&worker=w&wait_ms=2000")
                await self.api.post(f"{queue}/{verb}", {"receipts": [job["receipt"] for job in page["messages"]]})
            await self.api.post(f"{queue}/receive?limit=2&worker=w&wait_ms=20")
            await self.api.get(queue)
            for state in ("waiting", "leased", "dead"):
                await self.api.get(f"{queue}/jobs?state={state}")


class Topic(Subject):
    storage = "sealed"

    async def use(self):
        await self.api.create_topic(self.name, storage=self.storage, retention={"ttl_ms": 3_600_000})
        await self.api.post(f"/broker/topics/{self.name}/produce?idempotency_key=once", b"x")
        await self.produce(self.name)
        await self.read_as_group(self.name)
        await self.api.get(f"/broker/topics/{self.name}")
        if self.storage == "sealed":
            await self.run_jobs(self.name)

    async def delete(self):
        await self.api.delete(f"/broker/topics/{self.name}")


class RocketTopic(Topic):
    storage = "rocket"


class Group(Subject):
    async def use(self):
        await self.read_as_group("sales")
        await self.run_jobs("sales")

    async def delete(self):
        for suffix in ("", *(f"-{order}" for order in ORDERS)):
            await self.api.delete(f"/broker/groups/{self.name}{suffix}?force=1")


class Queue(Subject):
    async def use(self):
        await self.run_jobs("sales")

    async def delete(self):
        for order in ORDERS:
            await self.api.delete(f"/broker/queue/sales/{self.name}-{order}?force=1")


class Query(Subject):
    DEFINITIONS = (
        *(kind.definition for kind in (QueryGroups, DistinctValues, JoinRecords, TableRows)),
        QueryGroups.definition | {"window": {"type": "session", "gap_ms": 1000, "time_field": "at"}},
        {"source": {"topic": "orders"}},
    )

    async def use(self):
        for number, definition in enumerate(self.DEFINITIONS):
            await self.api.put(f"/streams/q{number}", {"into": {"topic": "output"}} | definition)
        await self.api.post("/broker/topics/orders/produce", b"\x02\x06tea")
        for number in range(len(self.DEFINITIONS)):
            await self.api.catch_up(f"q{number}")

    async def delete(self):
        for number in range(len(self.DEFINITIONS)):
            await self.api.delete(f"/streams/q{number}")


class Webhook(Subject):
    def __init__(self, api, cluster, receiver, secret):
        super().__init__(api)
        self._cluster = cluster
        self._receiver = receiver
        self._secrets = [secret]

    def _configure(self, **settings):
        hooks = read_hooks(config_of(**settings).webhooks)
        for member in self._cluster.running.values():
            member.served.webhooks.use(hooks)

    async def use(self):
        self._receiver.calls.clear()
        self._configure(
            webhooks__in=inline(name="hook", topic="sales", scheme="standard", secret_files=self._secrets),
            webhooks__out=inline(topic="sales", group=self.name, url=self._receiver.url, secret_files=self._secrets),
        )
        await self.produce("sales")
        await until(lambda: len(self._receiver.calls) > 2)

    async def delete(self):
        self._configure()
        await until(lambda: not any(member.served.webhooks._deliveries for member in self._cluster.running.values()))
        await self.api.delete(f"/broker/queue/sales/{self.name}?force=1")


def count_by_class(objects, packages):
    modules = tuple(f"ayder.{package}" for package in packages)
    return Counter(kind.__name__ for kind in map(type, objects) if str(kind.__module__).startswith(modules))


def objects_in_garbage():
    """Count the objects of any package that only a garbage collection can free."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect()
        return count_by_class(gc.garbage, [""])
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


async def test_deletions_leave_no_object_on_any_node(tmp_path):
    def fail_once(_call):
        return 500 if len(receiver.calls) == 2 else 204

    async def send(method, target, body):
        return (await cluster.leader.call(method, target, body, ok=200)).body

    async with receiving(fail_once) as receiver, three_nodes() as cluster:
        api = Api(send)
        for topic in ("sales", "refunds", "output"):
            await api.create_topic(topic)
        await orders.put(cluster.leader, "order", orders.V1)
        await api.create_topic("orders", schema={"name": "order", "encoding": "binary"})
        subjects = [Webhook(api, cluster, receiver, secret_file(tmp_path, "secret", SECRET))]
        subjects += [kind(api) for kind in (Topic, RocketTopic, Group, Queue, Query)]

        async def use_all():
            for subject in subjects:
                await subject.use()
            for client in cluster.clients.values():
                await client.call("GET", "/metrics", ok=200)

        await cluster.settle()
        with without_garbage_collection():
            before = count_by_class(gc.get_objects(), PACKAGES)
            await api.create_topic("dead")
            await use_all()
            await hand_over(cluster)
            await use_all()
            for subject in subjects:
                await subject.delete()
            await api.delete("/broker/topics/dead")
            await trio.sleep(3)

            assert objects_in_garbage().keys() - AVRO_CODEC == set()
            gc.collect()
            left = count_by_class(gc.get_objects(), PACKAGES) - before
            assert {name: count for name, count in left.items() if name not in EXPECTED} == {}
