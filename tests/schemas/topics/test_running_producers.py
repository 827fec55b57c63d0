"""Producers of an earlier or a later version, and deletions, keep working in a topic with a schema."""

import base64

import pytest

from ayder.schemas.codecs import compiled
from ayder.schemas.errors import Undecodable
from ayder.schemas.protobuf.codec import ProtobufCodec
from tests.schemas.evolving_topic import ORDER, PRICED, SOLD, SWAPPED, check_every_path, create, send
from tests.schemas.orders import put as register
from tests.schemas.orders import put_while_pinned, record
from tests.streams import latest_tables
from tests.streams.stream_requests import put, until_read
from tests.support.in_process import running

PROTO = 'syntax = "proto3"; message Order { int64 qty = 1; int64 cents = 2; }'
WITH_NOTE = record(("qty", "long"), ("cents", "long"), ("note", ["null", "string"], None))


async def test_binary_avro_of_an_earlier_version_is_accepted_while_readers_can_convert_it():
    async with running() as client:
        await create(client, PRICED)
        old = await send(client, ORDER)
        await register(client, "s", WITH_NOTE)
        stored = [old, await send(client, old), await send(client, ORDER | {"note": "new"})]
        await check_every_path(client, stored, [ORDER | {"note": note} for note in (None, None, "new")])
        await client.post("/broker/topics/t/produce", old[:1], ok=422)

        await client.call("PUT", "/broker/topics/t/schema", {"name": "s", "encoding": "binary", "version": 2}, ok=200)
        await client.post("/broker/topics/t/produce", old, ok=422)


@pytest.mark.parametrize(
    ("setting", "status"), [({}, 409), ({"version": 1}, 200), ({"framing": "confluent"}, 200), ({"encoding": "json"}, 200)]
)
async def test_a_version_that_would_misread_a_producer_needs_a_pinned_topic(setting, status):
    async with running() as client:
        await create(client, PRICED, **setting)
        response = await register(client, "s", SWAPPED, ok=status)
        assert ("pin it to version 1" in str(response)) == (status == 409)


async def test_a_version_that_reads_values_as_the_latest_one_does_needs_no_pinned_topic():
    async with running() as client:
        await create(client, PRICED)
        await put_while_pinned(client, "s", SWAPPED)
        await register(client, "s", record(("cents", "long", 0), ("qty", "long", 0)))
        await register(client, "s", record(("qty", "long", 0), ("cents", "long", 0)), ok=409)


@pytest.mark.parametrize("framing", ["none", "confluent"])
@pytest.mark.parametrize("encoding", ["json", "binary"])
@pytest.mark.parametrize(("kind", "schema"), [("avro", PRICED), ("proto", PROTO)], ids=["avro", "proto"])
async def test_an_empty_tombstone_is_accepted_and_never_decoded(kind, schema, encoding, framing):
    async with running() as client:
        await create(client, schema, kind, encoding=encoding, framing=framing)
        live = await send(client, ORDER)
        tombstone = {"topic": "t", "key": "a", "value": "", "headers": latest_tables.TOMBSTONE}
        await client.post("/broker/topics/t/produce?key=a&tombstone=1", b"")
        await client.post("/broker/topics/t/produce?key=a&tombstone=1", b"null")
        await latest_tables.send(client, latest_tables.record(b"a", live), latest_tables.record(b"a", None))
        await client.post("/broker/transaction", {"operations": [{"produce": tombstone | {"encode": True}}]})
        await client.call("PUT", "/schedules/s", tombstone | {"cron": "0 0 1 1 *"}, ok=200)
        await client.post("/schedules/s/run")
        await client.post("/broker/topics/t/produce?key=a&tombstone=1", b"\xff", ok=422)

        [result] = (await client.post("/broker/query", {"query": "t select avg(qty) as mean"}))["aggregates"]
        assert (result["count"], result["mean"]) == (2, 3)
        decoded = await client.post("/broker/topics/t/decode", {"values_b64": [""], "positions": [[0, 1]]})
        assert "tombstone" in decoded["values"][0]["error"]


@pytest.mark.parametrize("into", [{}, {"by_record_key": True}])
async def test_a_filter_keeps_unknown_protobuf_fields(into):
    value = b"\x08\x03\x1a\x07fragile"
    async with running() as client:
        await create(client, PROTO, "proto")
        await client.post("/broker/topics", {"name": "out", "partitions": 1, "schema": {"name": "s", "encoding": "binary"}})
        await client.post("/broker/topics/t/produce?key=a", value)
        await put(client, "q", SOLD | {"into": {"topic": "out", **into}})
        await until_read(client, "q")
        [copy] = (await client.get("/broker/topics/out/records?encoding=b64"))["messages"]
        assert base64.b64decode(copy["value_b64"]) == value


@pytest.mark.parametrize("name", ["qty", "QTY"])
@pytest.mark.parametrize("quote", ["", '"'])
async def test_a_protobuf_integer_keeps_its_digits(name, quote):
    codec = ProtobufCodec(await compiled(PROTO), encoding="json", field_aliases={"qty": ["QTY"]})

    def read(text):
        return codec.decode(f'{{"{name}":{quote}{text}{quote}}}'.encode())["qty"]

    for text in ("9223372036854775807.0", "9.223372036854775807e18", "92233720368547758070E-1"):
        assert read(text) == 2**63 - 1
    for text in ("9007199254740992.5", "1.00000000000000001", "1e400"):
        with pytest.raises(Undecodable):
            read(text)
