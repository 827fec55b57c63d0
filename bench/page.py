"""Formats measured figures, and writes them into the marked regions of the benchmarks page and the README."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

PAGE, README, CHART = Path("docs/reference/benchmarks.md"), Path("README.md"), Path("docs/reference/latency.svg")
REGION = re.compile(r"(<!-- measured: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)


def figure(value: float, digits: int = 3) -> str:
    """Round a positive number to ``digits`` significant digits."""
    places = digits - 1 - math.floor(math.log10(float(f"{value:.{digits}g}")))
    return f"{round(value, places):,.{max(places, 0)}f}"


def duration(seconds: float) -> str:
    return f"{figure(seconds, 2)} s" if seconds else "0 s"


def ms(value: float) -> str:
    return f"{figure(value, 2)} ms"


def us(value: float) -> str:
    return f"{figure(value, 2)} µs"


def table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = ["| " + " | ".join(map(str, row)) + " |" for row in (head, *rows)]
    return "\n".join([lines[0], "|" + "---|" * len(head), *lines[1:]])


def fill(path: Path, texts: Mapping[str, str]) -> None:
    """Replace the regions of a file that ``texts`` names."""

    def replaced(match: re.Match[str]) -> str:
        return f"{match[1]}\n{texts[match[2]]}\n\n{match[3]}" if match[2] in texts else match[0]

    path.write_text(REGION.sub(replaced, path.read_text()))


def readme_table(headlines: Mapping[str, str]) -> str:
    """Return the README's table."""
    rows = [
        ("**Production, sustained**: three nodes, TLS, the Python client's request, 20 topics", "**{sustained}**", "", ""),
        ("The same in its first seconds", "{production}", "NATS: {production_synced}", "NATS: {production_default}"),
        ("Three nodes, no TLS, a typical request, one topic", "{plain}", "NATS: {plain_synced}", "NATS: {plain_default}"),
        ("The same on 900 connections", "{highest}", "NATS: {highest_synced}", "NATS: {highest_default}"),
        (
            "Three nodes, minimal requests at a fixed rate of up to 50,000/s, 512 connections",
            "{target_rate}",
            "",
            "The C program, as reported for three machines: 49,871/s, p99 3.46 ms",
        ),
        ("A killed follower catches up on 8 million records", "{catch_up}", "", "The C program, as reported: 40 to 50 s"),
        (
            "Jobs with `Queue.run`: one worker with a concurrency of 8, one node",
            "{jobs_8}",
            "BullMQ: {bullmq_8}; Dramatiq: {dramatiq_8}",
            "",
        ),
        ("The same with a concurrency of 64", "{jobs_64}", "BullMQ: {bullmq_64}; Dramatiq: {dramatiq_64}", ""),
        (
            "Tasks with their defaults (child processes, stored results), eight at once",
            "{tasks}",
            "Dramatiq: {dramatiq_tasks}; Celery: {celery_tasks}",
            "",
        ),
        ("One node, a typical request", "{one_node}", "Redis Streams: {redis}", ""),
        ("Three nodes, batches of 1,000 records", "{batches_3}", "", ""),
        ("Three nodes, median and p99 latency at 5,000 requests/s", "{at_5000}", "", ""),
        ("Median time from produce to a waiting long poll", "{long_poll}", "", "NATS JetStream: {jetstream}"),
        ("Median pause in writes when the leader's process is killed", "{failover}", "", ""),
    ]
    figures = defaultdict(lambda: "not measured", headlines)
    head = ("Workload", "ayder", "Peers that sync every write", "With their default, which syncs later")
    return table(head, [[cell.format_map(figures) for cell in row] for row in rows])
