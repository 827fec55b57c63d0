"""A table of each key's latest record equals a dict folded over the acknowledged records and erasures.

A copy that is built by listing and watching during the writes must equal it too. The model knows nothing of partitions or steps.
The same holds for a query that filters and selects, and for a table that is built from that query's output topic.
"""

import contextlib
import json
import random
from base64 import b64decode, b64encode

import pytest
import trio

from tests.http.handlers.queues.queue_requests import QUEUE, create, receipts, receive
from tests.streams.erased_keys import frequent_polling  # noqa: F401  (a fixture)
from tests.streams.latest_tables import TABLE, key_in, listing_path, record, rows, send
from tests.streams.stream_requests import put, until_read
from tests.support.soak import short_and_long
from tests.support.three_nodes import change_leader, three_nodes

COMMON_KEYS = [b"ann", b"ann|bob", b"\xff\x00", b"k" * 380, b"k" * 381, b""]
RARE_KEYS = [b"user-%d" % number for number in range(600)]
"""More than fit in one step."""
FILTERED = {
    "source": {"topic": "t"},
    "filter": {"field": "region", "op": "eq", "value": "eu"},
    "transform": {"left_fields": ["n"]},
    "into": TABLE["into"] | {"topic": "eu"},
}


class Reader:
    """Keeps a copy of the table, one request at a time."""

    def __init__(self):
        self.listings = 0
        self._start()

    def _start(self):
        self.copy, self._after, self._since = {}, b"", None
        self.listings += 1

    async def advance(self, client):
        """Send the next request, and return whether the copy was already up to date."""
        if self._after is not None:
            page = await client.get(listing_path(self._after, 40))
            self._since = page["revision"] if self._since is None else self._since
            self.copy |= {key_in(item): b64decode(item["value"]) for item in page["items"]}
            self._after = key_in(page, "next_after")
            return False

        reply = await client.call("GET", f"/kv/latest?watch=1&since={self._since}&limit=200")
        if reply.status == 410:
            self._start()
            return False
        page = reply.json()
        for change in page["changes"]:
            if change["type"] == "put":
                self.copy[key_in(change)] = b64decode(change["value"])
            else:
                self.copy.pop(key_in(change), None)
        is_current, self._since = page["next_since"] == self._since, page["next_since"]
        return is_current


class Run:
    def __init__(self, cluster, seed):
        self.cluster = cluster
        self.random = random.Random(seed)
        self.model = {}
        self.partitions = 2
        self.redriven = 0
        self.readers = [Reader()]

    @property
    def client(self):
        return self.cluster.leader

    async def start(self):
        await put(self.client, "q", TABLE)

    def new_value(self):
        return self.random.choice([None, b"", self.random.randbytes(9), self.random.randbytes(90)])

    def apply(self, key, value):
        if value is None:
            self.model.pop(key, None)
        else:
            self.model[key] = value

    async def write(self):
        """Write a batch, either to the keys' own partitions or all to one."""
        place = self.random.choice([{}, {}, {"partition": self.random.randrange(self.partitions)}])
        keys = self.random.choices(COMMON_KEYS, k=4) + self.random.choices(RARE_KEYS, k=self.random.choice([0, 5, 400]))
        written = [(key, self.new_value()) for key in keys]
        lines = [record(key, value, timestamp_ms=self.random.randrange(1 << 40), **place) for key, value in written]
        await send(self.client, *lines)
        for key, value in written:
            if 0 < len(key) <= 380:
                self.apply(key, value)
        await trio.sleep(self.random.choice([0.002, 0.002, 0.15]))  # log time has a resolution of a millisecond

    async def erase(self):
        key = self.random.choice([*self.model, b"ann"])
        erasure = {"keys": [b64encode(key).decode()], "topics": ["t"], "force": True}  # the queue may not have read its tombstone
        await self.client.post("/broker/erase?encoding=b64", erasure)
        self.model.pop(key, None)

    async def redrive(self):
        jobs = await receive(self.client, "limit=20")
        if jobs:
            await self.client.post(f"{QUEUE}/nack", receipts(jobs))
            await self.write()
            self.redriven += (await self.client.post(f"{QUEUE}/redrive"))["redriven"]

    async def add_partition(self):
        self.partitions += 1
        await self.client.call("PUT", "/broker/topics/t", {"partitions": self.partitions}, ok=200)

    async def pause(self):
        await self.client.post("/streams/q/pause")
        for step in self.random.choices([self.write, self.write, self.erase, self.add_partition], k=3):
            await step()
        await self.client.post("/streams/q/resume")

    async def crash_leader(self):
        await change_leader(self.cluster, crash=True)
        await self.cluster.settle()

    async def transfer_leadership(self):
        await change_leader(self.cluster, crash=False)
        await self.cluster.settle()

    async def add_reader(self):
        self.readers.append(Reader())

    async def check(self):
        """Compare the table and its copies with the model, once the query has applied every record and erasure."""
        await until_read(self.client, "q")
        with contextlib.suppress(trio.TooSlowError), trio.fail_after(5):  # the lag does not count a pending erasure
            while await rows(self.client) != self.model:
                await trio.sleep(0.1)
        assert await rows(self.client) == self.model
        for reader in self.readers:
            while not await reader.advance(self.client):
                pass
            assert reader.copy == self.model


class FilteredRun(Run):
    async def start(self):
        await put(self.client, "q", FILTERED)
        await put(self.client, "copy", {"source": {"topic": "eu"}, "into": {"kv": "copy", "by_record_key": True}})

    def new_value(self):
        value = {"region": self.random.choice(["eu", "eu", "us"]), "n": self.random.randrange(1000)}
        return self.random.choice([None, b"{", *[json.dumps(value).encode()] * 4])

    def apply(self, key, value):
        if value == b"{":
            return
        fields = {} if value is None else json.loads(value)
        super().apply(key, b'{"n":%d}' % fields["n"] if fields.get("region") == "eu" else None)

    async def check(self):
        await super().check()
        with contextlib.suppress(trio.TooSlowError), trio.fail_after(5):
            while await rows(self.client, "copy") != self.model:
                await trio.sleep(0.1)
        assert await rows(self.client, "copy") == self.model


@pytest.mark.slow
@pytest.mark.parametrize("run_class", [Run, FilteredRun])
@short_and_long("seeds", range(1), range(1, 30))
@pytest.mark.all_cases
async def test_the_table_and_its_copies_equal_the_model(seeds, run_class, tmp_path):
    for seed in seeds:
        settings = {"storage__preallocate_bytes": 0, "storage__reserve_bytes": 0, "kv__map_bytes": 64 << 20}
        async with three_nodes(tmp_path / str(seed), **settings) as cluster:
            run = run_class(cluster, seed)
            await create(run.client, partitions=run.partitions)
            await run.write()
            await run.start()

            others = [run.erase, run.redrive, run.add_partition, run.pause, run.add_reader, run.check]
            steps = [*[run.write] * 24, *others * 3, run.crash_leader, run.crash_leader, run.transfer_leadership]
            run.random.shuffle(steps)
            for step in steps:
                await step()
                for reader in run.readers:
                    await reader.advance(run.client)
            await run.check()

            assert run.redriven and len(run.model) > 100
            if run_class is Run:  # with a filter, the erased keys may all be without a row
                assert run.readers[0].listings > 1, "no erasure made a reader list again"
