"""Protobuf that is decoded a batch at a time gives exactly what it gives value by value, also if values are damaged."""

import math
from functools import cache
from random import Random

import pytest
import trio

from ayder.schemas.confluent import header_for
from ayder.schemas.decoding import ReadOptions
from ayder.schemas.errors import Undecodable
from ayder.schemas.protobuf.codec import ProtobufCodec
from ayder.schemas.protobuf.descriptors import files_of, message_classes, pool_of
from ayder.schemas.protobuf.protoc import ProtoCompiler
from ayder.streams.fields.expressions import getter, segments
from ayder.streams.machine import Batch
from ayder.streams.queries.query_machine import QueryMachine
from ayder.streams.spec import read_query

IMPORTS = "".join(f'import "google/protobuf/{name}.proto";' for name in ("timestamp", "duration", "wrappers", "struct"))
PROTO3 = f"""syntax = "proto3"; {IMPORTS}
message M {{
  enum Kind {{ NONE = 0; SOME = 1; }}
  message Part {{ int32 part_id = 1; google.protobuf.Timestamp at = 2; double weight = 3; repeated string tags = 4; }}
  message Tree {{ Tree left = 1; sint64 n = 2; }}
  int64 user_id = 1; optional uint64 n = 2; string text = 3; bytes data = 4; float small = 5; double big = 6; bool flag = 7;
  Kind kind = 8; oneof choice {{ string a = 9; Part b = 10; }} int32 dotted = 11 [json_name = "part.part"];
  Part part = 12; repeated Part parts = 13; map<int32, Part> by_id = 14; repeated double numbers = 15; Tree tree = 16;
  google.protobuf.Timestamp at = 17; google.protobuf.Duration took = 18; google.protobuf.FloatValue wrapped = 19;
  google.protobuf.Value any = 20;
}}
message Other {{ string user_id = 1; }}"""
PROTO2 = f"""syntax = "proto2"; {IMPORTS}
message M {{
  enum Kind {{ SOME = 1; MORE = 2; }}
  message Part {{ optional int32 part_id = 1 [default = 1]; extensions 9 to 10; }}
  optional int64 user_id = 1 [default = 1]; required string text = 3; optional Kind kind = 8; optional Part part = 12;
  optional group B = 13 {{ optional double weight = 1; optional google.protobuf.Timestamp at = 2; }}
}}
message Other {{ optional string user_id = 1; }}
extend M.Part {{ optional google.protobuf.Timestamp since = 9; }}"""
PATHS = [
    "user_id", "userId", "n", "text", "data", "small", "big", "flag", "kind", "a", "b", "b.weight", "b.at", "part", "part.part",
    "part.part_id", "part.partId", "part.at", "part.weight", "part.tags", "part.tags.0", "part.[since]", "parts", "parts.0.at",
    "parts.*.weight", "byId.1.weight", "by_id", "numbers", "tree", "tree.n", "tree.left.left.n", "at", "at.seconds", "took",
    "wrapped", "wrapped.value", "any", "absent", "absent.n",
]  # fmt: skip


@cache
def schema_of(text):
    compiled = trio.run(ProtoCompiler().descriptor_set, text)
    files = files_of(compiled)
    return compiled, message_classes(pool_of(files).FindFileByName(files[-1].name))["M"]


def scalar(random, field):
    if field.name == "seconds":
        return random.choices([0, -1, 1_772_400_000, -62_135_596_800, 253_402_300_799, 253_402_300_800], [9] * 5 + [1])[0]
    if field.name == "nanos":
        return random.choices([0, 1, 1000, 120_000_000, 999_999_999, -1, 10**9], [20] * 5 + [1, 1])[0]
    if field.enum_type is not None:
        return random.choice(field.enum_type.values).number
    choices = {
        field.TYPE_STRING: ["", "é"],
        field.TYPE_BYTES: [b"", b"\xff"],
        field.TYPE_BOOL: [False, True],
        field.TYPE_FLOAT: [0.0, -0.0, 0.1, math.inf],
        field.TYPE_DOUBLE: [0.0, -0.0, 0.1, 0.1, 2.0, math.nan],
    }
    return random.choice(choices.get(field.type, [0, 1, 2**31 - 1]))


def fill(random, message, depth=0):
    message.SetInParent()
    for field in message.DESCRIPTOR.fields:
        if random.random() < 0.6 or depth > 3 or (field.name == "took" and random.random() < 0.8):
            continue
        value = getattr(message, field.name)
        if field.message_type is None and field.is_repeated:
            value.append(scalar(random, field))
        elif field.message_type is None:
            setattr(message, field.name, scalar(random, field))
        elif field.message_type.GetOptions().map_entry:
            fill(random, value["k" if field.name == "fields" else 1], depth + 1)
        else:
            fill(random, value.add() if field.is_repeated else value, depth + 1)
    for extension in message.DESCRIPTOR.file.pool.FindAllExtensions(message.DESCRIPTOR):
        fill(random, message.Extensions[extension], depth + 1)
    return message


def damaged(random, value):
    at = random.randrange(len(value) + 1)
    return random.choice([value[:at], value[:at] + random.randbytes(1) + value[at + 1 :], value + value[at:], value * 2])


def at_paths(records, paths):
    return repr([[getter(path)(record) for path in paths] for record in records])


@pytest.mark.slow
@pytest.mark.all_cases
@pytest.mark.parametrize("text", [PROTO3, PROTO2], ids=["proto3", "proto2"])
def test_a_batch_has_the_values_and_the_errors_of_single_payloads(text):
    compiled, message_class = schema_of(text)
    random, decoded = Random(0), 0
    for _ in range(100):
        paths = random.sample(PATHS, random.choice([0, 1, 3, 12]))
        names = [name for path in paths for name in segments(path)]
        needs_default = frozenset(name for name in names if random.random() < 0.5)
        options = ReadOptions(names=frozenset(names), needs_default=needs_default, proto_names=random.random() < 0.3)
        header = random.choice([b"", header_for(7) + b"\0"])
        choice = {"framing": "confluent"} if header else {"message_name": "M"}
        codec = ProtobufCodec(compiled, apply_defaults=random.random() < 0.5, options=options, **choice)
        for _ in range(10):
            payloads = [fill(random, message_class()).SerializePartialToString() for _ in range(random.randint(1, 3))]
            if random.random() < 0.4:
                payloads[-1] = damaged(random, payloads[-1])
            values = [header + payload for payload in payloads]
            try:
                expected = at_paths(map(codec.decode, values), paths)
            except Undecodable:
                expected = None
            records = codec.decode_leading(values, frozenset(map(segments, paths)))
            assert (records and at_paths(records, paths)) == expected, (paths, values)
            decoded += expected is not None
    assert 300 < decoded < 900


@pytest.mark.slow
def test_framed_values_form_a_batch_only_with_the_same_header():
    codec, paths = ProtobufCodec(schema_of(PROTO3)[0], framing="confluent"), frozenset({("userId",)})
    first, other = header_for(1) + b"\0\x08\x05", header_for(1) + b"\2\2\x0a\1x"
    assert codec.decode_leading([first, first], paths) == [{"userId": 5}] * 2
    assert codec.decode_leading([other, other], paths) == [{"userId": "x"}] * 2
    for values in ([first, other], [first, b"\x08\x05"], [b"\x08\x05", first], [first, header_for(1)]):
        assert codec.decode_leading(values, paths) is None


@pytest.mark.slow
def test_a_payload_that_may_exceed_a_limit_is_decoded_by_itself():
    wide = " ".join(f"int32 f{number} = {number};" for number in range(1, 101))
    compiled, _ = schema_of(f'syntax = "proto3"; message M {{ message P {{ {wide} }} repeated P unused = 1; int32 n = 2; }}')
    codec = ProtobufCodec(compiled, apply_defaults=True)
    too_many, many = b"\x0a\0" * 400, b"\x0a\0" * 100
    with pytest.raises(Undecodable):
        codec.decode(too_many)
    assert codec.decode_leading([too_many], frozenset({("n",)})) is None
    assert codec.decode_leading([many] * 9, frozenset({("unused",)})) == [{"unused": codec.decode(many)["unused"]}] * 9


@pytest.mark.slow
@pytest.mark.parametrize(
    "fields", ["M next = 2; google.protobuf.Timestamp at = 3;", "int32 Clear = 2;"], ids=["endless checks", "a method's name"]
)
def test_a_schema_without_columns_is_decoded_value_by_value(fields):
    compiled, _ = schema_of(f'syntax = "proto3"; {IMPORTS} message M {{ int32 n = 1; {fields} }}')
    assert ProtobufCodec(compiled).decode_leading([b"\x08\1"], frozenset({("n",), ("Clear",)})) is None


@pytest.mark.slow
def test_a_query_has_the_same_result():
    compiled, message_class = schema_of(PROTO3)
    random = Random(1)
    values = [fill(random, message_class()).SerializePartialToString() for _ in range(600)]
    measures = [{"op": "sum", "field": "big"}, {"op": "max", "field": "at"}, {"op": "count", "field": "part.weight"}]
    request = read_query({"source": {"topic": "t"}, "aggregate": {"group_by": ["kind", "part.partId"], "measures": measures}})
    batched, single = (ProtobufCodec(compiled, message_name="M") for _ in range(2))
    single.decode_leading = None
    found = []
    for codec in (batched, single):
        run = QueryMachine(request, codec)
        for offset in range(0, len(values), 3):
            assert run.feed(Batch(0, 0, offset, values[offset : offset + 3], [0] * 3)) == 3
        list(run.render_groups())
        found.append((b"".join(run.aggregates.all()), run.scanned, run.matched, run.decoder.undecodable))
    assert found[0] == found[1]
