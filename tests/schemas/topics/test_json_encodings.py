"""An Avro topic's JSON has one meaning, which its encoding names, and which no later setting changes."""

import json
import random
from decimal import Decimal

import pytest

from ayder.model.commands import SetTopicSchema, TopicSchema
from ayder.schemas import registry
from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.errors import Undecodable
from tests.schemas.evolving_topic import COPY, create, exported, send
from tests.schemas.orders import PROTO, record
from tests.schemas.orders import put as register
from tests.streams.stream_requests import produce, put, until_read
from tests.support.clocks import Clocks
from tests.support.in_process import AT_LEVEL_0, running
from tests.support.seeding import SEED
from tests.support.waiting import until

MONEY = {"type": "bytes", "logicalType": "decimal", "precision": 4, "scale": 2}
FIXED_MONEY = {**MONEY, "type": "fixed", "name": "Money", "size": 2}
PRICED = record(("price", MONEY))
PRODUCE = "/broker/topics/t/produce"


async def create_undecided(client, schema=PRICED):
    """Create the topic ``t`` with the encoding ``json``, as 0.14.0 did."""
    await register(client, "s", schema)
    await client.post("/broker/topics", {"name": "t", "partitions": 1})
    await client.node.broker.proposer.execute(SetTopicSchema("t", TopicSchema("s")))


async def set_schema(client, name="s", ok=200, **setting):
    response = (await client.call("PUT", "/broker/topics/t/schema", {"name": name, **setting}, ok=ok)).json()
    return response["schema"]["encoding"] if ok == 200 else response


async def prices(client, decode=None):
    source = {"topic": "t"} | ({"decode": {"type": "avro", **decode}} if decode else {})
    return [
        row["price"] for row in (await client.post("/broker/query", {"source": source, "transform": {"emit_rows": 9}}))["rows"]
    ]


async def test_records_keep_their_meaning_through_every_setting():
    async with running() as client:
        await create_undecided(client)
        await client.post(PRODUCE, {"price": "d"})
        for encoding in ("avro-json", "plain-json", "avro-json"):
            await set_schema(client, encoding=encoding)
            assert await set_schema(client) == await set_schema(client, encoding="json") == encoding
            await client.post(PRODUCE, {"price": "1"})

        expected = [1, 0.49, 1, 0.49]
        assert [row["price"] for row in await exported(client)] == expected
        assert await prices(client) == expected
        assert await prices(client, {"schema": "s", "encoding": "json"}) == expected
        assert await prices(client, {"schema_text": PRICED, "encoding": "json"}) == [1]  # it cannot tell the others apart


@pytest.mark.parametrize("encoding", ["json", "avro-json"])
async def test_a_topic_keeps_its_kind_of_json_through_binary_and_through_no_schema(encoding):
    async with running() as client:
        await create_undecided(client)
        await set_schema(client, encoding=encoding)
        await set_schema(client, encoding="binary")
        assert await set_schema(client) == encoding
        await client.call("DELETE", "/broker/topics/t/schema", ok=200)
        assert await set_schema(client) == encoding


def test_only_the_branch_that_is_taken_can_have_a_decimal_that_reads_as_a_number():
    charge = json.loads(record(("code", MONEY), ("count", "long"))) | {"name": "Charge"}
    note = json.loads(record(("code", "string"), ("count", "string"))) | {"name": "Note"}
    codec = AvroCodec(json.dumps([charge, note]), encoding="json")
    assert codec.decode(b'{"code":"12","count":"many"}') == {"code": "12", "count": "many"}
    with pytest.raises(Undecodable, match="plain-json"):
        codec.decode(b'{"code":"12","count":1}')


@pytest.mark.parametrize("kind", [MONEY, FIXED_MONEY, ["null", MONEY], [MONEY, "long"]])
async def test_a_json_topic_rejects_text_that_reads_as_a_number(kind):
    async with running() as client:
        await create_undecided(client, record(("price", kind)))
        assert await set_schema(client) == "json"
        for text in ("12", "-1.5", "12,50", "12.50", "1e3"):
            reason = (await client.post(PRODUCE, {"price": text}, ok=422))["reason"]
            assert ("plain-json" in reason, "avro-json" in reason) == (True, True), text
        await client.post(PRODUCE, {"price": "\x04\xe2"})
        await send(client, {"price": 0.49})
        assert await prices(client) == [12.5, 0.49]


async def test_a_conversion_may_store_bytes_that_read_as_a_number():
    async with running() as client:
        await create_undecided(client, record(("price", FIXED_MONEY | {"size": 3, "precision": 6, "scale": 0})))
        await register(client, "s", record(("price", FIXED_MONEY | {"size": 1, "precision": 2})), compatibility="none")
        operation = {"produce": {"topic": "t", "json": {"price": "0.49"}, "convert": True}}
        await client.post("/broker/transaction", {"operations": [operation]})
        assert await prices(client) == [0.49]


async def test_a_schedule_whose_value_is_rejected_raises_a_warning(monkeypatch):
    clocks = Clocks().use(monkeypatch)
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await client.call("PUT", "/schedules/fee", {"topic": "t", "cron": "* * * * *", "value": '{"price":"12"}'}, ok=200)
        await create_undecided(client)
        clocks.pass_ms(61_000)
        client.node.schedules.scheduler.wake()
        await until(lambda: list(client.node.schedules.scheduler.warnings()))
        assert "plain-json" in json.dumps(await client.get("/schedules/fee"))


async def test_a_new_topic_has_plain_json_whatever_the_level_was():
    async with running(**AT_LEVEL_0) as client:
        await register(client, "s", PRICED)
        await client.post("/broker/topics", {"name": "t", "schema": {"name": "s"}})
        assert await set_schema(client) == "plain-json"


async def test_protobuf_has_one_kind_of_json():
    async with running() as client:
        await create(client, PROTO, "proto", encoding="plain-json")
        assert await set_schema(client) == "json"
        await set_schema(client, encoding="avro-json", ok=400)
        await register(client, "avro", PRICED)
        assert await set_schema(client, "avro") == "plain-json"


@pytest.mark.parametrize(("encoding", "expected"), [("plain-json", [1]), ("avro-json", [0.49, 1]), ("json", [1])])
async def test_decode_names_the_kind_of_json_in_a_topic_without_a_schema(encoding, expected):
    async with running() as client:
        await register(client, "s", PRICED)
        await produce(client, "t", {"price": "1"}, {"price": "d"})
        for schema in ({"schema": "s"}, {"schema_text": PRICED}):
            assert await prices(client, {**schema, "encoding": encoding}) == expected

        decode = {"type": "avro", "schema": "s", "encoding": encoding}
        await put(client, "copy", COPY | {"source": {"topic": "t", "decode": decode}})
        status = await until_read(client, "copy")
        assert [row["price"] for row in await exported(client, "out")] == expected
        assert ("plain-json" in str(status.get("warnings"))) == (encoding == "json")


@pytest.mark.parametrize("encoding", ["plain-json", "avro-json", "binary"])
async def test_a_write_must_fit_the_precision_but_a_stored_value_need_not(encoding):
    def value(cents):
        data = cents.to_bytes(2, signed=True)
        price = cents / 100 if encoding == "plain-json" else data.decode("latin-1")
        return b"\x04" + data if encoding == "binary" else json.dumps({"price": price}).encode()

    async with running() as client:
        await client.produce("t", value(10_000))
        await register(client, "s", PRICED)
        await set_schema(client, encoding=encoding)
        for cents in (9999, -9999, 10_000, -10_000):
            await client.post(f"{PRODUCE}?partition=0", value(cents), ok=200 if abs(cents) < 10_000 else 422)
        assert await prices(client) == [100, 99.99, -99.99]


@pytest.mark.parametrize("encoding", ["plain-json", "avro-json", "binary"])
async def test_a_stored_default_means_the_number_that_it_spells(encoding, monkeypatch):
    schema = record(("id", "long"), ("price", MONEY, "0.00"), ("fee", [MONEY, "null"], "1.5"))
    async with running() as client:
        await create(client, record(("id", "long")), encoding=encoding, version=1)
        await send(client, {"id": 1})
        await register(client, "s", schema, ok=422)
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(registry, "path_of_number_as_default", lambda _schema: None)
            await register(client, "s", schema)
        assert not (await register(client, "s", schema))["created"]

        await set_schema(client, encoding=encoding)
        await send(client, {"id": 2})
        assert await exported(client) == [{"id": number, "price": 0, "fee": 1.5} for number in (1, 2)]


def test_a_plain_decimal_is_accepted_exactly_if_it_fits():
    draw = random.Random(SEED)
    for _ in range(50):
        precision = draw.randint(1, 40)
        scale = draw.randint(0, precision)
        codec = AvroCodec(json.dumps(MONEY | {"precision": precision, "scale": scale}), encoding="plain-json")
        for _ in range(10):
            digits = draw.choice([-1, 1]) * draw.randrange(10 ** draw.randint(0, precision + 1))
            exponent = draw.randint(-2, 2)
            unscaled, rest = divmod(digits * 10 ** (exponent + 2), 100)
            text = draw.choice(["%se%d", '"%se%d"']) % (digits, exponent - scale)
            if rest or abs(unscaled) >= 10**precision:
                with pytest.raises(Undecodable):
                    codec.decode(text.encode())
            else:
                assert codec.decode(text.encode()) == Decimal(text.strip('"'))


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        (["float", "double"], "0.123456789", 0.123456789),
        (["double", "long"], "9007199254740993", 2**53 + 1),
        (["double", {**MONEY, "precision": 20}], "123456789012345678.91", Decimal("123456789012345678.91")),
        ([MONEY, "string"], '"12.50"', "12.50"),
        (["bytes", "string"], '"ab-d"', "ab-d"),
        ("bytes", '"-_8="', "+/8="),
    ],
)
def test_plain_values_keep_their_digits_and_text(kind, text, expected):
    assert AvroCodec(json.dumps(kind), encoding="plain-json").decode(text.encode()) == expected
