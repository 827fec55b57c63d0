"""A table of each key's latest record, on a topic whose time limit waits for it, and a SQL pipeline that joins it.

A second query by record key filters the topic. It keeps a table of its own, and a third query builds one from its output.
Short-lived queries give records the keys of other accounts, before one of those is erased.
"""

import json
from concurrent.futures import Future
from functools import partial
from hashlib import sha256
from unittest.mock import patch

import trio

from ayder.client import Message
from ayder.client.sql.worker import Worker
from tests.system.aging.application import HALF_HOUR_MS, Feature

NAME = "accounts"
KEYS = [f"account-{number}" for number in range(20)]
MAX_PARTITIONS = 5
LARGE = "large-accounts"
COPY = "large-accounts-copy"


def start_inline(_worker, work):
    """Run DuckDB in the event loop, because virtual time does not wait for the client's own threads."""
    future = Future()
    try:
        future.set_result(work())
    except Exception as error:
        future.set_exception(error)
    return future


class Tables(Feature):
    async def start(self):
        self.rows = {}
        self.secrets = {key: self.new_secret() for key in KEYS}
        self.partitions = 2
        await self.client.topic(NAME).create(self.partitions, retention={"ttl_ms": HALF_HOUR_MS, "keep_unfinished": True})
        await self.client.kv(NAME).keep_latest(NAME)
        await self.client.topic(LARGE).create(2, retention={"ttl_ms": HALF_HOUR_MS, "keep_unfinished": True})
        large = {"filter": {"field": "balance", "op": "contains", "value": "x"}, "transform": {"left_fields": ["balance"]}}
        into = {"kv": LARGE, "topic": LARGE, "by_record_key": True}
        await self.api("PUT", f"/streams/{LARGE}", {"source": {"topic": NAME}, **large, "into": into})
        await self.client.kv(COPY).keep_latest(LARGE)
        await self.write()

    def steps(self):
        erasures = {self.erase: 0.7, self.erase_transfers: 0.3}
        return {self.write: 5, self.fall_behind: 1, self.add_partition: 0.3, **erasures, self.join: 0.4, self.check: 2}

    def new_secret(self):
        return f"balance-{next(self.app.numbers)}-"

    async def write(self):
        messages = []
        for key in self.random.choices(KEYS, k=self.random.randint(1, 10)):
            if self.random.random() < 0.3:
                messages.append(Message(b"", key, tombstone=True))
                self.rows.pop(key, None)
            else:
                balance = f"{self.secrets[key]}{next(self.app.numbers)}" + "x" * self.random.choice([0, 0, 3000])
                self.rows[key] = json.dumps({"balance": balance})
                messages.append(Message(self.rows[key], key))
        await self.client.topic(NAME).send_batch(messages)

    async def fall_behind(self):
        """Let records expire before the query has read them."""
        await self.api("POST", f"/streams/{NAME}/pause")
        await self.write()
        await self.app.pass_time(1)
        if self.random.random() < 0.3:
            await self.app.restart()
        await self.api("POST", f"/streams/{NAME}/resume")
        await self.check()

    async def add_partition(self):
        """Move keys to other partitions. The order between partitions is by log time, so that must advance."""
        self.partitions = min(self.partitions + 1, MAX_PARTITIONS)
        await self.api("PUT", f"/broker/topics/{NAME}", {"partitions": self.partitions})
        await self.app.pass_time(1)
        await self.write()

    async def erase_transfers(self):
        """Erase a payer from a query that keys each transfer by its payee, and that may have been deleted."""
        name = f"transfers-{next(self.app.numbers)}"
        secrets = {key: self.new_secret() for key in KEYS}
        transfers = [
            {"from": key, "to": self.random.choice(KEYS[:at] + KEYS[at + 1 :]), "note": secrets[key]}
            for at, key in enumerate(KEYS)
        ]
        source, output = self.client.topic(name), self.client.topic(f"{name}.by-payee")
        for topic in (source, output):
            await topic.create(1)
        await source.send_batch([Message(transfer, transfer["from"]) for transfer in transfers])
        await self.api(
            "PUT", f"/streams/{name}", {"source": {"topic": name}, "into": {"topic": output.name, "partition_by": "to"}}
        )
        await self.wait_for_records(output.name, len(transfers))
        if is_deleted := self.random.random() < 0.5:
            await self.api("DELETE", f"/streams/{name}")

        await self.api("PUT", "/broker/erase/outputs", {"topic": output.name, "person": []})  # its rows keep their owners
        assert (await self.api("GET", "/broker/erase/outputs"))["outputs"] == []
        payer = self.random.choice(transfers)["to"]
        erasure = await self.client.erase(payer, name)
        await self.app.erasure_began()
        await self.app.wait_until_erased(erasure.id, [secrets[payer].encode()])
        kept = [record.json() async for record in output.read() if not record.is_erased]
        assert kept == [transfer for transfer in transfers if transfer["from"] != payer]
        if not is_deleted:
            await self.api("DELETE", f"/streams/{name}")
        for topic in (source, output):
            await topic.delete()

    async def erase(self):
        key = self.random.choice(KEYS)
        erasure = await self.api("POST", "/broker/erase", {"keys": [key], "topics": [NAME], "force": True})
        await self.app.erasure_began()
        self.rows.pop(key, None)
        secret, self.secrets[key] = self.secrets[key], self.new_secret()
        await self.app.wait_until_erased(erasure["id"], [secret.encode()])
        await self.check()

    async def join(self):
        """Look every key up through one pipeline, directly after each of several changes."""
        name = f"lookups_{next(self.app.numbers)}"
        source, output = self.client.topic(name), self.client.topic(f"{name}.out")
        for topic in (source, output):
            await topic.create(1)
        query = f"select account, sha256(a._value) as digest from {name} left join kv.{NAME} a on account = a._key"

        with patch.object(Worker, "start", start_inline):
            async with self.app.connect() as client, trio.open_nursery() as nursery:
                nursery.start_soon(partial(client.sql_into, query, into=output.name, group=name, person=[]))
                expected = []
                for change in (self.write, self.random.choice([self.erase, self.app.restart]), self.write):
                    await change()
                    await source.send_batch([{"account": key} for key in KEYS])
                    digests = {key: sha256(row.encode()).hexdigest() for key, row in self.rows.items()}
                    expected += [{"account": key, "digest": digests.get(key)} for key in KEYS]
                    await self.wait_for_records(output.name, len(expected))
                nursery.cancel_scope.cancel()

        assert [record.json() async for record in output.read()] == expected
        for topic in (source, output):
            await topic.delete()
        for key in (f"{name}/{name}", f"{name}/{name}/kv.{NAME}"):
            await self.client.kv("ayder.sql").delete(key)

    async def wait_for_records(self, topic, count):
        await self.app.wait_for(f"/broker/topics/{topic}", lambda info: info["partitions"][0]["high_watermark"] >= count)

    async def check(self):
        for name in (NAME, LARGE, COPY):
            status = await self.app.wait_for(f"/streams/{name}", lambda status: status["state"] == "failed" or not status["lag"])
            assert status["state"] == "running", f"a table's query failed: {status}"
        assert {entry.key: entry.text async for entry in self.client.kv(NAME).items()} == self.rows
        large = {key: json.loads(row) for key, row in self.rows.items() if "x" in row}
        for name in (LARGE, COPY):
            assert {entry.key: entry.json() async for entry in self.client.kv(name).items()} == large
