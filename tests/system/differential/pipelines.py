"""SQL statements and their records, as programs in various languages print them. Each case runs one pipeline to its end."""

import json
import re
from datetime import UTC, datetime
from typing import NamedTuple

from ayder.client import AyderError, Client
from ayder.client.testing import running_node
from tests.system.differential.steps import Step

STATEMENTS = [
    "select id, v from {source} where id >= 0",
    "select id, meta.v as v from {source}",
    "select id, coalesce(v, meta.v) as v from {source}",
    "select id, case when id >= 0 then v end as v from {source}",
    "select id, unnest(items) as v from {source}",
    "select id, greatest(v, items[1]) as v from {source}",
    "with paid as (select * from {source} where id >= 0) select id, v from paid",
    "select id, r.v from {source} join {source}_reference r using (id)",
]
"""These give the columns ``id`` and ``v``, so their output topic can have a schema."""
OTHER_STATEMENTS = [
    "select * from {source}",
    "select * from {source} where id = 0 union all select * from {source} where id > 0",
    "select v, {{'was': v}} as wrapped, meta.* from {source}",
    "select id, v::varchar as text from {source}",
    "select id, meta.v as _key from {source}",
    "select * rename (v as w) from {source}",
]
DOUBLES = ["double", "float", ["null", "double"], ["null", "float"], ["null", "long", "double"]]
MILLIS, NANOS = ({"type": "long", "logicalType": f"timestamp-{unit}"} for unit in ("millis", "nanos"))


def _time(random, digits, zones):
    return f'"2026-10-25T02:30:05.{random.randrange(10**digits):0{digits}}{random.choice(zones)}"'


KINDS = {
    "times with nanoseconds": (lambda random: _time(random, 9, ["Z", "+02:00"]), ["string"]),
    "local times with nanoseconds": (lambda random: _time(random, 7, [""]), ["string"]),
    "times with milliseconds": (lambda random: _time(random, 3, ["Z", "-08:00"]), ["string"]),
    "epoch milliseconds": (lambda random: str(random.randrange(2 * 10**12)), ["long", MILLIS, ["null", MILLIS]]),
    "epoch nanoseconds": (lambda random: str(random.randrange(2 * 10**18)), ["long", NANOS, "string"]),
    "zero times": (lambda random: random.choice(['"0001-01-01T00:00:00Z"', '"0001-01-01T00:00:00+00:00"']), ["string"]),
    "prices with 17 digits": (lambda random: f"{random.randrange(10_000) / 100:.17g}", DOUBLES),
    "doubles with 17 digits": (lambda random: f"{random.random() * 10 ** random.randint(-20, 20):.16e}", DOUBLES),
    "doubles": (lambda random: repr(random.random()), DOUBLES),
    "integers": (lambda random: str(random.randrange(10 ** random.choice([3, 18]))), ["long", "double", ["null", "double"]]),
    "amounts with 19 digits": (lambda random: f"1.{random.randrange(10**17):017}1", ["double"]),
    "text": (lambda random: random.choice(['"paid"', '"Zoë"', '""']), ["string", ["null", "string"], "bytes"]),
    "numbers among text": (lambda random: random.choice(['"n/a"', "5"]), ["string"]),
}
"""For each kind of field: a function that returns the JSON of a value, and the Avro types that a schema may give it."""


class Case(NamedTuple):
    kind: str
    statement: str
    records: list[str]
    source_type: object
    output_type: object
    """The Avro type of the field ``v``, or ``None`` if the topic has no schema."""


def generate(random):
    kind = random.choice(list(KINDS))
    draw, avro_types = KINDS[kind]
    values = [draw(random) for _ in range(3)]
    records = [f'{{"id":{number},"v":{v},"meta":{{"v":{v}}},"items":[{v}]}}' for number, v in enumerate(values)]

    if random.random() < 0.6:
        return Case(kind, random.choice(STATEMENTS + OTHER_STATEMENTS), records, source_type=None, output_type=None)
    statement = random.choice([STATEMENTS[0], random.choice(STATEMENTS)])
    return Case(kind, statement, records, random.choice([None, random.choice(avro_types)]), random.choice(avro_types))


def run(cases):
    with running_node() as node, Client(node.url, token=node.token) as client:
        for number, case in enumerate(cases):
            try:
                rows = _run_pipeline(client, f"source{number}", case)
            except AyderError as error:
                yield [Step(f"{action} {case.kind}", False, str(error)) for action in ("convert", "copy")]
                continue
            converted = [(key, _as_converted(value)) for key, value in rows]
            yield [Step(f"convert {case.kind}", True, converted), Step(f"copy {case.kind}", True, rows)]


def _run_pipeline(client, source, case):
    kind = case.source_type
    source_schema = _record("Event", id="long", v=kind, meta=_record("Meta", v=kind), items={"type": "array", "items": kind})
    _create(client, source, kind and source_schema).send_batch(case.records)
    if "_reference" in case.statement:
        _create(client, f"{source}_reference", None).send_batch(case.records)
    output = _create(client, f"{source}_output", case.output_type and _record("Row", id="long", v=case.output_type))

    client.sql_into(case.statement.format(source=source), into=output.name, group="pipeline", follow=False)
    return [(record.key, record.text) for record in output.read()]


def _record(name, **fields):
    return {"type": "record", "name": name, "fields": [{"name": field, "type": kind} for field, kind in fields.items()]}


def _create(client, name, schema):
    topic = client.topic(name)
    topic.create(1)
    if schema:
        client.api("PUT", f"/schemas/{name}", {"type": "avro", "schema": json.dumps(schema)})
        client.api("PUT", f"/broker/topics/{name}/schema", {"name": name})
    return topic


def _as_converted(row):
    """Return a row's JSON with its fractions as doubles, and its times in UTC and in microseconds."""

    def in_microseconds(match):
        time = datetime.fromisoformat(match[0])
        return (time.astimezone(UTC) if time.tzinfo else time).isoformat()

    return re.sub(r'\d{4}-\d\d-\d\dT[^"]+', in_microseconds, json.dumps(json.loads(row)))
