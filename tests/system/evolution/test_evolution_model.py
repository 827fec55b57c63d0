"""A topic gets up to 100 random compatible versions, while old producers go on writing, and the node packs its log and restarts.

There are two references. fastavro or protobuf says what a reader's schema makes of a record. The *identity* of each field, which
only the model knows, says what the producer meant. A result must equal the first, and a warning must name any field in which it
differs from the second.
"""

import json
import logging
import os
import random
import re
from dataclasses import dataclass

import pytest

from ayder.client import Client, Conflict, Refused
from tests.support.server import Server
from tests.support.soak import in_soak
from tests.support.waiting import wait_for
from tests.system.evolution.versions import FIRST, Avro, Protobuf, Version, next_version, random_value

MAX_UNFRAMED_AGE = 16
READERS = 4
KEYS = 40


@dataclass(frozen=True)
class Record:
    writer: Version
    data: bytes
    value: dict

    @property
    def key(self):
        return f"k{self.value['id'] % KEYS}"


def swaps_a_field(version, previous):
    """Return whether a version removes a field, and adds one that could hold its values."""
    removed = {field.type for field in previous.fields if version.field(field.identity) is None}
    added = {field.type for field in version.fields if previous.field(field.identity) is None}
    return bool(added & (removed | ({"long"} if "int" in removed else set())))


def names_field(warnings, name):
    return any(re.search(rf"\b{name}\b", warning) for warning in warnings)


def drops_an_alias(version, previous):
    pairs = ((field, previous.field(field.identity)) for field in version.fields)
    return any(set(before.aliases) - set(field.aliases) for field, before in pairs if before)


class Model:
    def __init__(self, server, language, framing, seed, caplog):
        self.server = server
        self.language = language
        self.is_framed = framing == "confluent"
        self.generator = random.Random(seed)
        self.caplog = caplog
        self.client = Client(server.start(), token="dev")
        self.versions = []
        self.headers = {}
        self.warnings = {}
        """Those of each version's registration, by its number. A refusal that was overridden counts as one."""
        self.records = []
        self.readers = []
        """The versions at which a set of queries, a table and a pipeline were created."""
        self.stops = set()
        self.piped = {}
        """For each pipeline, the number of records that it has read."""

        self.register(FIRST)
        self.client.topic("filler").create(1)
        self.client.topic("t").create(1, schema={"name": "s", "encoding": "binary", "framing": framing})

    def api(self, method, path, body=None):
        return self.client.api(method, path, body).json()

    def exported(self, topic):
        return list(map(json.loads, self.client.api("GET", f"/broker/topics/{topic}/export").body.splitlines()))

    def run(self, versions):
        for number in range(1, versions + 1):
            if number > 1:
                self.register(next_version(self.generator, self.versions))
            self.produce()
            if number % (versions // READERS) == 1:
                self.add_readers()
            if number % (versions // 2) == 0:
                self.pack_and_restart()
                self.check_one_off_readers()
                self.check_pipelines()
                for reader in self.readers:
                    self.caught_up(f"v{reader.number}_sum")

        for reader in self.readers:
            self.check_queries(reader)
        for reader in self.readers:
            self.check_table(reader)

    # -- actions --
    def register(self, version):
        registration = {"type": self.language.type, "schema": self.language.text(version), "compatibility": "backward"}
        refusals = []
        previous = self.versions[-1] if self.versions and self.language.type == "avro" else version
        if drops_an_alias(version, previous) or swaps_a_field(version, previous):
            with pytest.raises(Conflict, match="aliases") as refusal:
                self.api("PUT", "/schemas/s", registration)
            refusals.append(str(refusal.value))
            registration["compatibility"] = "none"
        try:
            response = self.api("PUT", "/schemas/s", registration)
        except Conflict as error:
            if self.is_framed or "pin it" not in str(error):
                raise
            setting = {"name": "s", "encoding": "binary"}
            self.api("PUT", "/broker/topics/t/schema", setting | {"version": version.number - 1})
            response = self.api("PUT", "/schemas/s", registration)
            self.api("PUT", "/broker/topics/t/schema", setting)
        assert response["version"] == version.number
        self.versions.append(version)
        self.warnings[version.number] = refusals + response.get("warnings", [])
        self.headers[version.number] = b"\0" + response["id"].to_bytes(4) + self.language.message_indexes

    def produce(self):
        possible = self.versions if self.is_framed else self.versions[-MAX_UNFRAMED_AGE - 1 :]
        for writer in (self.versions[-1], *self.generator.choices(possible, k=3)):
            value = random_value(self.generator, writer, len(self.records) + 1)
            record = Record(writer, self.language.write(writer, value), value)
            header = self.headers[writer.number] if self.is_framed else b""
            try:
                self.client.topic("t").send(header + record.data, key=record.key)
            except Refused:
                if self.is_framed or self.language.type == "proto" or writer is self.versions[-1]:
                    raise
                continue
            self.records.append(record if self.is_framed else self.as_accepted(record))

    def as_accepted(self, record):
        """Return the record that an unframed value is taken for. If that is not what its producer meant, expect a warning."""
        for taken_for in reversed(self.versions):
            if value := self.language.read_exactly(record.data, taken_for):
                break
        for field in taken_for.fields:
            written = record.writer.field(field.identity)
            is_wrong = value[field.name] != record.value[written.name] if written else bool(value[field.name])
            assert not is_wrong or names_field(self.warnings[taken_for.number], field.name), (record, taken_for)
        return record if self.language.type == "proto" else Record(taken_for, record.data, value)

    def add_readers(self):
        reader = self.versions[-1]
        self.readers.append(reader)
        name = f"v{reader.number}"
        source = {"topic": "t"}
        self.client.topic(f"{name}_copy").create(1)
        self.api("PUT", f"/streams/{name}_copy", {"source": source, "into": {"topic": f"{name}_copy"}})
        measures = [{"op": "sum", "field": field.name, "as": field.name} for field in reader.fields if field.type != "string"]
        measures.append({"op": "count", "as": "records"})  # a version may have only strings
        self.api(
            "PUT", f"/streams/{name}_sum", {"source": source, "aggregate": {"measures": measures}, "into": {"kv": f"{name}_sum"}}
        )
        self.client.kv(f"{name}_table").keep_latest("t", decode=True)
        self.client.topic(f"{name}_piped").create(1)
        self.piped[name] = 0
        for query in ("copy", "sum", "table"):
            if self.generator.random() < 0.7:  # it will read many versions at once when it is resumed
                self.api("POST", f"/streams/{name}_{query}/pause")

    def pack_and_restart(self):
        for _ in range(8):  # a small log is not worth packing
            self.client.topic("filler").send(b"x" * 500_000)
        self.api("POST", "/admin/compact")
        assert self.metric("ayder_log_packed_bytes") > 0
        self.client.close()
        self.server.kill()
        self.client = Client(self.server.start(), token="dev")

    def metric(self, name):
        return float(re.search(rf"^{name} (\S+)", self.client.api("GET", "/metrics").body.decode(), re.MULTILINE)[1])

    def caught_up(self, name):
        """Resume a query until it has read everything, and return its warnings. It may stop only once for each field."""

        def has_read_everything():
            status = self.api("GET", f"/streams/{name}")
            if status["state"] == "failed":
                stop = (name, re.search(r"has no field '(\w+)'", status["reason"])[1])
                assert stop not in self.stops
                self.stops.add(stop)
            if status["state"] != "running":
                self.api("POST", f"/streams/{name}/resume")
            return status["state"] == "running" and not status["lag"]

        wait_for(has_read_everything)
        status = self.api("GET", f"/streams/{name}")
        assert status["undecodable"] == 0
        return status.get("warnings", [])

    # -- references --
    def resolved(self, record, reader):
        """Return what a version makes of an older record. If it cannot read it, the record keeps its own fields."""
        return self.language.read(record.data, record.writer, reader) or record.value

    def registration_warned(self, identity, writer, reader):
        """Return whether a version after the writer, up to the reader, warned of a field under the name that it had then."""
        for version in self.versions[writer.number : reader.number]:
            field = version.field(identity)
            if field is not None and names_field(self.warnings[version.number], field.name):
                return True
        return False

    def check_meaning(self, row, record, reader, warnings=()):
        """Check that a row has what the producer meant in each field of the reader, or that a warning names the field."""
        for field in reader.fields:
            written = record.writer.field(field.identity)
            if written is not None and row.get(field.name) == record.value[written.name]:
                continue
            if record.writer.number > reader.number:
                assert names_field(warnings, field.name), (row, record, reader)
            elif written is not None:
                assert self.registration_warned(field.identity, record.writer, reader), (row, record, reader)

    # -- checks --
    def check_one_off_readers(self):
        latest = self.versions[-1]
        expected = [self.resolved(record, latest) for record in self.records]
        for row, record in zip(expected, self.records, strict=True):
            if row is not record.value:
                self.check_meaning(row, record, latest)
        assert self.exported("t") == expected
        assert self.api("POST", "/broker/query", {"query": "t limit 1000"})["rows"] == expected
        assert without_nulls(self.client.sql("select * from t order by id").to_pylist()) == expected

    def check_pipelines(self):
        expected = [self.resolved(record, self.versions[-1]) for record in self.records]
        for name, start in self.piped.items():
            self.client.sql_into("select * from t", into=f"{name}_piped", group=name, follow=False)
            assert without_nulls(self.exported(f"{name}_piped")[start:]) == expected[start:]
            self.piped[name] = len(expected)

    def check_queries(self, reader):
        """Check that a copy has the right rows or has warned, and that the sums agree with the copy."""
        name = f"v{reader.number}"
        warnings = self.caught_up(f"{name}_copy")
        rows = self.exported(f"{name}_copy")
        for row, record in zip(rows, self.records, strict=True):
            is_older = record.writer.number <= reader.number
            if is_older and (self.is_framed or self.language.type == "avro"):
                assert row == self.resolved(record, reader)
            if not is_older or row != record.value:
                self.check_meaning(row, record, reader, warnings)

        sum_warnings = self.caught_up(f"{name}_sum")
        (totals,) = self.client.sql(f"select * from kv.{name}_sum").to_pylist()
        assert totals["records"] == len(rows)
        for field in reader.fields:
            successors = [version.field(field.identity) for version in self.versions[reader.number - 1 :]]
            is_lost = any(later is None or not self.can_follow(field, later) for later in successors)
            assert names_field(warnings, field.name) == is_lost
            if field.type != "string":
                assert totals[field.name] == sum(row.get(field.name, 0) for row in rows)
                assert names_field([warning for warning in sum_warnings if "has no field" in warning], field.name) == is_lost

    def can_follow(self, field, later):
        return self.language.type == "proto" or field.name in (later.name, *later.aliases)

    def check_table(self, reader):
        """SQL reads a table with the latest version's names, whichever version its query was created with."""
        name = f"v{reader.number}_table"
        warnings = self.caught_up(name)
        self.caplog.clear()
        rows = {row["id"]: row for row in self.client.sql(f"select * from kv.{name}").to_pylist()}
        warnings += self.caplog.messages

        latest = self.versions[-1]
        newest = {record.key: record for record in self.records}
        assert rows.keys() == {record.value["id"] for record in newest.values()}
        for record in newest.values():
            row = rows[record.value["id"]]
            expected = self.language.read(record.data, record.writer, latest) or {}
            for field in latest.fields:
                written = record.writer.field(field.identity)
                meant = [record.value[written.name]] if written else []
                if expected and row.get(field.name) not in [expected[field.name], *meant]:
                    names = {one.name for version in self.versions if (one := version.field(field.identity))}
                    is_warned = any(names_field(warnings, former) for former in names)
                    assert is_warned or self.registration_warned(field.identity, record.writer, latest), (
                        field,
                        row,
                        record,
                        reader,
                    )


def without_nulls(rows):
    """SQL has a column for every field of any row. No value in the model is null."""
    return [{name: value for name, value in row.items() if value is not None} for row in rows]


SEED = int(os.environ.get("TEST_SEED", "0"))
LANGUAGES = {"avro": Avro(), "proto": Protobuf()}
SHORT = [("avro", "none", 20, 1), ("proto", "confluent", 20, 1)]
LONG = [
    in_soak(language, framing, 100, 1000 * SEED + seed)
    for seed in (1, 2, 3)
    for language in LANGUAGES
    for framing in ("none", "confluent")
]


@pytest.mark.slow
@pytest.mark.usefixtures("one_duckdb_thread")
@pytest.mark.parametrize(("language", "framing", "versions", "seed"), SHORT + LONG)
def test_every_reader_is_right_or_has_warned(language, framing, versions, seed, tmp_path, caplog):
    caplog.set_level(logging.WARNING, "ayder.client")
    with Server(tmp_path, storage__segment_bytes=1 << 20, storage__segment_blocks=1000, logging__level="warning") as server:
        model = Model(server, LANGUAGES[language], framing, seed, caplog)
        try:
            model.run(versions)
        finally:
            model.client.close()
