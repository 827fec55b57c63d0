"""Runs cells of the value table. The cells of one format and change share a topic, and all topics share a node."""

import contextlib
import re
import tempfile
from dataclasses import dataclass
from pathlib import Path

from ayder.client import Client
from tests.support.server import Server
from tests.system.values import ways
from tests.system.values.comparison import is_equal
from tests.system.values.table import Cell, Outcome
from tests.system.values.topics import Topic

_ABOUT_EVERY_FIELD = "Row: in a value of version 1, decoding fails"
"""The warning of a version that cannot read a message. It counts although it names no field."""


@dataclass(frozen=True)
class Result:
    cell: Cell
    outcome: Outcome
    detail: str = ""


@contextlib.contextmanager
def open_node():
    """Start a node, and yield its URL."""
    settings = {"storage__segment_bytes": 64 << 20, "storage__segment_blocks": 32_768, "logging__level": "warning"}
    with tempfile.TemporaryDirectory(prefix="ayder-values-") as directory, Server(Path(directory), **settings) as server:
        yield server.start()


def run(url, format_name, change, way_names):
    """Return the results of all the values of a format, after a change, through the named ways."""
    results = []
    with Client(url, token="dev") as client:
        topic = Topic(client, url, f"{format_name}_{change}", format_name, change)
        topic.create()
        if "running_query" in way_names:
            ways.start_running_query(topic)
        topic.make_change()

        for name, way in ways.WAYS.items():
            if name in way_names:
                reading = way(topic)
                results += [_judge(topic, name, probe, reading) for probe in topic.probes if _has_cell(topic, name, probe)]

        for name in client.topics():
            client.topic(name).delete()
    return results


def _has_cell(topic, way, probe):
    """A running query has read the old records before their first schema is set, so that schema says nothing about them."""
    return (topic.change, way, probe.age) != ("first_schema", "running_query", "old")


def _references(topic, way, probe):
    """Return the values that a cell may equal. In a topic without a schema, unframed JSON is plain JSON."""
    has_no_schema = way == "dead_letter" or (topic.setting is None and way != "running_query")
    if probe.plain_record is None or not has_no_schema:
        return [probe.expected]
    if way == "sql" or way.endswith("pipeline"):  # these infer times from text, and write them in their own notation
        return [probe.as_plain_json, probe.expected]
    return [probe.as_plain_json]


def _judge(topic, way, probe, reading):
    cell = Cell(topic.format, topic.change, way, probe.type, probe.value, probe.age)
    if probe.number in topic.rejected:
        return Result(cell, Outcome.REJECTED, topic.rejected[probe.number])
    row = reading.rows.get(probe.number)
    if row is None:
        error = reading.errors.get(probe.number) or reading.failure
        return Result(cell, Outcome.ERROR, error) if error else Result(cell, Outcome.CHANGED, "the record is missing")

    names = ways.spellings(probe.field)
    values = [row[name] for name in names if row.get(name) is not None]
    actual = values[0] if values else None
    references = _references(topic, way, probe)
    if any(is_equal(actual, reference, is_sql=way == "sql") for reference in references):
        return Result(cell, Outcome.EQUAL)

    difference = f"{references[0]!r} became {actual!r}"
    about_field = re.compile(rf"\b(?:{'|'.join(names)})\b|{_ABOUT_EVERY_FIELD}")
    for warning in reading.warnings + topic.warnings:
        if about_field.search(warning):
            return Result(cell, Outcome.WARNING, f"{difference}: {warning}")
    return Result(cell, Outcome.CHANGED, difference)
