"""The size test's table: a class for each kind of state that the limits allow to grow large.

To add a row, write a subclass of ``Kind`` and list it in ``KINDS``. Its operations run in the order of their definitions,
those of ``Kind`` first, on a node that has been filled and restarted. The sizing benchmark uses the same classes.
"""

import json
import math
import random
from typing import ClassVar

import trio

from tests.system.size.api import batches

DAY_S = 86_400
DAY_MS = 1000 * DAY_S
START_MS = 1_700_000_000_000


COUNTS = ("loop_lines", "thread_lines", "bytes_read")
IN_LOOP = ("loop_lines",)
METRICS_LINES = 200_000
"""A scrape writes the metrics of up to 1,000 topics and groups in one turn."""


def grows_in(*counts):
    """Mark a method as an operation. Of ``COUNTS``, only these may grow with the state."""

    def mark(method):
        method.growing = counts
        return method

    return mark


fixed = grows_in()
linear = grows_in(*COUNTS)


class Kind:
    """``count`` items of one kind of state, beside a small topic named ``other``."""

    in_ci: int
    in_soak: int
    """The larger of the two counts that are compared. No turn of the event loop may be too long at ``in_soak`` items."""
    exceptions: ClassVar = {}
    """The counts that may grow for this kind, by the name of an inherited operation. Give the reason in a comment."""
    batch_lines = 50_000
    """A turn up to this size may be a time slice or a bounded batch that the smaller state does not fill."""
    timer_lines = 5000
    """Allowed for a timer that fires during an operation on only one of the nodes."""
    decoded_bytes = 0
    """Further memory that a checkpoint or a start may take for each item, if it is far smaller in a checkpoint than decoded."""
    settings: ClassVar = {}
    constants: ClassVar = {}
    """Values for constants of the node, by their dotted names."""
    delete_all = None
    """A method that deletes the topics, groups, queues or queries that hold the state, after ``use``."""

    def __init__(self, api, count):
        self.api = api
        self.count = count

    @classmethod
    def operations(cls):
        """Return the name of each operation, and which of its counts may grow with the state."""
        members = {name: member for owner in reversed(cls.__mro__) for name, member in vars(owner).items()}
        operations = {name: member.growing for name, member in members.items() if hasattr(member, "growing")}
        return operations | cls.exceptions

    async def fill(self):
        raise NotImplementedError

    async def check(self):
        """Check that the node has the state, and wait until it has loaded it."""
        raise NotImplementedError

    async def use(self):
        """Make the node build whatever it derives from the state."""
        await self.check()

    async def settle(self):
        """Wait until the background work on this state has taken another step."""

    @linear
    async def after_start(self):
        await self.check()
        await trio.sleep(5)

    @linear
    async def first_scrape(self):
        await self.api.scrape()

    @fixed
    async def readiness(self):
        await self.api.get("/ready")

    @fixed
    async def idle(self):
        await trio.sleep(10)

    @fixed
    async def write_elsewhere(self):
        await self.api.post("/broker/topics/other/produce?key=ann", b"x")
        await self.api.put("/kv/other/key", b"x")
        await self.settle()

    @fixed
    async def scrape(self):
        await self.api.scrape()

    @fixed
    async def retention_elsewhere(self):
        await self.api.create_topic("brief", retention={"ttl_ms": 100})
        await self.api.post("/broker/topics/brief/produce", b"x")
        await self.api.wait_for("/broker/topics/brief", lambda topic: not topic["partitions"][0]["bytes"])

    @grows_in("thread_lines", "bytes_read")  # an erasure replaces the checkpoints and the exports of the KV store
    async def erasure_elsewhere(self):
        await self.api.erase("other", "ann")
        await self.settle()

    @linear
    async def log_cleaning(self):
        await self.api.post("/admin/sealed/gc", {})

    async def expire(self, topic):
        await self.api.post("/broker/retention", {"topic": topic, "ttl_ms": 1})
        await self.api.wait_for(f"/broker/topics/{topic}", lambda found: not any(one["bytes"] for one in found["partitions"]))


# -- topics and records --
class PackedRecords(Kind):
    """Each key has ten records, which are close together."""

    in_ci, in_soak = 40_000, 2_000_000
    exceptions: ClassVar = {"after_start": (), "erasure_elsewhere": ()}  # records are in no checkpoint

    async def fill(self):
        await self.fill_unpacked()
        await self.api.pack()

    async def fill_unpacked(self):
        chance = random.Random(0)
        await self.api.create_topic("events", 8)
        await self.api.produce("events", self.count, lambda n: {"key": f"k{n // 10}", "value": chance.randbytes(50).hex()})

    async def use(self):
        await self.read_history("key=k1")
        assert await self.api.metric('ayder_memory_bytes{use="key_hashes"}') > self.count // 10

    async def delete_all(self):
        await self.api.delete("/broker/topics/events")

    async def check(self):
        topic = await self.api.get("/broker/topics/events")
        assert sum(one["high_watermark"] for one in topic["partitions"]) == self.count

    async def read_history(self, selection):
        target = f"/broker/topics/events/records?{selection}"
        pages = [await self.api.get(target)]
        while pages[-1]["truncated"]:
            pages.append(await self.api.get(f"{target}&cursor={pages[-1]['next_cursor']}"))
        assert sum(page["count"] for page in pages) == 10

    @fixed
    async def read_page(self):
        await self.api.get("/broker/topics/events/0/records?offset=100&limit=10")

    @linear
    async def read_first_key(self):
        await self.read_history("key=k1")

    @fixed
    async def read_another_key(self):
        await self.read_history(f"key=k{self.count // 20}")

    @fixed
    async def export_a_key(self):
        assert len((await self.api.send("GET", "/broker/topics/events/export?key=k2&raw=1", b"")).splitlines()) == 10

    @fixed
    async def read_last_records(self):
        assert (await self.api.get("/broker/topics/events/records?key=k3&from=last:4"))["count"] == 4

    @fixed
    async def read_own_partition_backwards(self):
        target = "/broker/topics/events/records?key=k4&own_partition=1&from=last:6"
        oldest = (await self.api.get(target))["messages"][0]["offset"]
        assert (await self.api.get(f"{target}&end_offset={oldest}"))["count"] == 4

    @fixed
    async def read_a_key_between_times(self):
        await self.read_history("key=k5&since=2001-01-01&until=2201-01-01")

    @linear
    async def erasure(self):
        await self.api.erase("events", "k1")

    @linear
    async def retention(self):
        await self.expire("events")


class RecentRecords(PackedRecords):
    """The same records before they are packed, when the key index has an entry for each."""

    in_ci, in_soak = 20_000, 1_000_000
    exceptions: ClassVar = {"erasure_elsewhere": COUNTS}  # the topics share their segments
    settings: ClassVar = {"storage__pack": False}  # or erasures and cleaning would pack them before they are read

    async def fill(self):
        await self.fill_unpacked()

    @linear
    async def erasure(self):
        await super().erasure()
        assert not await self.api.metric("ayder_log_packed_bytes")


class Topics(Kind):
    """Each has packed records, a retention limit, a lagging group and a queue."""

    in_ci, in_soak = 200, 9990
    batch_lines = METRICS_LINES
    decoded_bytes = 2000
    exceptions: ClassVar = {
        "scrape": IN_LOOP,  # topics have metrics of their own
        "erasure_elsewhere": COUNTS,  # a checkpoint copies each partition's offsets
        # Retention, the traffic history and the warnings look at each topic or queue.
        **dict.fromkeys(("idle", "retention_elsewhere", "readiness"), IN_LOOP),
    }

    async def fill(self):
        await self.fill_unpacked()
        await self.api.pack()

    async def fill_unpacked(self):
        async def add(number):
            topic = f"t{number}"
            await self.api.create_topic(topic, retention={"ttl_ms": DAY_MS})
            await self.api.post(f"/broker/topics/{topic}/produce-ndjson", b"a small event\n" * 50)
            await self.api.put(f"/broker/queue/{topic}/q{number}", {})

        await self.api.for_each(self.count, add)
        commit = {"partition": 0, "offset": 10}
        await self.api.transact(self.count, lambda n: {"commit": commit | {"topic": f"t{n}", "group": f"t{n}"}})

    async def check(self):
        assert (await self.api.get(f"/broker/groups/t{self.count - 1}"))["lag"] == 39

    async def use(self):
        await self.api.for_each(self.count, lambda n: self.api.post(f"/broker/queue/t{n}/q{n}/receive?limit=2"))
        await super().use()

    async def delete_all(self):
        await self.api.for_each(self.count, lambda n: self.api.delete(f"/broker/topics/t{n}"))

    @linear
    async def first_scrape(self):
        for _ in range(0, self.in_soak, 1000):  # each scrape measures the next 1,000 queues
            await self.api.scrape()

    @grows_in("loop_lines")  # a listing scans the names, in slices
    async def list_pages(self):
        for listing in ("topics", "groups", "queues"):
            await self.api.get(f"/broker/{listing}?limit=10")

    @grows_in("loop_lines")  # the first use of a pattern scans the names, in slices
    async def read_new_pattern(self):
        await self.api.get("/broker/records?topics=t1,oth*&from=latest")

    @fixed
    async def read_known_pattern(self):
        await self.api.get("/broker/records?topics=t1,oth*&from=latest")

    @fixed
    async def delete_one(self):
        await self.api.delete("/broker/groups/q1")
        await self.api.delete("/broker/topics/t0")

    @linear
    async def retention(self):
        self.api.jump(DAY_S)
        await self.expire(f"t{self.count - 1}")


class Groups(Kind):
    in_ci, in_soak = 2000, 99_000
    batch_lines = METRICS_LINES
    decoded_bytes = 500
    exceptions: ClassVar = {"scrape": ("loop_lines", "thread_lines")}  # each scrape visits the next 20,000 groups

    async def fill(self):
        await self.api.create_topic("events")
        await self.api.produce("events", 10, lambda _: {"value": "x"})
        await self.api.transact(self.count, lambda n: {"commit": self.position(n, offset=1)})

    def position(self, number, offset):
        return {"topic": "events", "group": f"g{number}", "partition": 0, "offset": offset}

    async def check(self):
        assert (await self.api.get(f"/broker/groups/g{self.count - 1}"))["lag"] == 8

    async def delete_all(self):
        await self.api.delete("/broker/topics/events")

    @fixed
    async def produce_and_commit(self):
        await self.api.post("/broker/topics/events/produce", b"x")
        await self.api.post("/broker/commit", self.position(1, offset=2))

    @grows_in("loop_lines")  # a listing scans the names, in slices
    async def list_page(self):
        await self.api.get("/broker/groups?limit=10")

    @fixed
    async def delete_one(self):
        await self.api.delete("/broker/groups/g0")

    @fixed
    async def create_other_topics(self):
        await self.api.for_each(32, lambda n: self.api.create_topic(f"unused{n}"))

    @fixed
    async def delete_other_topics(self):
        await self.api.for_each(32, lambda n: self.api.delete(f"/broker/topics/unused{n}"))

    @linear
    async def retention(self):
        await self.expire("events")


class GroupMembers(Kind):
    """A hundred share each group's partitions. Only the leader's memory has them, so they join after each start."""

    in_ci, in_soak = 1000, 10_000
    settings: ClassVar = {"topics__max_members_per_token": 10_000}
    constants: ClassVar = {"ayder.broker.sharing.members.LEASE_MS": DAY_MS}  # so that they need no heartbeats
    exceptions: ClassVar = {"scrape": IN_LOOP}  # the meter of the limit counts the members that are alive

    async def fill(self):
        await self.join_all("before")

    async def join_all(self, topic):
        await self.api.create_topic(topic, 8)
        await self.api.for_each(self.count, lambda n: self.api.put(self.path(n), {"topics": topic}))

    def path(self, number):
        return f"/broker/groups/g{number // 100}/members/m{number}"

    async def check(self):
        await self.join_all("events")
        assert len((await self.api.get("/broker/groups/g0"))["members"]) == 100

    async def delete_all(self):
        await self.api.for_each(self.count, lambda n: self.api.delete(self.path(n)))

    @fixed
    async def leave_and_join(self):
        await self.api.delete(self.path(1))
        offer = await self.api.put(self.path(1), {"topics": "events"})
        await self.api.put(self.path(1), {"topics": "events", "sequence": offer["sequence"], "holds": offer["assignment"]})

    @fixed
    async def describe(self):
        await self.api.get("/broker/groups/g0")

    @linear
    async def all_expire(self):
        self.api.jump(2 * DAY_S)
        offer = await self.api.put("/broker/groups/g0/members/new", {"topics": "events"})
        assert len(offer["partitions"]["events"]) == 8


class UnsharedConsumers(Kind):
    """Each group has fifty. Like members, they are only in the leader's memory, which at full size keeps only the newest."""

    in_ci, in_soak = 2000, 500_000
    constants: ClassVar = {"ayder.broker.sharing.unshared.RECENT_MS": DAY_MS}

    async def fill(self):
        for number in range(10):
            await self.api.create_topic(f"events{number}")

    async def read(self, number):
        """Name a consumer in each of the ten topics. Group ``g0`` has the last ones."""
        header = f"c{number};group=g{(self.count // 10 - 1 - number) // 50}"
        await self.api.send("GET", "/broker/records?topics=events*", b"", {b"ayder-consumer": header.encode()})

    async def check(self):
        await self.api.for_each(self.count // 10, self.read)
        assert "warning" in await self.seek()

    @fixed
    async def seek(self):
        return await self.api.post("/broker/groups/g0/reset", {"topic": "events0", "to": "latest"})

    @fixed
    async def read_again(self):
        await self.read(self.count // 10 - 1)

    @linear
    async def sweep(self):
        await trio.sleep(61)

    async def delete_all(self):
        self.api.jump(DAY_S)
        await trio.sleep(61)
        assert "warning" not in await self.seek()


class Resets(Kind):
    """Seeks of one partition, which every node remembers for the members that have not heard of them."""

    in_ci, in_soak = 2000, 90_000
    decoded_bytes = 500
    batch_lines = METRICS_LINES
    exceptions: ClassVar = {"scrape": ("loop_lines", "thread_lines")}  # the groups have metrics
    constants: ClassVar = {"ayder.broker.sharing.members._MAX_RESETS": 100}  # so that both nodes reach the limit

    async def fill(self):
        await self.api.create_topic("events", 100)

    async def seek(self, number):
        await self.api.post(f"/broker/groups/g{number}/reset", {"topic": "events", "to": "earliest"})

    async def check(self):
        await self.api.for_each(self.count // 100, self.seek)

    async def delete_all(self):
        await self.api.delete("/broker/topics/events")

    @fixed
    async def seek_again(self):
        await self.seek(0)

    @fixed
    async def join(self):
        await self.api.put("/broker/groups/g0/members/m", {"topics": "events"})


class FullWindows(Kind):
    """Partitions with full idempotency windows, eight to a topic. ``fill`` needs the patch of ``full_windows.py``."""

    in_ci, in_soak = 10, 640
    exceptions = Topics.exceptions

    async def send(self, number):
        topic, partition = divmod(number, 8)
        return await self.api.post(f"/broker/topics/w{topic}/produce?partition={partition}&idempotency_key=first", b"x")

    async def fill(self):
        for number in range(self.count):
            await self.send(number)

    async def check(self):
        assert await self.api.metric("ayder_idempotency_memory_bytes") > 1_000_000 * self.count

    async def delete_all(self):
        for topic in range(math.ceil(self.count / 8)):
            await self.api.delete(f"/broker/topics/w{topic}")

    @fixed
    async def retry(self):
        assert (await self.send(self.count - 1))["duplicate"]

    @linear
    async def expiry(self):
        self.api.jump(8 * DAY_S)
        await self.write_elsewhere()
        await self.api.wait_for("ayder_idempotency_memory_bytes", lambda held: held < 100_000, seconds=30 + self.count)


class Erasures(Kind):
    in_ci, in_soak = 100, 990

    async def fill(self):
        await self.api.create_topic("users")
        await self.api.produce("users", self.count + 1, lambda n: {"key": f"k{n}", "value": "x"})
        await self.api.for_each(self.count, lambda n: self.api.erase("users", f"k{n}"))

    async def check(self):
        page = await self.api.get("/broker/topics/users/records?limit=1000")
        assert [record.get("value") for record in page["messages"]].count("x") == 1


# -- queues --
class Jobs(Kind):
    QUEUE = "/broker/queue/jobs/workers"
    state: str
    """The state of the jobs in a listing."""
    counter: str
    """The field that counts them in the queue's description."""

    async def create(self, job=lambda _: {"value": "job"}, **options):
        await self.api.create_topic("jobs")
        await self.api.create_topic("dead")
        await self.api.put(self.QUEUE, {"dead_letter": "dead", **options})
        await self.api.produce("jobs", self.count, job)

    async def receive(self, count):
        receipts = []
        while missing := count - len(receipts):
            page = await self.api.post(f"{self.QUEUE}/receive?limit={missing}&lease_ms={DAY_MS}&wait_ms=20000")
            assert page["messages"] or page.get("incomplete"), page
            receipts += [job["receipt"] for job in page["messages"]]
        return receipts

    def listed(self, count, skip=0):
        """Name the newest jobs, except for the last ``skip``."""
        end = self.count - skip
        return {"jobs": [{"partition": 0, "offset": offset} for offset in range(end - count, end)]}

    async def check(self):
        assert (await self.api.get(self.QUEUE))[self.counter] == self.count

    async def use(self):
        await super().use()
        await self.list_page()
        await self.run_another_job()
        await self.wake_a_worker()

    async def delete_all(self):
        await self.api.delete(f"{self.QUEUE}?force=1")
        await self.api.delete("/broker/topics/dead")

    @linear
    async def first_listing(self):
        await self.list_page()

    @fixed
    async def list_page(self):
        assert (await self.api.get(f"{self.QUEUE}/jobs?state={self.state}&limit=10"))["jobs"]

    @fixed
    async def describe(self):
        await self.api.get(self.QUEUE)

    @fixed
    async def show_one(self):
        await self.api.get(f"{self.QUEUE}/jobs/0/{self.count // 2}")

    @linear  # a new leader's first receive indexes each group of in-flight records
    async def run_first_job(self):
        await self.run_another_job()

    @fixed
    async def run_another_job(self):
        await self.api.post("/broker/topics/jobs/produce?key=another", b"job")
        await self.api.post(f"{self.QUEUE}/ack", {"receipts": await self.receive(1)})

    @fixed
    async def wake_a_worker(self):
        async def work():
            await self.api.post(f"{self.QUEUE}/ack", {"receipts": await self.receive(1)})

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            await trio.sleep(0.01)
            await self.api.post("/broker/topics/jobs/produce?key=another", b"job")


class LeasedJobs(Jobs):
    in_ci, in_soak = 10_000, 300_000
    state, counter = "leased", "in_flight"

    async def fill(self):
        await self.create()
        for numbers in batches(self.count):
            await self.receive(len(numbers))

    @linear
    async def all_leases_end(self):
        self.api.jump(2 * DAY_S)
        await self.receive(10)

    @linear
    async def retention(self):
        await self.expire("jobs")


class DelayedJobs(Jobs):
    in_ci, in_soak = 10_000, 1_000_000
    state = counter = "delayed"

    async def fill(self):
        await self.create(lambda n: {"value": "job", "headers": {"ayder-deliver-after-ms": str(DAY_MS + n)}})
        await self.run_another_job()  # the queue reads past the delayed ones

    @fixed
    async def cancel_listed(self):
        assert (await self.api.post(f"{self.QUEUE}/cancel", self.listed(100)))["cancelled"] == 100

    @linear
    async def all_become_due(self):
        self.api.jump(2 * DAY_S)
        await self.receive(10)

    @linear
    async def purge(self):
        await self.api.post(f"{self.QUEUE}/purge")
        await self.run_another_job()


class WaitingWorkflows(DelayedJobs):
    """What a node holds for each run that waits for an event: a delayed job, and a key in each of two namespaces."""

    in_ci, in_soak = 2000, 100_000

    async def fill(self):
        await super().fill()
        put = {"value": "v" * 100, "ttl_ms": DAY_MS}
        await self.api.transact(self.count, lambda n: {"put": put | {"namespace": "shop.results", "key": f"run:{n}"}})
        await self.api.transact(self.count, lambda n: {"put": put | {"namespace": "shop.names", "key": f"waiting:{n}.0"}})

    cancel_listed = all_become_due = purge = delete_all = None

    @fixed
    async def send_event(self):
        await self.api.put(f"/kv/shop.results/event:paid?ttl_ms={DAY_MS}", b"true")
        assert (await self.api.get("/kv/shop.names?prefix=waiting:7."))["count"] == 1
        assert (await self.api.post(f"{self.QUEUE}/run-now", self.listed(1)))["due"] == 1
        await self.receive(1)


class DeadLetters(Jobs):
    in_ci, in_soak = 10_000, 100_000
    state = counter = "dead"

    async def fill(self):
        await self.create()
        for numbers in batches(self.count):
            receipts = await self.receive(len(numbers))
            await self.api.post(f"{self.QUEUE}/dead-letter", {"receipts": receipts, "reason": "ConnectionError"})

    async def check(self):
        """Each description indexes a limited number of dead letters."""
        await super().check()
        await self.api.wait_for(self.QUEUE, lambda queue: queue.get("dead_letters") == self.count)

    @fixed
    async def redrive_oldest(self):
        assert (await self.api.post(f"{self.QUEUE}/redrive", {"limit": 100}))["redriven"] == 100

    @linear  # the first redrive of a dead letter reads those before it
    async def redrive_listed(self, count=100, skip=0):
        assert (await self.api.post(f"{self.QUEUE}/redrive", self.listed(count, skip)))["redriven"] == count

    @fixed
    async def redrive_more_listed(self):
        await self.redrive_listed(skip=100)

    @linear
    async def retention(self):
        await self.expire("dead")


class GroupDeadLetters(Kind):
    """A group's consumers have given up on every record so far."""

    QUEUE = "/broker/queue/events/billing"
    in_ci, in_soak = 1000, 50_000

    async def fill(self):
        await self.api.create_topic("events")
        await self.api.put("/broker/groups/billing/topics/events", {"dead_letter": "dead"})
        await self.api.produce("events", self.count, lambda _: {"value": "event"})
        for offset in range(self.count):
            await self.give_up(offset)

    async def give_up(self, offset):
        failure = {"attempts": 5, "reason": "ValueError"}
        commit = {"topic": "events", "group": "billing", "partition": 0, "offset": offset, "dead_letter": failure}
        await self.api.post("/broker/transaction", {"operations": [{"commit": commit}]})

    async def check(self):
        await self.api.wait_for(self.QUEUE, lambda queue: queue.get("dead_letters") == self.count)

    async def delete_all(self):
        await self.api.delete("/broker/groups/billing/topics/events")
        await self.api.delete("/broker/topics/dead")

    @fixed
    async def give_up_on_another(self):
        await self.give_up((await self.api.post("/broker/topics/events/produce", b"event"))["offset"])

    @fixed
    async def start_member(self):
        await self.api.post("/broker/groups/billing/start", {"topics": "events"})
        await self.api.put("/broker/groups/billing/topics/events", {"dead_letter": "dead"})

    @fixed
    async def list_problems(self):
        await self.api.get("/broker/groups?problems=1")

    @fixed
    async def redrive_oldest(self):
        assert (await self.api.post(f"{self.QUEUE}/redrive", {"limit": 10}))["redriven"] == 10


# -- the KV store --
class KvKeys(Kind):
    """Keys with a time to live, such as the results of tasks."""

    in_ci, in_soak = 8000, 1_000_000

    async def fill(self, ttl_ms=DAY_MS):
        put = {"namespace": "results", "value": "v" * 100, "ttl_ms": ttl_ms}
        await self.api.transact(self.count, lambda n: {"put": put | {"key": f"run{n}/head"}})

    async def check(self):
        assert await self.api.metric("ayder_kv_ttl_keys") == self.count

    @fixed
    async def use_one_key(self):
        await self.api.get("/kv/results?prefix=run7/")
        await self.api.put("/kv/results/another", b"x")
        await self.api.delete("/kv/results/another")

    @fixed
    async def list_pages(self):
        await self.api.get("/kv")
        await self.api.get("/kv/results?limit=10")

    @linear
    async def usage(self):
        await self.api.get("/kv?usage=1")

    @linear
    async def expiry(self):
        self.api.jump(DAY_S)
        await self.api.wait_for("ayder_kv_ttl_keys", lambda keys: not keys, seconds=3 + self.count / 10_000)


class KvNamespaces(Kind):
    """Each has one key and one idempotency key."""

    in_ci, in_soak = 500, 20_000
    # The search for expired keys visits up to 500 namespaces at a time.
    batch_lines, timer_lines = 250_000, 110_000
    exceptions: ClassVar = {"idle": IN_LOOP}

    async def fill(self):
        await self.api.for_each(self.count, lambda n: self.api.put(f"/kv/n{n}/key?idempotency_key=first", b"x"))

    async def check(self):
        assert (await self.api.put("/kv/n0/key?idempotency_key=first", b"x"))["duplicate"]

    @fixed
    async def list_page(self):
        await self.api.get("/kv?limit=10")

    @linear
    async def expiry(self):
        before = await self.api.metric("ayder_kv_keys")
        self.api.jump(8 * DAY_S)
        await self.write_elsewhere()
        await self.api.wait_for("ayder_kv_keys", lambda keys: keys <= before - self.count, seconds=30 + self.count / 50)


class AdministrativeKeys(Kind):
    """The idempotency keys of administrative requests, each with its response."""

    in_ci, in_soak = 500, 16_000

    async def seek(self, number):
        body = json.dumps({"topic": "other", "to": "earliest"}).encode()
        return json.loads(await self.api.send("POST", "/broker/groups/g/reset", body, {b"idempotency-key": b"%d" % number}))

    async def fill(self):
        await self.api.for_each(self.count, self.seek)

    async def check(self):
        assert (await self.seek(0))["duplicate"]

    @fixed
    async def retry(self):
        assert (await self.seek(self.count - 1))["duplicate"]

    @fixed
    async def new_key(self):
        assert "duplicate" not in await self.seek(self.count)


class Schedules(Kind):
    in_ci, in_soak = 500, 9990
    exceptions: ClassVar = {"erasure_elsewhere": COUNTS}  # it searches the schedules for the erased keys, in slices

    async def fill(self):
        await self.api.create_topic("ticks")
        await self.api.for_each(self.count, self.add)

    async def add(self, number):
        await self.api.put(f"/schedules/s{number}", {"topic": "ticks", "value": "x", "every_ms": 3000 * DAY_MS})

    async def check(self):
        await self.api.wait_for("ayder_schedules", lambda count: count == self.count)

    @fixed
    async def list_page(self):
        await self.api.get("/schedules?limit=10")

    @fixed
    async def add_one(self):
        await self.add(self.count)
        await trio.sleep(1)

    @linear
    async def all_become_due(self):
        next_at_ms = (await self.api.get(f"/schedules/s{self.count}"))["next_at_ms"]
        now_ms = (await self.api.get("/metrics/history"))["now_ms"]
        self.api.jump((next_at_ms - now_ms) / 1000)
        await self.api.wait_for("/broker/topics/ticks", lambda topic: topic["partitions"][0]["high_watermark"] > self.count, 60)


# -- continuous queries --
class Query(Kind):
    """A continuous query whose state has ``count`` sales, each by another user."""

    batch_lines = 150_000  # the state of a deleted query is removed 500 keys at a time
    definition: dict

    def sale(self, number, at_ms=START_MS):
        sale = {"user": f"u{number}", "amount": number, "hundred": number // 100, "at": at_ms}
        return {"key": sale["user"], "value": json.dumps(sale)}

    async def fill(self):
        await self.api.create_topic("sales")
        await self.api.create_topic("refunds")
        await self.api.put("/streams/query", {"into": {"topic": "output"}, "idle_ms": 0} | self.definition)
        await self.api.produce("sales", self.count, self.sale)
        await self.api.catch_up("query")

    async def check(self):
        await self.settle()

    async def settle(self):
        await self.api.produce("sales", 1, self.sale)
        assert (await self.api.catch_up("query"))["records_in"] > self.count

    @linear
    async def erasure(self):
        await self.api.erase("sales", "u1")
        await self.settle()

    @linear
    async def window_closes(self):
        for topic in ("sales", "refunds"):
            await self.api.produce(topic, 1, lambda n: self.sale(n, at_ms=START_MS + 3 * DAY_MS))
        await self.api.catch_up("query")
        await trio.sleep(2)

    @linear
    async def delete(self):
        await self.api.delete("/streams/query")
        await trio.sleep(2)

    async def delete_all(self):
        await self.delete()
        await trio.sleep(self.count / 20_000)  # the stored state is removed in batches
        await self.api.checkpoint()  # the KV store remembers those removals until it has written them


def daily(group_by, *measures):
    return {
        "source": {"topic": "sales"},
        "window": {"type": "tumbling", "size_ms": DAY_MS, "time_field": "at"},
        "aggregate": {"group_by": group_by, "measures": [{"op": op, "field": "amount", "as": op} for op in measures]},
        "person": [field for field in group_by if field == "user"],
    }


class QueryGroups(Query):
    in_ci, in_soak = 2000, 500_000
    definition = daily(["user"], "sum")


class ListGroups(Query):
    """Each group has a full list of 100 values."""

    in_ci, in_soak = 2000, 500_000
    definition = daily(["hundred"], "list")


class DistinctValues(Query):
    in_ci, in_soak = 2000, 500_000
    definition = daily([], "distinct", "p99")


class JoinRecords(Query):
    in_ci, in_soak = 2000, 1_400_000
    definition: ClassVar = {
        "left": {"topic": "sales"},
        "right": {"topic": "refunds"},
        "on": {"left_key": "user", "right_key": "user"},
        "window": {"size_ms": DAY_MS, "left_time_field": "at", "right_time_field": "at"},
        "emit": {"left_fields": ["amount"], "right_fields": ["amount"]},
    }


class FutureWindows(Query):
    """Every time is too far ahead to advance event time, so all windows stay open."""

    in_ci, in_soak = 2000, 500_000
    definition = daily(["user"], "sum") | {"into": {"topic": "output", "late": "late"}}

    def sale(self, number, at_ms=START_MS):
        return super().sale(number, at_ms=at_ms + 36_500 * DAY_MS)


class TableRows(Query):
    in_ci, in_soak = 2000, 500_000
    definition: ClassVar = {"source": {"topic": "sales"}, "into": {"kv": "latest", "by_record_key": True}}
    window_closes = delete_all = None  # the rows are KV keys, which outlast the query


class FilteredRows(TableRows):
    definition: ClassVar = TableRows.definition | {
        "filter": {"field": "amount", "op": "ge", "value": 100},
        "into": {"kv": "latest", "topic": "output", "by_record_key": True},
    }


class RekeyedRows(Query):
    """Each sale has the key of its hundred, and so names its owner."""

    in_ci, in_soak = 2000, 500_000
    definition: ClassVar = {"source": {"topic": "sales"}, "into": {"topic": "output", "kv": "last", "partition_by": "hundred"}}
    window_closes = delete_all = None


KINDS = (
    *(PackedRecords, RecentRecords, Topics, Groups, FullWindows, Erasures),
    *(GroupMembers, UnsharedConsumers, Resets),
    *(LeasedJobs, DelayedJobs, WaitingWorkflows, DeadLetters),
    *(KvKeys, KvNamespaces, AdministrativeKeys, Schedules),
    *(QueryGroups, ListGroups, DistinctValues, JoinRecords, FutureWindows, TableRows, FilteredRows, RekeyedRows),
)
