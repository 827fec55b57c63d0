"""The recipe for change data capture: a hook with keys, a filter by record key, and a sink that applies its deletions."""

import json
from functools import partial
from urllib.parse import unquote

import trio

from tests.support.ports import free_ports
from tests.system.aging import wire
from tests.system.aging.application import Feature
from tests.system.aging.features.webhooks import is_drained
from tests.system.aging.nodes import ENTRY
from tests.system.hops.changes import Customers

SECRET = "whsec_dGhlIHNlY3JldCBvZiB0aGUgbWlycm9yIGhvb2tz"
SOURCE = "mirror.changes"
NAME = "mirror"
QUEUE = f"/broker/queue/{NAME}/copy"
FILTER = [{"field": "__deleted", "op": "eq", "value": "false"}, {"field": "region", "op": "eq", "value": "eu"}]


class Mirror(Feature):
    async def configure(self, nodes):
        self.source = Customers(self.random, size=12)
        self.copy = {}
        (port,) = free_ports(1)
        serve = partial(wire.serve, self.receive, with_headers=True)
        await self.app.nursery.start(partial(trio.serve_tcp, serve, port, host="127.0.0.1"))
        (nodes.directory / "mirror-secret").write_text(SECRET)
        secret = f'secret_files = ["{nodes.directory / "mirror-secret"}"]\n'
        nodes.settings["auth.insecure_dev"] = "true"
        nodes.toml += f'[[webhooks.in]]\nname = "{NAME}"\ntopic = "{SOURCE}"\nscheme = "url"\nkey_fields = ["id"]\n{secret}'
        nodes.toml += f'[[webhooks.out]]\ntopic = "{NAME}"\ngroup = "copy"\nurl = "http://127.0.0.1:{port}/"\n'
        nodes.toml += f'key_header = "X-Key"\n{secret}'

    async def start(self):
        for topic in (SOURCE, NAME):
            await self.client.topic(topic).create(2, retention={"max_bytes": 4000})
        await self.api("PUT", QUEUE, {"order": "key", "backoff_ms": []})  # a backoff would wait for log time
        into = {"kv": NAME, "topic": NAME, "by_record_key": True}
        definition = {"source": {"topic": SOURCE}, "filter": FILTER, "transform": {"left_fields": ["id", "name"]}, "into": into}
        await self.api("PUT", f"/streams/{NAME}", definition)

    def steps(self):
        return {self.change: 4, self.restart_during_changes: 0.3, self.erase_an_undelivered_deletion: 0.3}

    def receive(self, body, headers):
        key = unquote(headers[b"x-key"].decode())
        if b"ayder-tombstone" in headers:
            self.copy.pop(key, None)
        else:
            self.copy[key] = json.loads(body)
        return 200

    async def send(self, *events):
        for event in events:
            # Like the rows of Debezium's snapshot, all the events of one call have the same id.
            headers = {"ce-source": "/debezium/postgresql/shop", "ce-id": str(len(self.app.history))}
            body = json.dumps({**event, "sequence": next(self.app.numbers)}).encode()
            response = await self.app.request("POST", f"/hooks/{NAME}/{SECRET}", body, node=ENTRY, headers=headers)
            assert response.status == 200, response

    async def change(self):
        await self.send(*(event for _ in range(self.random.randint(1, 4)) for event in self.source.change()))
        await self.check()

    async def restart_during_changes(self):
        await self.send(*self.source.change())
        await self.app.restart()
        await self.check()

    async def erase_an_undelivered_deletion(self):
        await self.send(self.source.write(0, "eu"))
        await self.check()
        await self.api("POST", f"{QUEUE}/pause")
        await self.send(self.source.delete(0))
        await self.wait_for_query()
        erasure = await self.api("POST", "/broker/erase", {"keys": ["0"], "topics": [SOURCE], "force": True})
        assert f"by group 'copy' of topic '{NAME}';" in " ".join(erasure["warnings"])
        await self.app.erasure_began()
        await self.app.wait_until_erased(erasure["id"])
        del self.copy["0"]  # as the warning advises
        await self.api("POST", f"{QUEUE}/resume")
        await self.check()

    async def wait_for_query(self):
        status = await self.app.wait_for(f"/streams/{NAME}", lambda status: status["state"] == "failed" or not status["lag"])
        assert status["state"] == "running", f"the mirror's query failed: {status}"

    async def check(self):
        await self.wait_for_query()
        await self.app.wait_for(QUEUE, is_drained)
        assert {entry.key: entry.json() async for entry in self.client.kv(NAME).items()} == self.source.european
        assert self.copy == self.source.european
