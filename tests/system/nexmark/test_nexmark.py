"""The Nexmark queries run continuously, with all stages at once, and give DuckDB's answer."""

from __future__ import annotations

import datetime
import json
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from decimal import Decimal

import duckdb
import pytest

from ayder.client import Client, Message
from ayder.client.testing import running_node
from tests.support.soak import in_soak
from tests.support.waiting import wait_for
from tests.system.nexmark.events import CLOSING_DAYS, CLOSING_MS, HOUR_MS, PARTITIONS, closing_events, events
from tests.system.nexmark.queries import QUERIES, UNSUPPORTED

SOURCES = ("person", "auction", "bid")


def send(client, generated):
    for topic in SOURCES:
        values = [event for event in generated if event.topic == topic]
        client.topic(topic).send_batch([Message(value, None, None, partition, value["time"]) for _, partition, value in values])


def keeps_table(stage):
    return isinstance(stage, dict) and stage["window"] is None


def run_pipeline(url, name, statement, stop, progress):
    with Client(url) as client:
        source = client.topic(re.search(r"from (\w+)", statement)[1])
        # A pipeline infers its column types from the records that are waiting.
        wait_for(lambda: list(source.read()), lambda: f"{name} has no input")
        client.sql_into(statement, into=name, group=name, stop=stop, progress=progress)


@contextmanager
def running_stages(url, client, stages):
    """Start every stage, and wait until each pipeline has made progress. The pipelines stop on exit."""
    stop, started, pipelines = threading.Event(), set(), []
    with ThreadPoolExecutor(len(stages)) as pool:
        try:
            for name, stage in stages.items():
                if isinstance(stage, str):
                    pipelines.append(pool.submit(run_pipeline, url, name, stage, stop, lambda _, name=name: started.add(name)))
                else:
                    into = {"kv" if keeps_table(stage) else "topic": name}
                    client.api("PUT", f"/streams/{name}", {**stage, "into": into, "idle_ms": HOUR_MS})
            wait_for(lambda: len(started) == len(pipelines), lambda: f"only {started} have started")
            yield
        finally:
            stop.set()
            for pipeline in pipelines:
                pipeline.result()


def catch_up(client, stages):
    """Wait until each stage in turn has processed all its input."""
    for name, stage in stages.items():
        if isinstance(stage, str):
            client.sql_into(stage, into=name, group=name, follow=False)
            continue
        deadline, earlier = time.monotonic() + 60, None
        while (status := client.api("GET", f"/streams/{name}").json())["lag"] or status["steps"] != earlier:
            assert status["state"] == "running", status
            assert time.monotonic() < deadline, status
            earlier = status["steps"]
            time.sleep(0.05)
        assert status["late"] == 0, name


def rows_of(connection, query):
    def comparable(value):
        if isinstance(value, datetime.date):  # ``read_json`` takes the text of days and minutes for times
            return str(value)
        if isinstance(value, datetime.time):
            return f"{value:%H:%M}"
        return round(float(value), 3) if isinstance(value, float | Decimal) else value

    return sorted(tuple(map(comparable, row)) for row in connection.sql(query).fetchall())


def load(connection, path, values):
    path.write_bytes(b"\n".join(values))
    connection.execute(f"create or replace table {path.stem} as from read_json('{path}', sample_size = -1)")


@pytest.mark.slow
@pytest.mark.usefixtures("one_duckdb_thread")
@pytest.mark.parametrize(
    ("numbers", "count"), [pytest.param((1, 3, 7, 13, 17, 18), 300, id="short"), in_soak(tuple(QUERIES), 3000, id="long")]
)
def test_queries_give_duckdbs_answer(tmp_path, monkeypatch, numbers, count):
    assert sorted([*QUERIES, *UNSUPPORTED]) == list(range(23))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "side_input.csv").write_text("key,value\n" + "".join(f"{key},v{key}\n" for key in range(0, 10_000, 3)))
    stages = {name: stage for number in numbers for name, stage in QUERIES[number].stages.items()}
    generated, closing = events(count), [event for day in range(CLOSING_DAYS) for event in closing_events(day)]
    with running_node() as node, Client(node.url) as client, duckdb.connect(config={"threads": 1}) as connection:
        for name in (*SOURCES, *stages):
            client.topic(name).create(PARTITIONS if name in SOURCES else 1)
        send(client, generated[:100])
        with running_stages(node.url, client, stages):
            for first in range(100, count, 20):
                send(client, generated[first : first + 20])
            send(client, closing)
        catch_up(client, stages)
        wrong = {}
        for number in numbers:
            query, name = QUERIES[number], f"q{number}"
            if keeps_table(query.stages[name]):
                covered, values = generated + closing, [entry.value for entry in client.kv(name).items()]
            else:
                covered = generated
                values = [record.value for record in client.topic(name).read() if record.timestamp_ms < CLOSING_MS]
            for topic in SOURCES:
                load(connection, tmp_path / f"{topic}.json", [json.dumps(e.value).encode() for e in covered if e.topic == topic])
            expected = rows_of(connection, query.answer or query.stages[name])
            assert expected, name
            assert values, name
            load(connection, tmp_path / f"{name}.json", values)
            if (actual := rows_of(connection, f"select {query.columns} from {name}")) != expected:
                wrong[name] = len(actual), len(expected), sorted(set(actual) ^ set(expected))[:4]
        assert not wrong
