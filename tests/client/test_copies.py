"""A copy of a whole record has its producer's headers and the branches of its unions, in every way that a record is copied."""

import io
import itertools
import json
import random

import fastavro
import pytest

from ayder.client import Invalid, Message
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow]

TRACE = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
PRODUCERS = TRACE | {"type": "order.paid", "city": "Köln", "content-type": "application/json", "ayder-schedule": "nightly"}
OF_THE_ORIGINAL = {
    "ayder-deliver-after-ms": "1",
    "ayder-deliver-at": "2020-01-01T00:00:00Z",
    "ayder-dead-reason": "old",
    "ayder-late-topic": "old",
    "sql-source": "old 0 0",
    "sql-error": "old",
}
KEPT = {"field": "n", "op": "ge", "value": 0}
_names = (f"copies{number}" for number in itertools.count())


def query(into=(), **parts):
    def run(ayder, source, output):
        body = {"source": {"topic": source}, "filter": KEPT, "into": {"topic": output, **dict(into)}, **parts}
        ayder.api("PUT", f"/streams/{output}", body)
        status = wait_for(lambda: ended(ayder.api("GET", f"/streams/{output}").json()))
        ayder.api("DELETE", f"/streams/{output}")
        assert status["state"] == "running", status

    return run


def ended(status):
    return status if status["lag"] == 0 or status["state"] == "failed" else None


def pipeline(statement, **options):
    return lambda ayder, source, output: ayder.sql_into(
        statement.format(source), into=output, group=output, follow=False, **options
    )


def late_records(ayder, source, output):
    window = {"type": "tumbling", "size_ms": 1000, "time_field": "n"}
    query({"topic": f"{output}.counts", "late": output}, window=window)(ayder, source, output)


def pipeline_dead_letters(ayder, source, output):
    pipeline("select error('no') as n from {}", dead_letter=output)(ayder, source, f"{output}.rows")


CONVERTING = {
    "filter": query(),
    "partition_by": query({"partition_by": "n"}),
    "by record key": query({"by_record_key": True}),
    "pipeline": pipeline("select * from {} where n >= 0"),
    "pipeline with a key": pipeline("select *, n::text as _key from {}"),
    "pipeline by record key": pipeline("from {}", by_record_key=True),
}
COPIES = CONVERTING | {"late records": late_records, "dead letters": pipeline_dead_letters}
NEW_RECORDS = {
    "fields": query(transform={"left_fields": ["n"]}),
    "fields by record key": query({"by_record_key": True}, transform={"left_fields": ["n"]}),
    "pipeline with another field": pipeline("select *, 1 as more from {}"),
}


def last_headers(ayder, way, headers, schema=None):
    source, output = next(_names), next(_names)
    ayder.topic(source).create(1)
    ayder.topic(output).create(1, schema=schema)
    ayder.topic(source).send_batch([Message({"n": 1_000_000}, "bob"), Message({"n": 1}, "ann", headers)])
    way(ayder, source, output)
    return dict(list(ayder.topic(output).read())[-1].headers)


def without_labels(headers):
    """Leave out the headers that the way itself has added."""
    labels = ("ayder-late-", "ayder-first-written", "ayder-owner", "sql-")
    return {name: value for name, value in headers.items() if not name.startswith(labels) or value.startswith("old")}


@pytest.mark.all_cases
@pytest.mark.parametrize("way", COPIES)
def test_a_copy_has_its_producers_headers(ayder, way):
    assert without_labels(last_headers(ayder, COPIES[way], PRODUCERS | OF_THE_ORIGINAL)) == PRODUCERS


@pytest.mark.parametrize("way", COPIES)
def test_a_record_with_the_most_headers_can_be_copied(ayder, way):
    headers = {f"h{number}": "x" * 4000 for number in range(64)}
    assert without_labels(last_headers(ayder, COPIES[way], headers)) == headers


@pytest.mark.parametrize("way", NEW_RECORDS)
def test_a_row_with_other_fields_has_only_the_trace_context(ayder, way):
    assert without_labels(last_headers(ayder, NEW_RECORDS[way], PRODUCERS)) == TRACE


@pytest.mark.parametrize("way", CONVERTING)
def test_a_copy_that_becomes_binary_is_not_called_json(ayder, way):
    schema = register(ayder, record("Row", n="long")) | {"encoding": "binary"}
    assert PRODUCERS.keys() - last_headers(ayder, CONVERTING[way], PRODUCERS, schema).keys() == {"content-type"}


@pytest.mark.parametrize("way", ["by record key", "pipeline by record key"])
def test_a_deletion_by_record_key_can_be_selected_like_the_copies(ayder, way):
    headers = PRODUCERS | {"ayder-tombstone": "1"}
    assert without_labels(last_headers(ayder, COPIES[way], headers)) == headers


# -- unions ---------------------------------------------------------------------------------------------------------
def record(name, /, **fields):
    return {"type": "record", "name": name, "fields": [{"name": field, "type": type_} for field, type_ in fields.items()]}


def register(ayder, schema, name=None):
    name = name or next(_names)
    ayder.api("PUT", f"/schemas/{name}", {"type": "avro", "schema": schema})
    return {"name": name}


def entry_schema(order=list):
    """The branches of each union decode to the same JSON. ``order`` rearranges them."""
    amount = order(["int", "long"])
    change = order([record("Deposit", cents=amount), record("Withdrawal", cents=amount)])
    text = order(["string", "bytes", {"type": "enum", "name": "Code", "symbols": ["AAAA"]}])
    either = order(["Deposit", "null", "Withdrawal"])
    history = {"type": "array", "items": either}
    return record("Entry", n="long", change=change, text=text, history=history, by_name={"type": "map", "values": either})


def draw_entry(draw, n):
    """Return a value in Avro JSON."""

    def change():
        return {draw.choice(["Deposit", "Withdrawal"]): {"cents": {draw.choice(["int", "long"]): 5}}}

    text = draw.choice([{"string": "AAAA"}, {"bytes": "\0\0\0"}, {"Code": "AAAA"}])
    return {"n": n, "change": change(), "text": text, "history": [change(), None, change()], "by_name": {"a.b": change()}}


def plain(entry):
    return json.loads(json.dumps(entry).replace(r"\u0000\u0000\u0000", "AAAA"))


def as_binary(schema, entry):
    """Encode a value with fastavro, which takes a named branch as a tuple."""

    def named(value):
        if isinstance(value, list):
            return list(map(named, value))
        if not isinstance(value, dict):
            return value
        name, *_ = value
        if name in ("Deposit", "Withdrawal", "int", "long", "string", "bytes", "Code"):
            return name, value[name].encode() if name == "bytes" else named(value[name])
        return {key: named(item) for key, item in value.items()}

    stream = io.BytesIO()
    fastavro.schemaless_writer(stream, schema, named(entry))
    return stream.getvalue()


@pytest.mark.parametrize("way", CONVERTING)
@pytest.mark.parametrize("between", ["binary", "avro-json", "plain-json"])
def test_a_copy_has_the_branches_of_its_original(ayder, way, between):
    """The records are copied twice. The first have an older version, and the topic in between has its branches in reverse."""
    draw = random.Random(f"{way} {between}")
    source, middle, output = next(_names), next(_names), next(_names)
    schema, reverse = entry_schema(), entry_schema(lambda branches: branches[::-1])
    setting = register(ayder, reverse)
    ayder.topic(source).create(1, schema=setting | {"encoding": "binary", "framing": "confluent"})
    ayder.topic(middle).create(1, schema=register(ayder, reverse) | {"encoding": between})
    ayder.topic(output).create(1, schema=register(ayder, schema) | {"encoding": "binary"})
    entries = [draw_entry(draw, n) for n in range(12)]
    for entry in entries:
        if entry["n"] == 6:
            register(ayder, schema, setting["name"])
        ayder.topic(source).send(ayder.topic(source).encode(plain(entry)), key="k")

    CONVERTING[way](ayder, source, middle)
    CONVERTING[way](ayder, middle, output)
    assert [copy.value for copy in ayder.topic(output).read()] == [as_binary(schema, entry) for entry in entries]


@pytest.mark.parametrize("way", ["filter", "pipeline"])
@pytest.mark.parametrize("output_schema", [None, record("Entry", n="long", change=record("Change", cents="long"))])
def test_an_output_without_the_union_gets_the_decoded_value(ayder, way, output_schema):
    source, output = ayder.topic(next(_names)), ayder.topic(next(_names))
    change = [record("Deposit", cents="long"), record("Withdrawal", cents="long")]
    source.create(1, schema=register(ayder, record("Entry", n="long", change=change)) | {"encoding": "avro-json"})
    output.create(1, schema=output_schema and register(ayder, output_schema))
    source.send({"n": 1, "change": {"Withdrawal": {"cents": 5}}})
    CONVERTING[way](ayder, source.name, output.name)
    assert [copy.json() for copy in output.read()] == [{"n": 1, "change": {"cents": 5}}]


@pytest.mark.parametrize("fields", [{"branches": {"n": "long"}}, {"encode": True, "branches": {"n": {"a": "long"}}}])
def test_branches_that_cannot_apply_are_refused(ayder, fields):
    topic = ayder.topic(next(_names))
    topic.create(1, schema=register(ayder, record("Row", n=["int", "long"])))
    with pytest.raises(Invalid, match="branches"):
        ayder.api("POST", "/broker/transaction", {"operations": [{"produce": {"topic": topic.name, "json": {"n": 1}, **fields}}]})
