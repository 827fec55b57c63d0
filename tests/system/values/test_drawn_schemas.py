"""Each value of a drawn schema, in any spelling and by any way in, is refused at the write or arrives equal by every way out.

Half of the records are written before some fields are renamed. Apache's Avro library and Protobuf's parser judge the JSON of
exports, and the bytes of copies in a binary topic. A typed read must give the instance that was drawn, with each union's class.
"""

import base64
import contextlib
import dataclasses
import io
import json
import random
from decimal import Decimal
from types import SimpleNamespace

import avro.io
import msgspec
import pytest
from google.protobuf import json_format

from ayder.client import Client, Invalid
from tests.http.webhooks.hooks import URL_SECRET, secret_file
from tests.schemas import official_avro
from tests.support.server import Server
from tests.support.soak import in_soak
from tests.support.waiting import wait_for
from tests.system.values import drawn_types
from tests.system.values.drawn_types import STYLES, Field, Scalar, Speaker
from tests.system.values.ways import call_sqs, run_cli
from tests.system.values.writers import compile_row

pytestmark = pytest.mark.slow

to_json = msgspec.json.Encoder(decimal_format="number").encode


class _BranchReader(avro.io.DatumReader):
    def read_union(self, writer, _reader, decoder):
        index = decoder.read_long()
        return official_avro.Tagged(index, self.read_data(writer.schemas[index], writer.schemas[index], decoder))


class Avro:
    type = "avro"

    def __init__(self, generator):
        self.record = with_id(drawn_types.avro_record(generator, 8, depth=2), Field("id", Scalar("int", int, [0]), "id"))
        self._schema = self.record.define(is_old=False)
        self._official = official_avro.official_schema(self._schema)

    def text(self, is_old):
        return json.dumps(self.record.define(is_old))

    def binary(self, value):
        return official_avro.write(self._schema, self.record.for_library(value))

    def read_binary(self, data):
        return _BranchReader(self._official).read(avro.io.BinaryDecoder(io.BytesIO(data)))

    def is_export_of(self, line, value):
        expected = official_avro.plain(self.read_binary(self.binary(value)), self._official)
        return json.loads(line, parse_float=Decimal) == json.loads(to_json(with_quoted_infinities(expected)), parse_float=Decimal)


class Protobuf:
    type = "proto"

    def __init__(self, generator):
        identifier = Field("id", Scalar("int32", int, [0]), "id", is_protobuf=True)
        self.record = with_id(drawn_types.protobuf_record(generator, 8, depth=2), identifier)
        self._row = compile_row(self.text(is_old=False))

    def text(self, is_old):
        return drawn_types.protobuf_text(self.record, is_old)

    def _message(self, value):
        return json_format.Parse(to_json(self.record.spell(value, Speaker(None, is_canonical=True))), self._row())

    def binary(self, value):
        return self._message(value).SerializeToString()

    def read_binary(self, data):
        return self._row.FromString(data)

    def is_export_of(self, line, value):
        return json_format.Parse(line, self._row()) == self._message(value)


def with_id(record, field):
    return dataclasses.replace(record, name="Row", fields=[field, *record.fields])


def with_quoted_infinities(value):
    if isinstance(value, dict):
        return {key: with_quoted_infinities(item) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(with_quoted_infinities, value))
    return json.dumps(value) if isinstance(value, float) and abs(value) == float("inf") else value


class Trial:
    """One schema and its topic ``t``, with the values that have been stored there by id."""

    def __init__(self, client, url, language, encoding, seed):
        self.random = random.Random(f"{language.type} {seed}")
        self.language = language(self.random)
        self.record = self.language.record
        self.client = client
        self.topic = client.topic("t")
        self.place = SimpleNamespace(url=url, name="t")
        self.encoding = encoding
        self.is_old = True
        self.values = {}
        self.required = set()
        """The ids of the values that no write may refuse."""

    def register(self):
        self.client.api("PUT", "/schemas/s", {"type": self.language.type, "schema": self.language.text(self.is_old)})

    def create(self, name, encoding):
        self.client.topic(name).create(1, schema={"name": "s", "encoding": encoding})
        return self.client.topic(name)

    def draw(self):
        value = self.record.draw(self.random) | {"id": len(self.values) + 1}
        self.values[value["id"]] = value
        return value

    def spelled(self, value, **options):
        speaker = Speaker(self.random, self.is_old, **options)
        text = to_json(self.record.spell(value, speaker))
        if speaker.is_avro_json or not speaker.is_doubtful:
            self.required.add(value["id"])
        return text

    def stored_form(self, value):
        """Return a value as a producer with an Avro or Protobuf library, or with plain JSON, writes it."""
        if self.encoding == "binary":
            self.required.add(value["id"])
            return self.language.binary(value)
        return self.spelled(value, is_avro_json=self.encoding == "avro-json")

    def transact(self, **produce):
        self.client.api("POST", "/broker/transaction", {"operations": [{"produce": {"topic": "t", **produce}}]})

    def by_sqs(self, value):
        if self.encoding != "binary":  # a message is text
            call_sqs(self.place, "SendMessage", QueueUrl="t", MessageBody=self.stored_form(value).decode())

    def by_schedule(self, value):
        value_b64 = base64.b64encode(self.stored_form(value)).decode()
        self.client.api("PUT", "/schedules/yearly", {"topic": "t", "cron": "0 0 1 1 *", "value_b64": value_b64})
        self.client.api("POST", "/schedules/yearly/run")

    def by_instance(self, value, style):
        """A class has no way to name a branch or to write an infinity, and pydantic's bytes are text."""
        if not self.is_old:
            instance = self.record.instance(value, style)
            with contextlib.suppress(ValueError):
                self.topic.send(instance if self.encoding == "json" else self.topic.encode(instance))

    def write_by_every_way(self):
        ways = [
            lambda value: self.topic.send(self.stored_form(value)),
            lambda value: self.topic.send_batch([self.stored_form(value)]),
            lambda value: self.topic.send(self.topic.encode(self.spelled(value))),
            lambda value: self.transact(value_b64=base64.b64encode(self.stored_form(value)).decode()),
            lambda value: self.transact(value=self.spelled(value).decode(), convert=True),
            lambda value: self.client.api("POST", f"/hooks/t/{URL_SECRET}", self.stored_form(value)),
            lambda value: run_cli(self.place, "produce", "t", "--encode", stdin=self.spelled(value)),
            self.by_sqs,
            self.by_schedule,
            *(lambda value, style=style: self.by_instance(value, style) for style in STYLES),
        ]
        for way in ways:
            with contextlib.suppress(Invalid):
                way(self.draw())

    def wrong_texts(self):
        """Yield values with one field in a spelling that a write cannot keep."""
        valid = self.record.spell(self.draw(), Speaker(None, is_canonical=True))
        for field in self.record.fields:
            name, *others = field.names(is_old=False)
            yield from (to_json({**valid, name: wrong}) for wrong in field.type.wrong)
            yield from (to_json({**valid, other: valid[name]}) for other in others if other != name)

    def lines(self, name):
        return self.client.api("GET", f"/broker/topics/{name}/export").body.splitlines()

    def exports(self):
        yield "export", self.lines("t")
        yield "decode", [record.value for record in self.topic.decode(self.topic.read())]
        yield "command line", run_cli(self.place, "consume", "t", "--decode")[1].splitlines()
        rows = msgspec.json.decode(self.client.api("POST", "/broker/query", {"query": "t limit 1000"}).body, type=_Rows).rows
        yield "query", list(map(bytes, rows))
        yield "dead letters", self.lines("dead")
        yield "filter", self.lines("filtered")
        yield "pipeline", self.lines("piped")

    def typed_reads(self):
        """Yield each way's records. Only ``decode`` reads binary ones."""
        yield "decode", self.topic.decode(self.topic.read())
        yield "decoded dead letters", self.client.topic("dead").decode(self.client.topic("dead").read())
        if self.encoding == "binary":
            return
        yield "read", list(self.topic.read())
        yield "several topics", list(self.client.topic("t,none*").read())
        yield "group", list(self.client.group("g").read("t", follow=False))
        yield "jobs", self.jobs
        yield "dead letters", list(self.client.topic("dead").read())
        yield "filter", list(self.client.topic("filtered").read())

    def copy(self):
        """Copy the topic through a dead letter and a filter to its own encoding, and a filter and a pipeline to binary."""
        self.create("dead", self.encoding)
        queue = self.client.queue("t", "workers")
        queue.configure(dead_letter="dead")
        self.jobs = []
        for job in queue.jobs(follow=False, batch=self.random.choice([1, 10])):
            with job:
                self.jobs.append(job)
                job.dead_letter()
        for name, encoding in (("filtered", self.encoding), ("filtered_binary", "binary")):
            self.create(name, encoding)
            query = {"source": {"topic": "t"}, "filter": [{"field": "id", "op": "gt", "value": 0}], "into": {"topic": name}}
            self.client.api("PUT", f"/streams/{name}", query)
            wait_for(lambda name=name: self._has_caught_up(name))
        self.create("piped", "binary")
        self.client.sql_into("select * from t where id > 0", into="piped", group="pipeline", follow=False)

    def _has_caught_up(self, name):
        status = self.client.api("GET", f"/streams/{name}").json()
        assert status["state"] != "failed", status["reason"]
        return not status["lag"]


class _Rows(msgspec.Struct):
    rows: list[msgspec.Raw]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    directory = tmp_path_factory.mktemp("node")
    hook = {"name": "t", "topic": "t", "scheme": "url", "secret_files": [secret_file(directory, "secret", URL_SECRET)]}
    with Server(directory, webhooks__in=json.dumps([hook]), auth__insecure_dev="true") as server:
        server.start()
        yield server


@pytest.fixture
def client(server):
    with Client(server.url, token="dev") as client:
        yield client
        paths = ["/streams/filtered", "/streams/filtered_binary", "/schedules/yearly"]
        for path in (*paths, *(f"/broker/topics/{name}" for name in client.topics()), "/schemas/s"):
            with contextlib.suppress(Exception):
                client.api("DELETE", path)


FORMATS = [(Avro, "json"), (Avro, "avro-json"), (Avro, "binary"), (Protobuf, "json"), (Protobuf, "binary")]


@pytest.mark.parametrize("seed", [1, 4, *map(in_soak, range(5, 40))])
@pytest.mark.parametrize(("language", "encoding"), FORMATS)
def test_a_value_is_refused_or_arrives_equal(server, client, language, encoding, seed):
    trial = Trial(client, server.url, language, encoding, seed)
    trial.register()
    trial.create("t", encoding)
    call_sqs(trial.place, "CreateQueue", QueueName="t")
    trial.write_by_every_way()
    trial.is_old = False
    trial.register()
    trial.write_by_every_way()

    for text in trial.wrong_texts():
        with pytest.raises(Invalid):
            trial.topic.encode(text)
        if encoding == "json":
            with pytest.raises(Invalid):
                trial.topic.send(text)

    stored = [trial.values[json.loads(line)["id"]] for line in trial.lines("t")]
    assert trial.required - {value["id"] for value in stored} == set()
    trial.copy()

    for way, lines in trial.exports():
        for line, value in zip(lines, stored, strict=True):
            assert trial.language.is_export_of(line, value), (way, line, value)
    expected = [trial.language.read_binary(trial.language.binary(value)) for value in stored]
    for name in ("filtered_binary", "piped"):
        assert [trial.language.read_binary(record.value) for record in client.topic(name).read()] == expected, name
    for way, records in trial.typed_reads():
        for style in STYLES:
            for record, value in zip(records, stored, strict=True):
                read = record.json(trial.record.annotation(style))
                assert read == trial.record.instance(value, style), (way, record.value)
