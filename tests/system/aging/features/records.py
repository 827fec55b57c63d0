"""A topic that is always under retention, and whose records arrive one by one, are erased, retried and read in every way."""

import json
from datetime import UTC, datetime
from functools import partial

import trio

from ayder.client import AsyncClient
from ayder.http.connection.server_state import TICK_SECONDS
from tests.support.server import FRONTENDS
from tests.system.aging import wire
from tests.system.aging.application import DAY_MS, HALF_HOUR_MS, Feature, name_of
from tests.system.aging.log_model import Log, Record, as_read, described

TOPIC = "readings"
PATH = f"/broker/topics/{TOPIC}"
QUEUE = f"/broker/queue/{TOPIC}/drain"
USERS = ("u1", "u2", "u3", "u4")
CONNECTIONS = 4
COALESCED = "ayder_http_coalesced_produces_total"
DEFAULT_WINDOW = {"topics.idempotency_window_entries": 16_384, "topics.idempotency_window_ms": 7 * DAY_MS}


def summary(records):
    return [(partition, offset, key, len(value)) for partition, offset, key, value in records]


class Records(Feature):
    async def start(self):
        self.app.groups.add("drain")
        self.secrets = {user: self.new_secret() for user in USERS}
        """A string that is in each of a user's values since the last erasure, and nowhere else."""
        await self.create()

    def steps(self):
        return {
            self.produce_singly: 10, self.produce_batch: 6, self.retry: 4, self.erase: 2.5, self.change_retention: 1,
            self.delete_before: 1, self.read: 6, self.drain: 3, self.read_while_deleting: 4, self.add_partitions: 0.5,
            self.recreate: 0.3, self.seek_group: 1, self.subscribe: 2, self.aggregate: 2,
            self.produce_concurrently: 3,
        }  # fmt: skip

    def new_secret(self):
        return f"secret-{next(self.app.numbers)}-"

    async def create(self):
        self.log = Log.of(self.random.choice([1, 1, 2, 3, 40]))
        self.note("  partitions:", len(self.log.partitions))
        self.acknowledged = set()
        self.requests = []
        """The writes that have an idempotency key, as (key, path, body, records)."""
        await self.api("POST", "/broker/topics", {"name": TOPIC, "partitions": len(self.log.partitions)})
        await self.change_retention()

    async def recreate(self):
        """The secrets stay the same, so the next erasure must also remove those in the deleted topic."""
        await self.api("DELETE", PATH)
        await self.create()

    async def add_partitions(self):
        self.log.partitions += Log.of(1).partitions
        await self.api("PUT", PATH, {"partitions": len(self.log.partitions)})

    # -- writing -----------------------------------------------------------------------------------------------------
    def some_partition(self):
        """Choose a partition. The first one is the busiest, so that it reaches its limits even in a wide topic."""
        return self.random.choice([0, self.random.randrange(len(self.log.partitions))])

    def new_record(self, partition, sizes=(0, 30, 100, 100, 900, 5000)):
        """Return a record that fits the topic's ``max_bytes``, with its key and up to 100 bytes around the padding."""
        fitting = [size for size in sizes if not 0 < self.log.max_bytes < size + 100]
        user, padding = self.random.choice(USERS), "x" * self.random.choice(fitting)
        return Record(user, json.dumps({"user": user, "note": self.secrets[user] + padding}), partition)

    async def produce_singly(self, partition=None):
        for _ in range(self.random.randint(1, 12)):
            record = self.new_record(self.some_partition() if partition is None else partition)
            await self.write(f"{PATH}/produce?key={record.key}&partition={record.partition}", record.value, [record])
        await self.check_retention()

    async def produce_concurrently(self):
        """Send records on several connections at once. The leader coalesces all but the first few requests of each."""
        partition, has_keys = self.some_partition(), self.random.random() < 0.7
        writes = []

        async def send_all(client, records):
            for record in records:
                key = f"request-{next(self.app.numbers)}" if has_keys else None
                path = f"{PATH}/produce?key={record.key}&partition={partition}"
                parameters = {"idempotency_key": key} if has_keys else {}
                response = await client.api("POST", path, record.value, parameters=parameters)
                writes.append((response.json(), record, key, path))

        await trio.sleep(2 * TICK_SECONDS)  # coalescing needs a head template, and a node compiles only a few in each tick
        await self.app.nodes.settle()
        before = (await self.app.metrics())[COALESCED]
        async with AsyncClient(self.app.nodes.leader_url, token="dev", timeout=120) as client, trio.open_nursery() as nursery:
            for _ in range(CONNECTIONS):
                nursery.start_soon(send_all, client, [self.new_record(partition, (0, 30, 100)) for _ in range(6)])
        is_coalesced = (await self.app.metrics())[COALESCED] > before
        assert is_coalesced or FRONTENDS

        for response, record, key, path in sorted(writes, key=lambda write: write[0]["offset"]):
            assert not response["duplicate"], response
            self.appended([record], response, key)
            if key:
                self.requests.append((key, path, record.value, [record]))
        await self.check_retention()

    async def produce_batch(self):
        is_spread, partition = self.random.random() < 0.5, self.some_partition()
        places = [self.random.randrange(len(self.log.partitions)) if is_spread else partition for _ in range(40)]
        records = [self.new_record(place) for place in places[: self.random.randint(2, 40)]]
        body = "\n".join(json.dumps({"key": one.key, "value": one.value, "partition": one.partition}) for one in records)
        await self.write(f"{PATH}/produce-ndjson?format=records", body, records)
        await self.check_retention()
        return records

    async def write(self, path, body, records):
        key = f"request-{next(self.app.numbers)}" if self.random.random() < 0.7 else None
        response = await self.api("POST", path, body, idempotency_key=key)
        assert not response["duplicate"], response
        self.appended(records, response, key)
        if key:
            self.requests.append((key, path, body, records))

    def appended(self, records, response, key):
        for record in records:
            self.log.append(record, self.now)
        self.note("   ", *records)
        assert response.get("offset", response.get("first_offset")) == records[0].offset, response
        if key:
            self.log.partitions[records[0].partition].idempotency_keys.append((key, self.now))

    def is_remembered(self, key, partition):
        settings = DEFAULT_WINDOW | self.app.nodes.settings
        newest = self.log.partitions[partition].idempotency_keys[-settings["topics.idempotency_window_entries"] :]
        return any(one == key and self.now - used_at < settings["topics.idempotency_window_ms"] for one, used_at in newest)

    async def retry(self):
        """Repeat earlier writes, as a producer that lost their responses would. Their records may be erased or deleted."""
        remembered = [one for one in self.requests if self.is_remembered(one[0], one[3][0].partition)]
        for key, path, body, records in self.random.sample(remembered, min(len(remembered), 5)):
            self.note("   ", key, *records)
            response = await self.api("POST", path, body, idempotency_key=key)
            assert response["duplicate"], f"{key} was stored twice: {response}"
            assert response.get("offset", response.get("first_offset")) == records[0].offset, response
        await self.check_retention()
        self.app.check_files()

    # -- deleting ----------------------------------------------------------------------------------------------------
    async def erase(self):
        user = self.random.choice(USERS)
        await self.wait_until_erased(user, await self.begin_erasure(user))

    async def begin_erasure(self, user):
        self.note("  erasing", user)
        erasure = await self.api("POST", "/broker/erase", {"keys": [user], "topics": self.random.choice([[TOPIC], "*"])})
        await self.app.erasure_began()
        for record in self.log.records:
            record.is_erased |= record.key == user
        secret, self.secrets[user] = self.secrets[user], self.new_secret()
        return erasure["id"], secret

    async def wait_until_erased(self, user, erasure):
        erasure_id, secret = erasure
        if self.random.random() < 0.5:  # while the files are being rewritten
            await self.random.choice([self.produce_singly, self.read, self.retry, self.delete_before, self.app.restart])()
        await self.app.wait_until_erased(erasure_id, [secret.encode()])
        self.app.effects.add("erasure")
        await self.check_retention()

    async def change_retention(self):
        self.log.max_bytes = self.random.choice([0, 1_000, 8_000, 8_000, 40_000, 150_000])
        self.log.ttl_ms = self.random.choice([0, 0, DAY_MS + HALF_HOUR_MS, 20 * DAY_MS + HALF_HOUR_MS])
        self.note("  max_bytes:", self.log.max_bytes, "ttl_ms:", self.log.ttl_ms)
        await self.api("POST", "/broker/retention", {"topic": TOPIC, "max_bytes": self.log.max_bytes, "ttl_ms": self.log.ttl_ms})
        await self.check_retention()

    async def delete_before(self, partition=None, offset=None):
        partition = self.some_partition() if partition is None else partition
        model = self.log.partitions[partition]
        offset = self.random.randint(max(0, model.start - 1), model.end) if offset is None else offset
        self.note("  deleting before", offset, "in partition", partition)
        response = await self.api(
            "POST", "/broker/delete-before", {"topic": TOPIC, "partition": partition, "before_offset": offset}
        )
        deleted = model.delete_before(offset)
        freed = (len(deleted), sum(record.size for record in deleted))
        assert (response["deleted_count"], response["freed_bytes"]) == freed, f"wrong size for {deleted}: {response}"

    async def time_passed(self):
        await self.check_retention()

    async def check_retention(self):
        """Wait until retention has deleted exactly what it must, and compare the reported sizes."""
        self.log.enforce_retention(self.now)
        expected = self.log.described()

        def has_caught_up(topic):
            starts = [(found[0], wanted[0]) for found, wanted in zip(described(topic), expected, strict=True)]
            assert all(found <= wanted for found, wanted in starts), f"retention deleted records that fit: {topic}, {expected}"
            return all(found == wanted for found, wanted in starts)

        found = described(await self.app.wait_for(PATH, has_caught_up))
        assert found == expected, f"the reported offsets and sizes are {found}, not {expected}"

    # -- reading -----------------------------------------------------------------------------------------------------
    def readers(self):
        """Return the functions that read records, each with the condition that its records meet."""
        partition, user = self.some_partition(), self.random.choice(USERS)
        since = self.random.choice([self.now, *(record.stored_at for record in self.log.records)])
        time = datetime.fromtimestamp(since // 1000, UTC).strftime("time:%Y-%m-%dT%H:%M:%SZ")
        tail = self.log.partitions[partition].records[-3:]
        return [
            (partial(self.read_pages, ""), lambda one: True),
            (partial(self.read_pages, f"key={user}"), lambda one: one.key == user and not one.is_erased),
            (partial(self.read_pages, f"from={time}"), lambda one: one.stored_at >= since),
            (partial(self.read_page, f"{PATH}/{partition}/records?from=tail:3"), lambda one: one in tail),
            (partial(self.read_page, f"/broker/consume/{TOPIC}/new/{partition}?"), lambda one: one.partition == partition),
            (self.export, lambda one: not one.is_erased),
        ]

    async def read_page(self, target):
        response = await self.app.request("GET", f"{target}&limit=10000&max_bytes=16000000")
        return response.status, response.json().get("messages", [])

    async def read_pages(self, query):
        messages, cursor = [], {}
        while True:
            target = f"{PATH}/records?limit={self.random.choice([7, 100, 1000])}&{query}"
            response = await self.app.request("GET", target, headers=wire.TOKEN | cursor)
            page = response.json()
            messages += page.get("messages", [])
            if not page.get("truncated"):
                return response.status, messages
            cursor = {"last-event-id": page["next_cursor"]}

    async def export(self):
        response = await self.app.request("GET", f"{PATH}/export?raw=1")
        if response.status != 200:
            return response.status, []
        return 200 if response.is_complete else "aborted", response.lines()

    async def read(self):
        reader, condition = self.random.choice(self.readers())
        await self.check_reader(reader, condition)

    async def check_reader(self, reader, condition):
        self.note(" ", name_of(reader))
        status, messages = await reader()
        expected = [record.as_read for record in self.log.records if condition(record)]
        found = sorted(map(as_read, messages), key=lambda one: one[0])  # a stable sort keeps each partition's order
        assert status == 200, f"a read got {status}"
        assert found == expected, f"a read returned {summary(found)}, not {summary(expected)}"

    async def subscribe(self):
        expected = [record.as_read for record in self.log.records]
        url = (await self.api("POST", "/tickets", {"url": f"{PATH}/records"}))["url"]

        def has_all(response):
            return response.body.count(b"\ndata:") >= len(expected) and response.body.endswith(b"\n\n")

        response = await self.app.request("GET", url, headers={"accept": "text/event-stream"}, until=has_all)
        assert response.status == 200 and sorted(map(as_read, response.events())) == expected

    async def aggregate(self):
        result = await self.api("POST", "/broker/query", {"query": f"{TOPIC} group by user"})
        users = [record.key for record in self.log.records if not record.is_erased]
        assert {one["group"]["user"]: one["count"] for one in result["aggregates"]} == {one: users.count(one) for one in users}

    async def seek_group(self):
        end = await self.api("GET", f"/broker/topics/{TOPIC}/records", **{"from": "latest"})
        body = {"topic": TOPIC, "to": "tail:2", "end_cursor": end["next_cursor"]}
        key = f"seek-{next(self.app.numbers)}"
        seek = partial(self.client.api, "POST", "/broker/groups/auditor/reset", body, idempotency_key=key, repeatable=True)
        reset = (await seek()).json()
        assert (await seek()).json() == reset | {"duplicate": True}  # as after a lost response
        positions = [max(partition.start, partition.end - 2) for partition in self.log.partitions]
        assert [one["next_offset"] for one in reset["partitions"]] == positions, reset
        lag = sum(min(2, len(partition.records)) for partition in self.log.partitions)
        groups = await self.api("GET", "/broker/groups", topic=TOPIC)
        assert [one["lag"] for one in groups["groups"] if one["group"] == "auditor"] == [lag], groups
        assert (await self.api("GET", "/broker/groups/auditor"))["lag"] == lag
        await self.api("DELETE", "/broker/groups/auditor")

    async def receive(self):
        """Receive and acknowledge records until the queue is empty."""
        messages = []
        while True:
            response = await self.app.request("POST", f"{QUEUE}/receive?limit={self.random.choice([1, 20, 1000])}")
            page = response.json()
            if not page.get("messages") and not page.get("incomplete"):
                return response.status, messages
            if receipts := [message["receipt"] for message in page["messages"]]:
                assert (await self.app.request("POST", f"{QUEUE}/ack", {"receipts": receipts})).status in (200, 404, 409)
            messages += page["messages"]
            self.acknowledged.update((message["partition"], message["offset"]) for message in page["messages"])

    async def drain(self):
        due = {one for one in self.log.records if not one.is_erased and (one.partition, one.offset) not in self.acknowledged}
        await self.check_reader(self.receive, due.__contains__)

    async def read_while_deleting(self):
        """Let records disappear during a read. It may miss them or fail as documented, and later reads must be exact."""
        if self.random.random() < 0.5:
            await self.drain()  # so that a receive reads the partitions of the new batch
        partition, user = (await self.produce_batch())[0].partition, self.random.choice(USERS)
        reader = self.random.choice([self.receive, self.receive, self.random.choice(self.readers())[0]])
        kind = self.random.choice(["empty", "empty", "empty", "trim", "erase", "delete"])
        self.note(" ", name_of(reader), "while:", kind)
        before, results = list(self.log.records), {}
        allowed = {record.as_read for record in before}

        async def read():
            results["read"] = await reader()

        async with trio.open_nursery() as nursery:
            with self.app.time.slow_disk(0.1):  # holds up the first, second or third disk read until after the deletion
                nursery.start_soon(read)
                await trio.sleep(self.random.choice([0.05, 0.05, 0.05, 0.15, 0.25]))
            if kind == "erase":
                erasure = await self.begin_erasure(user)
            elif kind == "delete":
                await self.api("DELETE", PATH)
            else:
                await self.delete_before(partition, self.log.partitions[partition].end if kind == "empty" else None)
        status, messages = results["read"]
        assert status in (200, "aborted", 404 if kind == "delete" else 416), status
        found = list(map(as_read, messages))
        assert len(set(found)) == len(found) and set(found) <= allowed | {record.as_read for record in before}, found
        if kind == "erase":
            await self.wait_until_erased(user, erasure)
        elif kind == "delete":
            await self.create()
        await self.produce_singly(min(partition, len(self.log.partitions) - 1))
        await self.drain()

    async def check(self):
        await self.check_retention()
        await self.check_reader(*self.readers()[0])
        (listed,) = [one for one in (await self.api("GET", "/broker/topics", sizes=1))["topics"] if one["topic"] == TOPIC]
        assert (listed["records"], listed["bytes"]) == (len(self.log.records), sum(one.size for one in self.log.records))
