"""A value that a SQL pipeline passes on arrives unchanged, loses only surplus precision, or its record is dead-lettered."""

from __future__ import annotations

import base64
import datetime
import json
import re
import sys
from decimal import Decimal
from random import Random

import duckdb
import msgspec
import pytest

from ayder.client import Invalid, Message
from ayder.client.sql.inexact_values import Inspection, Loss
from ayder.client.sql.pipeline.lineage import Lineage
from ayder.client.sql.syntax import Parser, query_of
from tests.client.pipes import Pipe

pytestmark = pytest.mark.usefixtures("one_duckdb_thread")
SEEDS = [pytest.param(seed, marks=pytest.mark.soak if seed > 1 else pytest.mark.slow) for seed in range(20)]
encode = msgspec.json.Encoder(decimal_format="number").encode


@pytest.fixture
def pipe(ayder):
    return Pipe(ayder)


def meaning(value):
    """Return a JSON value without its notation: exact numbers, times as instants, and no null fields."""
    if isinstance(value, bytes):
        value = json.loads(value, parse_float=Decimal)
    if isinstance(value, dict):
        return {name: meaning(item) for name, item in value.items() if item is not None}
    if isinstance(value, list):
        return list(map(meaning, value))
    if isinstance(value, str) and (time := re.fullmatch(r"(.{10}[T ])?(\d\d:\d\d:\d\d)(\.\d+)?(.*)", value)):
        return datetime.datetime.fromisoformat((time[1] or "1970-01-01T") + time[2] + time[4].upper()), Decimal(time[3] or 0)
    return (value,) if isinstance(value, bool) else value


def as_converted(value):
    """Return a ``meaning`` without nanoseconds, and with each number of up to 17 digits as the closest double."""
    if isinstance(value, dict):
        return {name: as_converted(item) for name, item in value.items()}
    if isinstance(value, list):
        return list(map(as_converted, value))
    if isinstance(value, Decimal) and len(value.as_tuple().digits) <= 17 and 0 < abs(float(value)) < sys.float_info.max:
        return Decimal(repr(float(value)))
    is_time = isinstance(value, tuple) and len(value) == 2
    return value[0] + datetime.timedelta(microseconds=int(value[1] * 10**6)) if is_time else value


def digits(random, count):
    return random.randrange(1 - 10**count, 10**count)


def time_of(random, places):
    return "23:59:59" + (f".{abs(digits(random, places)):0{places}}" if places else "")


def json_generator(random, depth=0):
    """Return a function that draws values, most of which have one type."""
    pick = random.choice
    days, zones = ["2026-03-01T", "1969-12-31 ", "0001-01-01T", "9999-12-31T", "1500-01-01T"], ["Z", "+05:30", "-08:00", "+0100"]
    scalars = [
        lambda: digits(random, pick([2, 16, 19, 20, 38])),
        lambda: pick([random.random(), 2**53 + 1, 10**40 + 1, "NaN", 0.5]),
        lambda: Decimal(f"{digits(random, pick([3, 15, 16, 17, 30]))}e{pick([-2, -9, -18, -320, 5, 400])}"),
        lambda: pick(days) + time_of(random, pick([0, 3, 6, 7, 9, 12])) + pick(zones),
        lambda: pick(days) + time_of(random, pick([0, 6, 9])),
        lambda: time_of(random, pick([0, 6, 9])),
        lambda: pick(["", "007", "é\0\U0001f600", "null", True, 5]),
    ]
    if depth < 2 and random.random() < 0.3:
        inner = json_generator(random, depth + 1)
        return pick([lambda: [inner(), None, inner()], lambda: {pick("ab"): inner()}, lambda: {pick("aA"): inner()}])
    usual = pick(scalars)
    return lambda: usual() if random.random() < 0.95 else pick(scalars)()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("query", ["from SRC where id >= 0", "with c as (from SRC) select unnest(c) from c"])
def test_json_values(pipe, seed, query):
    random = Random(seed)
    fields = {name: json_generator(random) for name in ("_key", "_timestamp", "_value", "json", "position", 'a"b', *"pqrstuvw")}
    values = [{"id": n} | {name: fields[name]() for name in random.sample(list(fields), 2)} for n in range(300)]
    pipe.send(*(Message(encode(value), random.randbytes(2), timestamp_ms=value["id"]) for value in values))
    totals = pipe.run(query, dead_letter=pipe.dead.name)
    written = sorted([*pipe.into.read(), *pipe.dead.read()], key=lambda record: record.timestamp_ms)
    for copy, original in zip(written, pipe.source.read(), strict=True):
        assert copy.key == original.key
        if query.startswith("from"):
            assert meaning(copy.value) == meaning(original.value)
        else:
            assert as_converted(meaning(copy.value)) == as_converted(meaning(original.value))
    assert totals.rows > (150 if query.startswith("from") else 10)


def avro_generator(random, name, depth=0):
    """Return an Avro type, and a function that draws its decoded values."""
    pick = random.choice
    if depth < 2 and random.random() < 0.3:
        kind, draw = avro_generator(random, f"{name}_", depth + 1)
        return pick(
            [
                ({"type": "array", "items": kind}, lambda: [draw(), draw()]),
                ({"type": "map", "values": kind}, lambda: {"k": draw(), "K": draw()}),
                (
                    ["null", {"type": "record", "name": name, "fields": [{"name": "f", "type": kind}]}],
                    lambda: pick([None, {"f": draw()}]),
                ),
            ]
        )
    size, (unit, places) = pick([9, 20, 38, 50]), pick([("millis", 3), ("micros", 6), ("nanos", 9)])
    return pick(
        [
            ("long", lambda: digits(random, 18)),
            ("double", lambda: pick([random.random(), 1e300, "NaN", "-Infinity"])),
            ("bytes", lambda: base64.b64encode(random.randbytes(4)).decode()),
            (["null", "long", "boolean", "string"], lambda: pick([None, 5, True, "5"])),
            (
                {"type": "bytes", "logicalType": "decimal", "precision": size, "scale": 8},
                lambda: Decimal(f"{digits(random, size)}e-8"),
            ),
            ({"type": "long", "logicalType": f"timestamp-{unit}"}, lambda: f"1969-03-01T{time_of(random, places)}Z"),
            ({"type": "long", "logicalType": "time-micros"}, lambda: time_of(random, 6)),
        ]
    )


def register(pipe, fields):
    schema = json.dumps({"type": "record", "name": "Row", "fields": [{"name": name, "type": fields[name]} for name in fields]})
    pipe.client.api("PUT", f"/schemas/{pipe.name}", {"type": "avro", "schema": schema})


def send_encoded(pipe, values):
    operations = [{"produce": {"topic": pipe.name, "json": value, "encode": True}} for value in values]
    pipe.client.api("POST", "/broker/transaction", encode({"operations": operations}))


def check_copy(pipe, values, encoding):
    pipe.client.api("PUT", f"/broker/topics/{pipe.name}/schema", {"name": pipe.name, "encoding": "binary"})
    pipe.into.create(1, schema={"name": pipe.name, "encoding": encoding})
    send_encoded(pipe, values)
    assert pipe.run().rows == len(values)
    copies, originals = (pipe.client.api("GET", f"/broker/topics/{name}/export").body for name in (pipe.into.name, pipe.name))
    assert list(map(meaning, copies.splitlines())) == list(map(meaning, originals.splitlines()))


@pytest.mark.parametrize("seed", SEEDS)
def test_avro_values_are_copied_to_the_same_schema(pipe, seed):
    random = Random(seed)
    fields = {f"f{n}": avro_generator(random, f"R{n}") for n in range(20)}
    register(pipe, {name: kind for name, (kind, _) in fields.items()})
    check_copy(pipe, [{name: draw() for name, (_, draw) in fields.items()} for _ in range(30)], ("json", "binary")[seed % 2])


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["json", "binary"])
def test_protobuf_values_are_copied_to_the_same_schema(pipe, ayder, encoding):
    schema = """syntax = "proto3"; import "google/protobuf/timestamp.proto";
        message Row { uint64 big_n = 1; double d = 2; bytes b = 3; google.protobuf.Timestamp t = 4; map<int32, float> m = 5;
        oneof o { string s = 6; sint64 i = 7; } Row next = 8; }"""
    ayder.api("PUT", f"/schemas/{pipe.name}", {"type": "proto", "schema": schema})
    full = {"big_n": 2**64 - 1, "d": "NaN", "b": "/wA=", "t": "2026-03-01T10:00:05.123456789Z", "m": {"1": 0.1}, "i": -(2**63)}
    check_copy(pipe, [full, {}, {"s": "", "next": full}], encoding)


@pytest.mark.slow
def test_a_new_schema_version_changes_the_types_or_stops_the_pipeline(pipe, ayder):
    def evolve(fields, value):
        return lambda: (register(pipe, fields), send_encoded(pipe, [value]))

    register(pipe, {"id": "int", "n": "int"})
    ayder.api("PUT", f"/broker/topics/{pipe.name}/schema", {"name": pipe.name, "encoding": "binary", "framing": "confluent"})
    send_encoded(pipe, [{"id": 1, "n": 1}])
    changes = evolve({"id": "int", "n": "double"}, {"id": 2, "n": 0.5}), evolve({"id": "int"}, {"id": 3})
    with pytest.raises(Invalid, match='"n"'):
        pipe.follow("from SRC where n > 0", *changes, dead_letter=pipe.dead.name)
    pipe.run()
    assert pipe.output() == [{"id": 1, "n": 1}, {"id": 2, "n": 0.5}, {"id": 3}]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("query", "copied", "passed"),
    [
        ("select a as x, b * 2 as b from s where c > 0", "a", ""),
        ("select * exclude (a) replace (round(b) as b) from s", "c", ""),
        ("select t.a, r.b from s t, (select 1 as b) r", "a", "b"),
        ("from (select 1 as a), s", "bc", "a"),
        ("select coalesce(a, 0), case when b > 0 then [c] end from s", "", "ac"),
        ("with t as (from s) select a, b::int as b from t", "", "a"),
        ("with s as (select a + 1 as a from s) select a from s", "", "a"),
        ("select a from s union all select b from s", "", "ab"),
        ("select x from s, unnest([a]) t(x)", "", "a"),
        ("select x from s t(x)", "", "abc"),
        ("select a as x, x as y, b as z, z + 1 from s", "ab", "a"),
        ("select a as x, [x] from s", "a", "a"),
        ("select s from s", "", "abc"),
        ("select * rename (a as x) from s", "", "abc"),
    ],
)
def test_lineage(query, copied, passed):
    with duckdb.connect(config={"threads": 1}) as connection:
        connection.execute("create table s (a double, b double, c double)")
        lineage = Lineage(query_of(Parser(connection).parse(query)), "s", "abc", connection.sql(f"from ({query})").columns, ())
    assert sorted(lineage.copied.values()) == list(copied)
    assert [name for name in "abc" if lineage.passes_on([name])] == list(passed)


@pytest.mark.slow
def test_declared_decimals_and_text_are_exact(pipe):
    pipe.send(b'{"d":1.000000000000000001,"s":0.10000000000000000001}', b'{"d":1e-19}', b'{"d":100}', b'{"d":1e-999999999}')
    types = {"d": "decimal(20, 18)", "s": "VARCHAR"}
    assert pipe.run("select d + d as d, s from SRC", types=types, dead_letter=pipe.dead.name) == (4, 1, 3)
    assert [record.value for record in pipe.into.read()] == [b'{"d":2.000000000000000002,"s":"0.10000000000000000001"}']


@pytest.mark.slow
def test_a_declared_decimal_reads_text_exactly(pipe):
    prices = [12.5, "1234567890123456.78", "-3", "1e2", "NA", "0.001", "1_0", "NaN"]
    pipe.send(*({"d": price, "card": {"fee": price}} for price in prices))
    types = {"d": "decimal(20,2)", "card.fee": "decimal(20,2)"}
    with pytest.raises(Invalid, match="or as DECIMAL"):
        pipe.run("from SRC where false", group="undeclared")
    assert pipe.run("select d, card.fee + 0 as fee from SRC", types=types, dead_letter=pipe.dead.name) == (8, 4, 4)
    exact = [b"12.50", b"1234567890123456.78", b"-3.00", b"100.00"]
    assert [record.value for record in pipe.into.read()] == [b'{"d":%b,"fee":%b}' % (price, price) for price in exact]


@pytest.mark.slow
def test_a_record_in_a_union_does_not_become_one_of_another_type(pipe, ayder):
    kinds = {"Created": "long", "Deleted": "long", "Named": "string"}
    register(pipe, {"e": [{"type": "record", "name": name, "fields": [{"name": "id", "type": kinds[name]}]} for name in kinds]})
    ayder.api("PUT", f"/broker/topics/{pipe.name}/schema", {"name": pipe.name, "encoding": "binary"})
    pipe.into.create(1, schema={"name": pipe.name, "encoding": "binary"})
    deleted, named = b"\x02\x02", b"\x04\x02a"
    pipe.send(deleted, named)
    pipe.run("select e from SRC", dead_letter=pipe.dead.name)
    assert [record.value for record in pipe.dead.read()] == [deleted]
    pipe.run("select {'Deleted': {'id': 1}} as e from SRC where _offset = 0", group="explicit")
    assert [record.value for record in pipe.into.read()] == [named, deleted]


@pytest.mark.slow
def test_binary_keys_and_values(pipe):
    pipe.send(Message(b"\xfe", b"a"), Message(b"b", b"\xff"), Message(b"{}", "é"), Message(b"\xfd", b"c"))
    pipe.run("select _key, hex(_value) as v from SRC")
    assert [(r.key, bytes.fromhex(r.json()["v"])) for r in pipe.into.read()] == [(r.key, r.value) for r in pipe.source.read()]
    pipe.run(
        "select base64(_key) as k from SRC where typeof(_value) = 'BLOB'",
        into=pipe.dead.name,
        group="other",
        types={"_value": "blob"},
    )
    assert [base64.b64decode(record.json()["k"]) for record in pipe.dead.read()] == [r.key for r in pipe.source.read()]


@pytest.mark.slow
def test_a_late_field_does_not_replace_the_key_in_a_filter(pipe):
    for values in ([{"n": 1}], [{"n": 2, "_key": "other"}, {"n": 3}]):
        pipe.send(*(Message(value, "k") for value in values))
        pipe.run("from SRC where _key = 'k'", dead_letter=pipe.dead.name)
    assert (pipe.output(), len(list(pipe.dead.read()))) == ([{"n": 1}, {"n": 3}], 1)


@pytest.mark.slow
def test_a_reference_record_that_cannot_be_checked_is_not_rounded(pipe, ayder):
    ayder.topic(f"{pipe.name}_rates").send(b'{"n":1,"rate":1.000000000000000001,"other":1e99999999999999999999}')
    pipe.send({"n": 1})
    with pytest.raises(Invalid, match=r"_rates.*cannot be checked"):
        pipe.run("select rate from SRC join SRC_rates using (n)")


@pytest.mark.slow
def test_an_inexact_value_of_a_reference_topic_is_not_passed_on(pipe, ayder):
    ayder.topic(f"{pipe.name}_rates").send(b'{"n":1,"rate":1.000000000000000001}')
    pipe.send({"n": 1})
    with pytest.raises(Invalid, match=r"'rate'.*would change"):
        pipe.run("from SRC join SRC_rates using (n)")
    assert pipe.run("select n * rate as cost from SRC join SRC_rates using (n)").rows == 1


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "value", "loss"),
    [
        ("double", "0.10000000000000001", Loss.NOTATION),
        ("double", "1.10000000000000009", Loss.NOTATION),
        ("double", "36028797018963968", Loss.NOTATION),
        ("double", "4.9406564584124654e-324", Loss.NOTATION),
        ("json", "9.9999999999999992e+22", Loss.NOTATION),
        ("double", "0.12345678901234567", Loss.LAST_DIGITS),
        ("double", "1.000000000000000001", Loss.VALUE),
        ("double", "9007199254740993", Loss.VALUE),
        ("double", "9007199254740993.0", Loss.VALUE),
        ("double", "1e400", Loss.VALUE),
        ("double", "1e-400", Loss.VALUE),
        ("timestamp", '"0001-01-01T00:00:00+00:00"', Loss.NOTATION),
        ("timestamp", '"9999-12-31T23:59:59.9999999+00:00"', Loss.NANOSECONDS),
        ("timestamp", '"9999-12-31T23:59:59.9999999-01:00"', Loss.VALUE),
    ],
)
def test_what_a_value_loses(kind, value, loss):
    (inexact,) = Inspection({"a": kind}, f'{{"a":{value}}}'.encode()).inexact
    assert inexact.loss is loss


@pytest.mark.slow
def test_lost_nanoseconds_get_one_warning_for_each_field(pipe, ayder, caplog):
    exact, cut = "2026-03-01T10:00:00.123456789Z", "2026-03-01T10:00:00.123456Z"
    ayder.topic(f"{pipe.name}_rates").send({"n": 1, "since": exact})
    record = encode({"n": 1, "copied": exact, "meta": {"ts": exact}, "x": Decimal("0.10000000000000001")})
    pipe.send(record, record)
    pipe.follow("select copied, meta.ts, since, coalesce(x, 0) as x from SRC join SRC_rates using (n)", lambda: pipe.send(record))
    assert pipe.output() == [{"copied": exact, "ts": cut, "since": cut, "x": 0.1}] * 3
    assert [re.match(r"field '(.*?)'.* nanoseconds", message)[1] for message in caplog.messages] == ["since", "meta.ts"]


@pytest.mark.slow
def test_an_earlier_statement_reads_the_source_as_a_reference(pipe, caplog):
    pipe.send(b'{"n":1,"rate":1.000000000000000001,"since":"2026-03-01T10:00:00.123456789Z"}')
    pipe.run("create table earlier as from SRC; select e.rate, e.since from SRC join earlier e using (n)")
    about_rate, about_since = caplog.messages
    assert re.search(r"'rate'.*would change", about_rate)
    assert "loses its nanoseconds" in about_since
    assert "declare" not in about_since  # declared types do not apply to a reference


@pytest.mark.slow
def test_a_field_of_a_reference_topic_is_not_mistaken_for_one_of_the_source(pipe, ayder):
    ayder.topic(f"{pipe.name}_rates").send(b'{"n":1,"rate":2,"fee":1.000000000000000001}')
    pipe.send(b'{"n":1,"rate":1.000000000000000001}')
    for query in ("select r.fee from SRC join SRC_rates r using (n)", "with c as (from SRC) select r.rate from c r"):
        with pytest.raises(Invalid, match="would change"):
            pipe.run(query)
    pipe.run("select coalesce(r.rate, 0) as rate from SRC join SRC_rates r using (n)")
    assert pipe.output() == [{"rate": 2}]
