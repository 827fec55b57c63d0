"""The value type that comes with a page of records, for the typed reads of clients."""

import base64
import dataclasses

import pytest

from ayder.client import Record
from ayder.kv.state_machine import KvStateMachine
from ayder.storage.interface import KvDamaged
from tests.schemas.evolving_topic import create, send
from tests.schemas.orders import record
from tests.support.in_process import running


@dataclasses.dataclass
class Order:
    count: int = 0


async def received(client, group):
    page = await client.post(f"/broker/queue/t/{group}/receive?encoding=b64")
    [message] = page["messages"]
    return Record("t", 0, 0, 0, b"", base64.b64decode(message["value_b64"]), {}, page.get("value_type", ""))


async def test_only_a_typed_read_fails_while_the_schema_cannot_be_read(monkeypatch):
    def damaged(*_arguments):
        raise KvDamaged("a page is lost")

    async with running() as client:
        await create(client, record(("count", "long", 5)), encoding="plain-json")
        await send(client, b"{}")
        assert (await received(client, "before")).json(Order) == Order(5)

        with monkeypatch.context() as patch:
            patch.setattr(KvStateMachine, "get", damaged)
            job = await received(client, "during")
            assert (await client.get("/broker/topics/t"))["schema"]["name"] == "s"
        assert job.json() == {}
        with pytest.raises(ValueError, match="could not read this topic's schema"):
            job.json(Order)
