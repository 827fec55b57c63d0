"""Formats measured figures, and writes them into the marked regions of the benchmarks page and the README."""

from __future__ import annotations

import math
import re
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
    """Return the README's table. Raises ``KeyError`` if a figure has not been measured."""
    rows = [
        (
            "**Typical requests**, one record each, 64 connections",
            "**{app}/s** ({app_ratio} × Redis Streams with fsync)",
            "**{app_3}/s**",
        ),
        (
            "With an idempotency key, which the Python client always sends",
            "{idempotent}/s ({idempotent_ratio} × Redis)",
            "{idempotent_3}/s",
        ),
        ("Batches of 1,000 records", "{batches_1} records/s", "{batches_3} records/s"),
        ("Median latency on one connection", "{alone_1}", "{alone_3}"),
        ("Median and p99 latency at 5,000 requests/s", "", "{at_5000}"),
        ("Median time from produce to a waiting long poll", "", "{long_poll}"),
        ("Median pause in writes when the leader's process is killed", "", "{failover}"),
    ]
    return table(("Workload", "One node", "Three nodes"), [[cell.format_map(headlines) for cell in row] for row in rows])
