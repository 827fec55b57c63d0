"""Formats measured figures, and writes them into the marked regions of the manual and the README."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

PAGE, README, CHART = Path("docs/reference/benchmarks.md"), Path("README.md"), Path("docs/reference/latency.svg")
TUNING = Path("docs/operations/performance-tuning.md")
"""The page that has the sizing table."""
DETAILS = Path("bench/README.md")
SECTION_PAGES = (PAGE, TUNING, DETAILS)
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
    """Return the README's table. All figures in a row must come from one experiment."""
    rows = [
        (
            "**Single writes to three nodes, with TLS, idempotency keys and 20 live consumers that commit every second**",
            "**{consumed}**",
            "NATS JetStream, acknowledging each message: {consumed_synced} if it syncs each write, {consumed_default} by default",
        ),
        (
            "Median time to delivery at 1,000 such writes/s, committing every second",
            "{delivery}",
            "NATS JetStream, acknowledging each message: {delivery_synced} if it syncs each write, {delivery_default} by default",
        ),
        (
            "The same writes without consumers",
            "{production}",
            "NATS JetStream: {production_synced} if it syncs each write, {production_default} by default",
        ),
        ("The same once compression and key expiry begin", "{sustained_ratio} of the first seconds' rate", ""),
        ("Batches of 1,000 to three nodes", "{batches_3}", ""),
        ("Latency of three nodes at 5,000 writes/s", "{at_5000}", ""),
        ("Single writes to a rocket topic on one node", "{rocket}", "Redis Streams without persistence: {redis_in_memory}"),
        ("Jobs, eight at once", "{jobs_8}", "BullMQ: {bullmq_8}; Dramatiq: {dramatiq_8}"),
        ("Tasks with stored results, in eight processes", "{tasks}", "Dramatiq: {dramatiq_tasks}; Celery: {celery_tasks}"),
        ("Pause in writes when the leader's process is killed", "{failover}", ""),
        ("A follower catches up on 8 million records", "{catch_up}", ""),
    ]
    figures = defaultdict(lambda: "not measured", headlines)
    head = ("Experiment", "ayder", "For comparison")
    return table(head, [[cell.format_map(figures) for cell in row] for row in rows])
