"""Avro and Protobuf payloads in queries: framing, unknown fields and field names."""

from __future__ import annotations

import json
import struct
from typing import Any

import pytest

from ayder.schemas.errors import MAY_BE_FRAMED
from tests.schemas.orders import put as register
from tests.support.in_process import Client, running

SOURCE = {"topic": "t", "partition": 0}
PEOPLE = 'syntax = "proto3"; message Person { string name = 1; } message City { string name = 1; }'
CITIES = 'syntax = "proto3"; message City { string name = 1; } message Person { string name = 1; int32 age = 2; }'
PAYMENT = """syntax = "proto3";
message P { string txn_id = 1; string currency_code = 2; Part the_part = 3; message Part { int32 part_no = 1; } }"""
USER_PROTO = 'syntax = "proto3"; message U { int32 id = 1; string name = 2; }'
USER = {"type": "record", "name": "U", "fields": [{"name": "id", "type": "int"}, {"name": "name", "type": "string"}]}


async def rows(client: Client, decode: dict[str, Any], *fields: str, **more: Any) -> Any:
    transform = {"emit_rows": 10, **({"left_fields": fields} if fields else {})}
    body = {"source": {**SOURCE, "decode": decode}, "transform": transform, "explain": True, **more}
    reply = await client.post("/broker/query", body)
    return reply["rows"], [one["reason"] for one in reply["explain"]["undecodable"]]


async def store(client: Client, *values: bytes) -> None:
    """Lines cannot be used, because binary values contain line feeds."""
    for value in values:
        await client.call("POST", "/broker/topics/t/produce?partition=0", value, ok=200)


def framed(number: int, indexes: bytes, name: bytes) -> bytes:
    return struct.pack(">BI", 0, number) + indexes + b"\x0a" + bytes([len(name)]) + name


@pytest.mark.slow
async def test_message_indexes_refer_to_the_writers_schema() -> None:
    """City is the second message in the writer's schema but the first in the reader's."""
    async with running() as client:
        await register(client, "things", PEOPLE, kind="proto", message="Person")
        await register(client, "things", CITIES, kind="proto", message="Person")
        values = [
            framed(1, b"\x00", b"ann"),
            framed(1, b"\x02\x02", b"oslo"),
            framed(2, b"\x00", b"rome"),
            framed(2, b"\x02\x02", b"eve"),
        ]
        await store(client, *values, framed(9, b"\x00", b"bern"), framed(2, b"\x02\x04", b"x"))
        by_id = {"type": "proto", "framing": "confluent", "apply_defaults": True}
        ann, eve, cities = {"name": "ann", "age": 0}, {"name": "eve", "age": 0}, [{"name": "oslo"}, {"name": "rome"}]
        for decode in ({"schema": "things"}, {"schema_text": CITIES}):
            found, refused = await rows(client, {**by_id, **decode})
            assert found == [ann, *cities, eve, {"name": "bern"}]
            assert refused == ["no message has the indexes [2]: the number of messages is 2"]
        found, refused = await rows(client, {**by_id, "schema_text": 'syntax = "proto3"; message City { string name = 1; }'})
        assert [row["name"] for row in found] == ["oslo", "rome", "bern"]
        assert refused[0] == "the value has message type 'Person', which the schema does not define"
        found, _ = await rows(client, {**by_id, "schema": "things", "message": "Person"})
        assert len(found) == 6, "the request names the message of all values"


async def test_protobuf_decoding_ignores_the_id_of_an_avro_schema() -> None:
    async with running() as client:
        await register(client, "user", json.dumps(USER))
        await store(client, framed(1, b"\x00", b"ann"))
        decode = {"type": "proto", "framing": "confluent", "schema_text": PEOPLE}
        assert await rows(client, decode) == ([{"name": "ann"}], [])


async def test_json_with_a_confluent_header() -> None:
    """As the serializer for JSON Schema writes it."""
    async with running() as client:
        await store(client, struct.pack(">BI", 0, 5) + b'{"n":1.50}', b'{"n":2}')
        assert await rows(client, {"type": "json"}) == ([{"n": 2}], [f"not JSON: {MAY_BE_FRAMED}"])
        found, refused = await rows(client, {"framing": "confluent"})
        assert found == [{"n": 1.5}] and "no Confluent header" in refused[0]
        side = {**SOURCE, "decode": {"framing": "confluent"}}
        joined = {"left": side, "right": SOURCE, "on": {"left_key": "n", "right_key": "n"}}
        assert (await client.post("/broker/join", joined))["stats"]["left_scanned"] == 1


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("decode", "known"),
    [
        ({"type": "avro", "schema_text": json.dumps(USER)}, {"id": 2, "name": "Bob"}),
        ({"type": "avro", "schema_text": json.dumps(["null", USER])}, {"id": 2, "name": "Bob"}),
        ({"type": "avro", "schema_text": json.dumps(USER), "writer_schema_text": json.dumps(USER)}, {"id": 2, "name": "Bob"}),
        (
            {"type": "proto", "schema_text": 'syntax = "proto3"; message U { int32 id = 1; string name = 2; }'},
            {"id": 2, "name": "Bob"},
        ),
    ],
    ids=["avro", "union", "writer", "proto"],
)
async def test_a_record_may_have_more_fields_than_its_schema(decode: dict[str, Any], known: Any) -> None:
    async with running() as client:
        deep = "[" * 800 + "]" * 800
        await client.produce("t", b'{"id":2,"name":"Bob","note":%b,"more":{"a":[1]}}' % deep.encode(), b'{"id":"x","name":"y"}')
        found, refused = await rows(client, {**decode, "encoding": "json"})
        assert found == [known] and len(refused) == 1


async def test_an_exact_union_branch_is_preferred_to_one_that_drops_fields() -> None:
    less = {"type": "record", "name": "L", "fields": [{"name": "a", "type": "int"}]}
    more = {"type": "record", "name": "M", "fields": [{"name": "a", "type": "int"}, {"name": "b", "type": ["null", "int"]}]}
    schema = {"type": "record", "name": "R", "fields": [{"name": "u", "type": [less, more]}]}
    async with running() as client:
        await client.produce("t", b'{"u":{"a":1,"b":2},"x":1}', b'{"u":{"a":1}}', b'{"u":{"a":1,"c":3}}')
        found, _ = await rows(client, {"type": "avro", "encoding": "json", "schema_text": json.dumps(schema)})
        assert found == [{"u": {"a": 1, "b": 2}}, {"u": {"a": 1}}, {"u": {"a": 1}}]


@pytest.mark.parametrize("decode", [{"type": "avro", "schema_text": json.dumps(USER)}, {"type": "proto", "schema_text": PEOPLE}])
async def test_json_decoded_as_binary_suggests_setting_the_encoding(decode: dict[str, Any]) -> None:
    async with running() as client:
        await client.produce("t", b'{"id":1,"name":"Ann"}')
        _, refused = await rows(client, {**decode, **({"message": "City"} if decode["type"] == "proto" else {})})
        assert "encoding" in refused[0] and " " in refused[0].split(";")[0]


@pytest.mark.parametrize(
    "decode", [{"type": "avro", "schema_text": json.dumps(USER)}, {"type": "proto", "schema_text": USER_PROTO}]
)
async def test_json_encoding_quirks_are_tolerated(decode: dict[str, Any]) -> None:
    """A byte-order mark, UTF-16 and lone surrogates are accepted, as in plain JSON."""
    value = '{"id":1,"name":"Ann"}'
    async with running() as client:
        await store(
            client, value.encode("utf-8-sig"), value.encode("utf-16"), value.replace("Ann", "\\ud83d").encode(), b"\xff\xfe{"
        )
        found, refused = await rows(client, {**decode, "encoding": "json"}, "name")
        assert found == [{"name": "Ann"}, {"name": "Ann"}, {"name": "\ufffd"}] and len(refused) == 1


# -- names --------------------------------------------------------------------------------------------------------
PROTO_JSON = {"type": "proto", "encoding": "json", "schema_text": PAYMENT}


async def test_fields_keep_the_name_used_in_the_request() -> None:
    async with running() as client:
        await client.produce("t", b'{"txnId":"a","currencyCode":"USD","thePart":{"partNo":7}}', b'{"txn_id":"b"}')
        assert (await rows(client, PROTO_JSON))[0] == [
            {"txnId": "a", "currencyCode": "USD", "thePart": {"partNo": 7}},
            {"txnId": "b"},
        ]
        assert (await rows(client, PROTO_JSON, "txn_id", "the_part.part_no"))[0] == [
            {"txn_id": "a", "the_part.part_no": 7},
            {"txn_id": "b"},
        ]
        assert (await rows(client, PROTO_JSON, "txn_id", "txnId"))[0][1] == {"txn_id": "b", "txnId": "b"}
        chosen = {"field": "txn_id", "op": "eq", "value": "a"}
        assert (await rows(client, PROTO_JSON, "currencyCode", filter=[chosen]))[0] == [{"currencyCode": "USD"}]
        grouped = {"source": {**SOURCE, "decode": PROTO_JSON}, "aggregate": {"group_by": ["txn_id"]}}
        assert [one["group"] for one in (await client.post("/broker/query", grouped))["aggregates"]] == [
            {"txn_id": "a"},
            {"txn_id": "b"},
        ]
        side = {**SOURCE, "decode": PROTO_JSON}
        join = {
            "left": side,
            "right": side,
            "on": {"left_key": "txn_id", "right_key": "txnId"},
            "emit": {"left_fields": ["txn_id"]},
        }
        assert [one["left"] for one in (await client.post("/broker/join", join))["rows"]] == [{"txn_id": "a"}, {"txn_id": "b"}]


async def test_a_protobuf_field_may_have_aliases() -> None:
    async with running() as client:
        await client.produce(
            "t", b'{"txnId":"a"}', b'{"transactionId":"b","x":1}', b'{"TXN":"c","transactionId":"d"}', b'{"txn_id":"e","TXN":"f"}'
        )
        for name in ("txn_id", "txnId"):
            decode = {**PROTO_JSON, "field_aliases": {name: ["txnId", "TXN", "transactionId"], "currencyCode": "currency"}}
            for fields in ((), (name,)):
                assert (await rows(client, decode, *fields))[0] == [{name: one} for one in "abce"]


async def test_an_avro_field_may_have_aliases() -> None:
    user = {**USER, "fields": [{"name": "id", "type": "int", "aliases": ["no"]}, USER["fields"][1]]}
    async with running() as client:
        await client.produce("t", b'{"ID":1,"name":"a"}', b'{"no":2,"name":"b"}', b'{"id":3,"ID":4,"Name":"c"}')
        decode = {"type": "avro", "encoding": "json", "schema_text": json.dumps(user)}
        found, _ = await rows(client, {**decode, "field_aliases": {"id": ["ID", "Id"], "name": ["Name"]}})
        assert found == [{"id": 1, "name": "a"}, {"id": 2, "name": "b"}, {"id": 3, "name": "c"}]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("decode", "expected"),
    [
        ({**PROTO_JSON, "field_aliases": {"txn_id": ["currency_code"]}}, "is the name of another field"),
        ({**PROTO_JSON, "field_aliases": {"nix": ["x"]}}, "has no field 'nix'"),
        ({"type": "avro", "schema_text": json.dumps(USER), "field_aliases": {"id": ["name"]}}, "is the name of another field"),
        ({"type": "avro", "schema_text": json.dumps(USER), "field_aliases": {"nix": ["x"]}}, "no field 'nix'"),
        ({"type": "avro", "schema_text": json.dumps(USER), "field_aliases": {"id": "x"}}, "list of alternative names"),
        ({"type": "avro", "schema_text": '"int"', "field_aliases": {"id": ["x"]}}, "no field 'id'"),
    ],
)
async def test_invalid_aliases_are_rejected(decode: dict[str, Any], expected: str) -> None:
    async with running() as client:
        await client.produce("t", b"{}")
        reply = await client.post("/broker/query", {"source": {**SOURCE, "decode": decode}}, ok=400)
        assert expected in reply["mistakes"][0]["message"]


# -- values that proto3 does not write ----------------------------------------------------------------------------
ORDER = """syntax = "proto3"; enum State { OPEN = 0; PAID = 1; }
message O { string customer = 1; int32 qty = 2; State state = 3; repeated Line order_lines = 4; int64 at = 5;
  optional int32 tip = 6; message Line { int32 pieces = 1; } }"""


UNSET = [
    {"customer": "ann", "qty": 10, "state": "PAID", "orderLines": [{"pieces": 0}, {"pieces": 6}], "at": "5"},
    {"orderLines": [{}]},
]


async def test_a_zero_counts_although_proto3_does_not_write_it() -> None:
    """Otherwise the average of 0 and 10 would be 10, and no order would be open."""
    decode = {"type": "proto", "encoding": "json", "schema_text": ORDER}

    async def groups(client: Client, **aggregate: Any) -> Any:
        body = {"source": {**SOURCE, "decode": decode}, "aggregate": aggregate}
        return (await client.post("/broker/query", body))["aggregates"]

    async with running() as client:
        await client.produce("t", *(json.dumps(one).encode() for one in UNSET))
        measures = [{"op": op, "field": "qty"} for op in ("count", "avg", "min", "last")] + [{"op": "count", "field": "tip"}]
        (found,) = await groups(client, measures=measures)
        assert {name: found[name] for name in ("count_qty", "avg_qty", "min_qty", "last_qty", "count_tip")} == {
            "count_qty": 2, "avg_qty": 5, "min_qty": 0, "last_qty": 0, "count_tip": 0,
        }  # fmt: skip
        assert [one["group"]["state"] for one in await groups(client, group_by=["state"])] == ["PAID", "OPEN"]
        pieces = await groups(client, each="order_lines", measures=[{"op": "avg", "field": "order_lines.pieces", "as": "avg"}])
        assert [one["avg"] for one in pieces] == [2]
        none = {"field": "qty", "op": "lt", "value": 1}
        assert (await rows(client, decode, "customer", "qty", filter=none))[0] == [{"customer": "", "qty": 0}]


async def test_a_key_or_a_time_that_proto3_does_not_write_is_missing() -> None:
    """An order without a customer has an empty string there. It must not match other orders or be dated 1970."""
    decode = {"type": "proto", "encoding": "json", "schema_text": ORDER}
    side = {**SOURCE, "decode": decode}
    async with running() as client:
        await client.produce("t", *(json.dumps(one).encode() for one in UNSET))
        on = {"left_key": "customer", "right_key": "customer"}
        joined = await client.post("/broker/join", {"left": side, "right": side, "on": on, "emit": {"left_fields": ["customer"]}})
        assert joined["stats"]["left_without_key"] == 1 and joined["stats"]["rows"] == 1
        window = {"type": "day", "time_field": "at", "time_unit": "s"}
        assert (await client.post("/broker/query", {"source": side, "window": window}))["stats"]["without_time"] == 1
        missing = {"field": "customer", "op": "missing"}
        assert len((await rows(client, decode, "state", filter=missing))[0]) == 1
