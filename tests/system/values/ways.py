"""The ways in which records leave a topic. Each reads all the records of a ``Topic``, and returns a ``Reading``.

A way that writes to another topic is checked through that topic's export, which is itself one of the ways.
"""

import base64
import contextlib
import io
import json
import logging
import os
import sys
import tempfile
import urllib.error
import urllib.request
from dataclasses import dataclass, field
from unittest import mock
from urllib.parse import urlsplit

from ayder.__main__ import main
from ayder.client import Invalid, Refused
from tests.support.sqs import signed_headers
from tests.support.waiting import HANG_S, wait_for
from tests.system.values.comparison import camel_case, parse_json

_MAX_ROWS = 10_000


@dataclass
class Reading:
    rows: dict[int, dict] = field(default_factory=dict)
    """By the number of the record."""
    errors: dict[int, str] = field(default_factory=dict)
    """The errors that name a record, by its number."""
    failure: str = ""
    """An error that accounts for every missing record."""
    warnings: list[str] = field(default_factory=list)

    def add(self, number, row):
        assert number not in self.rows, f"record {number} was returned twice"
        self.rows[number] = row


def _post(topic, path, body):
    return parse_json(topic.client.api("POST", path, body).body)


def _export_lines(topic, name):
    return list(map(parse_json, topic.client.api("GET", f"/broker/topics/{name}/export?metadata=1").body.splitlines()))


def _exported(topic, name):
    reading = Reading()
    for line in _export_lines(topic, name):
        if "error" in line:
            reading.errors[int(line["key"])] = line["error"]
        else:
            reading.add(int(line["key"]), line["value"])
    return reading


def _create(topic, suffix, setting=None):
    name = f"{topic.name}_{suffix}"
    _post(topic, "/broker/topics", {"name": name, "partitions": 1, "schema": setting})
    return name


def call_sqs(topic, operation, **fields):
    body = json.dumps(fields).encode()
    request = urllib.request.Request(topic.url, body, signed_headers(operation, body, host=urlsplit(topic.url).netloc))
    try:
        urllib.request.urlopen(request, timeout=HANG_S).close()
    except urllib.error.HTTPError as error:  # the test notices a missing record
        error.close()


def run_cli(topic, *arguments, stdin=b""):
    """Run a command in this process, and return its exit code, output and error output."""
    out = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
    err = io.StringIO()
    with tempfile.TemporaryFile("w+") as file:
        file.buffer.write(stdin)
        file.seek(0)
        environment = {"AYDER_URL": topic.url, "AYDER_TOKEN": "dev"}
        with mock.patch.multiple(sys, stdin=file, stdout=out, stderr=err), mock.patch.dict(os.environ, environment):
            code = main(arguments)
    return code, out.buffer.getvalue(), err.getvalue()


@contextlib.contextmanager
def _client_warnings():
    """Collect what the client logs."""
    warnings = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: warnings.append(record.getMessage())
    logger = logging.getLogger("ayder.client")
    logger.addHandler(handler)
    try:
        yield warnings
    finally:
        logger.removeHandler(handler)


def consume(topic):
    _, out, err = run_cli(topic, "consume", topic.name, *(["--decode"] if topic.has_had_schema else []))
    assert out, err
    reading = Reading(warnings=err.splitlines())
    for number, row in zip(topic.stored, map(parse_json, out.splitlines()), strict=True):
        if "_error" in row:
            reading.errors[number] = row["_error"]
        else:
            reading.add(number, row)
    return reading


def export(topic):
    return _exported(topic, topic.name)


def _query_reading(topic, response, rows, undecodable):
    assert not response["truncated"]
    reading = Reading(warnings=response.get("warnings") or [])
    for row in rows:
        reading.add(int(row["id"]), row)
    if undecodable and len(rows) + undecodable == len(topic.stored):
        reading.failure = f"{undecodable} records are undecodable"
    return reading


def query(topic):
    body = {"source": {"topic": topic.name, "limit": _MAX_ROWS}, "transform": {"emit_rows": _MAX_ROWS}, "max_bytes": 32 << 20}
    response = _post(topic, "/broker/query", body)
    return _query_reading(topic, response, response["rows"], response["stats"]["undecodable"])


def join(topic):
    """Join the topic with itself. Unlike the other ways, this one names the fields."""
    fields = list(dict.fromkeys(probe.field for probe in topic.probes))
    if topic.change == "renamed":
        fields = [f"{name}_new" for name in fields]
    elif topic.is_read_as_plain_json and topic.language == "proto":
        fields = list(map(camel_case, fields))
    body = {
        "left": {"topic": topic.name},
        "right": {"topic": topic.name},
        "on": {"left_key": "id", "right_key": "id"},
        "emit": {"left_fields": ["id", *fields], "right_fields": ["id", *fields], "max_rows": _MAX_ROWS},
        "max_bytes": 32 << 20,
    }
    response = _post(topic, "/broker/join", body)
    assert all(row["left"] == row["right"] for row in response["rows"])
    return _query_reading(topic, response, [row["right"] for row in response["rows"]], response["stats"]["left_undecodable"])


def _json_names(topic):
    """Return the manual's way for a source to accept Protobuf's JSON names."""
    schema = topic.setting["name"] if topic.setting else topic.name
    return {"decode": {"type": "proto", "schema": schema, "follow": "topic", "fallback": True, "apply_defaults": True}}


def _start_stream(topic, name, **source):
    try:
        topic.client.api("PUT", f"/streams/{name}", {"source": {"topic": topic.name, **source}, "into": {"topic": name}})
    except Invalid as error:
        if source or "proto_names" not in str(error):
            raise
        _start_stream(topic, name, **_json_names(topic))
    _wait_for_stream(topic, name)


def _wait_for_stream(topic, name):
    def status_when_idle():
        status = topic.client.api("GET", f"/streams/{name}").json()
        return status if status["state"] == "failed" or status["records_in"] == len(topic.stored) else None

    return wait_for(status_when_idle)


def _finish_stream(topic, name):
    status = _wait_for_stream(topic, name)
    topic.client.api("DELETE", f"/streams/{name}")
    reading = _exported(topic, name)
    reading.warnings = status.get("warnings") or []
    if status["state"] == "failed":
        reading.failure = status["reason"]
    elif status["undecodable"] and len(reading.rows) + status["undecodable"] == len(topic.stored):
        reading.failure = f"{status['undecodable']} records are undecodable"
    return reading


def start_running_query(topic):
    would_stop_change = topic.change == "first_schema" and topic.language == "proto" and topic.format != "proto_json"
    _start_stream(topic, _create(topic, "running"), **(_json_names(topic) if would_stop_change else {}))


def running_query(topic):
    """A continuous query that was created before the change."""
    return _finish_stream(topic, f"{topic.name}_running")


def continuous_query(topic):
    name = _create(topic, "continuous")
    _start_stream(topic, name)
    return _finish_stream(topic, name)


def typed_query(topic):
    """A continuous query into a topic with the source's schema."""
    setting = topic.setting and {**topic.setting, "encoding": "json", "framing": "none"}
    name = _create(topic, "typed_query", setting)
    try:
        _start_stream(topic, name)
    except Invalid as error:
        return Reading(failure=str(error))
    return _finish_stream(topic, name)


def sql(topic):
    with _client_warnings() as warnings:
        try:
            table = topic.client.sql(f"select * from {topic.name}", skip_undecodable=True)
        except Invalid as error:
            return Reading(failure=str(error))
    reading = Reading(warnings=warnings)
    for row in table.to_pylist(maps_as_pydicts="strict"):
        reading.add(int(row["id"]), row)
    reading.failure = next((warning for warning in warnings if "undecodable" in warning), "")
    return reading


def _run_pipeline(topic, suffix, statement, setting=None):
    name = _create(topic, suffix, setting)
    dead = _create(topic, f"{suffix}_dead")
    with _client_warnings() as warnings:
        try:
            topic.client.sql_into(statement, into=name, group=name, dead_letter=dead, follow=False)
        except Invalid as error:
            return Reading(failure=str(error))
    reading = _exported(topic, name)
    reading.warnings = warnings
    for line in _export_lines(topic, dead):
        reading.errors[int(line["key"])] = dict(line["headers"])["sql-error"]
    return reading


def pipeline(topic):
    return _run_pipeline(topic, "pipeline", f"select * from {topic.name} where id <> '0'")


def typed_pipeline(topic):
    """A pipeline into a topic with the source's setting."""
    return _run_pipeline(topic, "typed_pipeline", f"select * from {topic.name} where id <> '0'", topic.setting)


def subquery_pipeline(topic):
    """A pipeline whose values pass through SQL columns, because its outer ``select`` does not read the source."""
    return _run_pipeline(topic, "subquery", f"select * from (select * from {topic.name} where id <> '0')")


def _receive_all(topic, queue):
    jobs = []
    while len(jobs) < len(topic.stored):
        jobs += _post(topic, f"{queue}/receive?limit={_MAX_ROWS}&wait_ms=10000", b"")["messages"]
    return jobs


def _fail_all_jobs(topic, group):
    """Move every record to a new dead-letter topic, and return its name and the queue's path."""
    dead = _create(topic, group)
    queue = f"/broker/queue/{topic.name}/{group}"
    jobs = _receive_all(topic, queue)  # first, because a last attempt is delivered alone
    topic.client.api("PUT", queue, {"max_attempts": 1, "dead_letter": dead})
    _post(topic, f"{queue}/nack", {"receipts": [job["receipt"] for job in jobs]})
    wait_for(lambda: len(_export_lines(topic, dead)) == len(topic.stored))
    return dead, queue


def dead_letter(topic):
    dead, _ = _fail_all_jobs(topic, "dead")
    return _exported(topic, dead)


def redrive(topic):
    """Decode redriven jobs as a worker would. This adds records to the topic, so it is the last way."""
    _, queue = _fail_all_jobs(topic, "redriven")
    assert _post(topic, f"{queue}/redrive", {})["redriven"] == len(topic.stored)
    jobs = _receive_all(topic, queue)
    if not topic.has_had_schema:
        return Reading({int(job["key"]): parse_json(job["value"]) for job in jobs})

    values = [job.get("value_b64") or base64.b64encode(job["value"].encode()).decode() for job in jobs]
    body = {"values_b64": values, "positions": [[0, job["offset"]] for job in jobs]}
    reading = Reading()
    for number, value in zip(topic.stored, _post(topic, f"/broker/topics/{topic.name}/decode", body)["values"], strict=True):
        if "error" in value:
            reading.errors[number] = value["error"]
        else:
            reading.add(number, parse_json(value["json"]))
    return reading


def copy(topic):
    """``ayder consume -o json | ayder produce --json -q``, into a topic with the source's setting."""
    name = _create(topic, "copy", topic.setting)
    _, records, consume_err = run_cli(topic, "consume", topic.name, "-o", "json")
    code, _, produce_err = run_cli(topic, "produce", name, "--json", "-q", stdin=records)
    reading = _exported(topic, name)
    reading.warnings = (consume_err + produce_err).splitlines()
    reading.failure = produce_err if code else ""
    return reading


def encode(topic):
    """Send each exported line to ``/encode``, and produce the results to a topic with the source's setting."""
    if topic.setting is None:
        return export(topic)
    name = _create(topic, "encoded", topic.setting)
    errors = {}
    lines = []
    values = topic.client.api("GET", f"/broker/topics/{topic.name}/export").body.splitlines()
    for number, value in zip(topic.stored, values, strict=True):
        try:
            encoded = _post(topic, f"/broker/topics/{name}/encode?plain=1", value)
        except Refused as error:
            errors[number] = str(error)
        else:
            lines.append(json.dumps({"key": str(number), "value_b64": encoded["value_b64"]}))
    if lines:
        _post(topic, f"/broker/topics/{name}/produce-ndjson?format=records", "\n".join(lines))
    reading = _exported(topic, name)
    reading.errors |= errors
    return reading


WAYS = {
    way.__name__: way
    for way in (
        consume,
        export,
        query,
        join,
        running_query,
        continuous_query,
        typed_query,
        sql,
        pipeline,
        typed_pipeline,
        subquery_pipeline,
        dead_letter,
        copy,
        encode,
        redrive,
    )
}


def spellings(name):
    """Return the names that a field may have in a row or a warning."""
    return [name, camel_case(name), f"{name}_new", camel_case(f"{name}_new")]
