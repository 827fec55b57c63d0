"""A table of each key's latest record that stores Avro and Protobuf values as JSON."""

import pytest

from ayder.schemas.errors import SpecRefused
from ayder.streams.continuous.spec import read_stream
from tests.schemas import orders
from tests.streams.latest_tables import TABLE, TOMBSTONE, record, rows, send
from tests.streams.stream_requests import put, until_read
from tests.support.in_process import running

DECODED = TABLE | {"into": TABLE["into"] | {"decoded": True}}
AVRO = b"\x02\x06tea"
JSON = b'{"id":1,"item":"tea"}'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "schema", "framing", "value"),
    [
        ("avro", orders.V1, "none", AVRO),
        ("avro", orders.V1, "confluent", b"\0\0\0\0\1" + AVRO),
        ("proto", orders.PROTO, "none", b"\x08\x01\x12\x03tea"),
    ],
    ids=["avro", "framed", "protobuf"],
)
async def test_values_are_decoded_with_the_topics_schema_and_tombstones_delete(kind, schema, framing, value):
    async with running() as client:
        await orders.put(client, "order", schema, kind=kind)
        await client.post("/broker/topics", {"name": "t", "schema": {"name": "order", "encoding": "binary", "framing": framing}})
        await send(client, record(b"a", value), record(b"b", value), record(b"b", value, headers=TOMBSTONE))
        assert "warnings" not in await put(client, "s", DECODED)
        await until_read(client, "s")
        assert await rows(client) == {b"a": JSON}
        assert (await put(client, "s", DECODED))["created"] is False


async def test_a_value_that_cannot_be_decoded_still_replaces_the_row():
    source = {"topic": "t", "decode": {"type": "avro", "schema_text": orders.V1}}
    async with running() as client:
        await send(client, record(b"a", AVRO), record(b"b", AVRO), record(b"b", b"\xff"), record(b"c", None))
        await put(client, "s", DECODED | {"source": source})
        status = await until_read(client, "s")
        assert await rows(client) == {b"a": JSON, b"b": b"\xff"}
        assert status["undecodable"] == 1
        assert "stored unchanged" in status["warnings"][-1]


@pytest.mark.parametrize(
    ("part", "path"),
    [({"into": {"topic": "out", "decoded": True}}, "into.decoded"), ({"skip_tombstones": True}, "skip_tombstones")],
)
def test_options_that_do_not_apply_are_rejected(part, path):
    with pytest.raises(SpecRefused, match=path):
        read_stream(TABLE | part)
