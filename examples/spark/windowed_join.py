"""Join two topics within a time window, with both Spark and ayder, and compare the results.

    python examples/spark/windowed_join.py http://127.0.0.1:1109 dev

Needs ``pip install '.[spark]'``, Java 17 and a running node. The script writes a few hundred ad impressions and clicks to the
topics ``shown`` and ``clicked``, and pairs each click with the same visitor's impressions within five seconds. It fails if
Spark and ``POST /broker/join`` disagree.
"""

from __future__ import annotations

import json
import os
import random
import sys
import urllib.error
import urllib.request
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as f

from ayder.spark import AyderDataSource

WINDOW_MS = 5_000
VISITORS = 20
START_MS = 1_700_000_000_000


def call(url: str, token: str, path: str, body: Any, kind: str = "application/json") -> Any:
    """Send a request and return the decoded JSON response."""
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    request = urllib.request.Request(url + path, data, {"Content-Type": kind, "Authorization": f"Bearer {token}"})
    with urllib.request.urlopen(request, timeout=30) as answer:
        return json.load(answer)


def fill(url: str, token: str, topic: str, events: list[dict[str, Any]]) -> None:
    """Write the events once, however often the script runs, by using the topic name as the idempotency key."""
    call(url, token, "/broker/topics", {"name": topic, "partitions": 1})
    lines = "\n".join(json.dumps(event) for event in events).encode()
    call(url, token, f"/broker/topics/{topic}/produce-ndjson?partition=0&idempotency_key={topic}", lines)


def events(chance: random.Random, count: int, name: str) -> list[dict[str, Any]]:
    """Generate the events of some visitors over two minutes."""
    times = sorted(chance.randrange(120_000) for _ in range(count))
    return [{"visitor": chance.randrange(VISITORS), "at": START_MS + time, name: number} for number, time in enumerate(times)]


def table(spark: SparkSession, url: str, token: str, topic: str, name: str) -> DataFrame:
    """Read a topic's events as columns."""
    read = spark.read.format("ayder").options(url=url, token=token, topic=topic).load()
    parsed = f.from_json(f.col("value").cast("string"), f"visitor int, at long, {name} int")
    return read.select(parsed.alias("event")).select("event.*")


def by_spark(spark: SparkSession, url: str, token: str) -> set[tuple[int, int]]:
    """Return the (shown, clicked) pairs that Spark finds."""
    shown = table(spark, url, token, "shown", "shown").withColumnRenamed("at", "shown_at")
    clicked = table(spark, url, token, "clicked", "clicked").withColumnRenamed("at", "clicked_at")
    near = f.abs(f.col("shown_at") - f.col("clicked_at")) <= WINDOW_MS
    return {(row.shown, row.clicked) for row in shown.join(clicked, "visitor").where(near).collect()}


def by_node(url: str, token: str) -> set[tuple[int, int]]:
    """Return the (shown, clicked) pairs that ayder finds."""
    answer = call(url, token, "/broker/join", {
        "left": {"topic": "shown", "partition": 0, "offset": 0, "limit": 10_000},
        "right": {"topic": "clicked", "partition": 0, "offset": 0, "limit": 10_000},
        "on": {"left_key": "visitor", "right_key": "visitor"},
        "window": {"size_ms": WINDOW_MS, "left_time_field": "at", "right_time_field": "at"},
        "emit": {"left_fields": ["shown"], "right_fields": ["clicked"], "max_rows": 100_000},
    })  # fmt: skip
    assert not answer["truncated"], answer["stopped_by"]
    return {(row["left"]["shown"], row["right"]["clicked"]) for row in answer["rows"]}


def main(url: str, token: str) -> None:
    """Write the events, run both joins and compare them."""
    chance = random.Random(7)
    fill(url, token, "shown", events(chance, 400, "shown"))
    fill(url, token, "clicked", events(chance, 150, "clicked"))
    os.environ["PYSPARK_PYTHON"] = sys.executable
    spark = SparkSession.builder.master("local[2]").config("spark.ui.enabled", "false").getOrCreate()
    spark.dataSource.register(AyderDataSource)
    theirs, ours = by_spark(spark, url, token), by_node(url, token)
    print(f"{len(ours)} pairs")
    if not ours or theirs != ours:
        raise SystemExit(f"Spark found {len(theirs)}: {sorted(theirs ^ ours)[:5]} are not in both")


if __name__ == "__main__":
    main(*(sys.argv[1:3] if len(sys.argv) > 2 else ("http://127.0.0.1:1109", "dev")))
