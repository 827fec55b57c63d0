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
        (
            "**Production**: three nodes, TLS, the Python client's request, 20 topics",
            "**{production}**",
            "NATS: {production_synced}",
            "NATS: {production_default}",
        ),
        ("The same in a longer run, once records are packed and idempotency keys expire", "{sustained}", "", ""),
        ("Three nodes, no TLS, a typical request, one topic", "{plain}", "NATS: {plain_synced}", "NATS: {plain_default}"),
        ("The highest rate: the same on 900 connections", "{highest}", "NATS: {highest_synced}", "NATS: {highest_default}"),
        (
            "Jobs with `Queue.run`: one worker with a concurrency of 64, one node",
            "{jobs}",
            "BullMQ: {bullmq}; Dramatiq: {dramatiq}",
            "",
        ),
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
