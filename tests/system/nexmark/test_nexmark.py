"""The Nexmark queries run continuously and give DuckDB's answer."""

from __future__ import annotations

import json
import time
from decimal import Decimal

import duckdb
import pytest

from ayder.client import Client, Message
from ayder.client.testing import running_node
from tests.support.soak import in_soak
from tests.system.nexmark.events import CLOSING_DAYS, CLOSING_MS, PARTITIONS, closing_events, events
from tests.system.nexmark.queries import QUERIES

SOURCES = ("person", "auction", "bid")


def send(client, generated):
    for topic in SOURCES:
        values = [event for event in generated if event.topic == topic]
        client.topic(topic).send_batch([Message(value, None, None, partition, value["time"]) for _, partition, value in values])


def catch_up(client, stages):
    """Let each stage in turn process all its input."""
    for name, stage in stages.items():
        if isinstance(stage, str):
            client.sql_into(stage, into=name, group=name, follow=False)
            continue
        client.api("PUT", f"/streams/{name}", {**stage, "into": {"topic": name}, "idle_ms": 0})
        deadline, earlier = time.monotonic() + 60, None
        while (status := client.api("GET", f"/streams/{name}").json())["lag"] or status["steps"] != earlier:
            assert status["state"] == "running", status
            assert time.monotonic() < deadline, status
            earlier = status["steps"]
            time.sleep(0.05)
        assert status["late"] == 0, name


def rows_of(connection, query):
    def comparable(value):
        return round(float(value), 3) if isinstance(value, float | Decimal) else value

    return sorted(tuple(map(comparable, row)) for row in connection.sql(query).fetchall())


def load(connection, path, values):
    path.write_bytes(b"\n".join(values))
    connection.execute(f"create table {path.stem} as from read_json('{path}', sample_size = -1)")


@pytest.mark.slow
@pytest.mark.usefixtures("one_duckdb_thread")
@pytest.mark.parametrize(
    ("numbers", "count", "rounds"),
    [pytest.param((1, 3, 7, 13, 17), 300, 1, id="short"), in_soak(tuple(QUERIES), 3000, 2, id="long")],
)
def test_queries_give_duckdbs_answer(tmp_path, monkeypatch, numbers, count, rounds):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "side_input.csv").write_text("key,value\n" + "".join(f"{key},v{key}\n" for key in range(7)))
    stages = {name: stage for number in numbers for name, stage in QUERIES[number].stages.items()}
    generated = events(count)
    with running_node() as node, Client(node.url) as client, duckdb.connect(config={"threads": 1}) as connection:
        for name in (*SOURCES, *stages):
            client.topic(name).create(PARTITIONS if name in SOURCES else 1)
        for number in range(1, rounds + 1):
            part = generated[(number - 1) * count // rounds : number * count // rounds]
            send(client, part)
            for day in range(CLOSING_DAYS if number == rounds else 0):
                send(client, closing_events(day))
            catch_up(client, stages)
        for topic in SOURCES:
            load(connection, tmp_path / f"{topic}.json", [json.dumps(e.value).encode() for e in generated if e.topic == topic])
        wrong = {}
        for number in numbers:
            query, name = QUERIES[number], f"q{number}"
            values = [record.value for record in client.topic(name).read() if record.timestamp_ms < CLOSING_MS]
            expected = rows_of(connection, query.answer or query.stages[name])
            assert expected, name
            assert values, name
            load(connection, tmp_path / f"{name}.json", values)
            if (actual := rows_of(connection, f"select {query.columns} from {name}")) != expected:
                wrong[name] = len(actual), len(expected), sorted(set(actual) ^ set(expected))[:4]
        assert not wrong
