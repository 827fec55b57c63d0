"""A client that erases records in a topic with a size limit while the server is being killed.

Every record has the same size, so the newest ``FITTING`` records must always be present, whether erased or not.
"""

import contextlib
import json

import trio

from tests.system.chaos.http_client import Connection, NotSent, Unanswered
from tests.system.chaos.workload import TYPED

KEYS = ("ann", "ann", "bob", "ann", "eve", "ann", "ann")
VALUE = "v" * 17
FITTING = 10
TOPIC = {"name": "limited", "partitions": 1, "retention": {"max_bytes": FITTING * 20}}
BATCH = "\n".join(json.dumps({"key": key, "value": VALUE}) for key in KEYS).encode()


class ErasingClient:
    def __init__(self):
        self.erased_records_read = 0

    async def run(self, traffic):
        """Produce, erase and read until cancelled."""
        while True:
            await trio.sleep(0.1)
            await traffic.serving.wait()
            async with contextlib.AsyncExitStack() as stack:
                stack.push_async_callback((connection := Connection()).close)
                with contextlib.suppress(NotSent, Unanswered):
                    await self._round(connection, traffic.port)

    async def _round(self, connection, port):
        async def call(method, target, body=b"", headers=None):
            reply = await connection.request(port, method, target, body, headers)
            if reply.status in (503, 504):
                raise Unanswered("the server is starting or busy")
            assert reply.status < 300, reply
            return reply.json

        await call("POST", "/broker/topics", json.dumps(TOPIC).encode())
        await call("POST", "/broker/topics/limited/produce-ndjson?partition=0", BATCH, TYPED)
        await call("POST", "/broker/erase", b'{"keys":["ann"],"topics":["limited"]}')
        messages = (await call("GET", "/broker/topics/limited/0/records?from=earliest&limit=1000"))["messages"]
        assert len(messages) >= min(FITTING, messages[-1]["offset"] + 1), "a record that fits was deleted"
        for message in messages:
            is_erased = KEYS[message["offset"] % len(KEYS)] == "ann"
            assert message["value"] == ("" if is_erased else VALUE), message
            self.erased_records_read += is_erased
