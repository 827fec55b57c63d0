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


def readme_table(headlines: Mapping[str, str], previous: str = "") -> str:
    """Return the README's table. A row that has none of ``headlines`` stays as it is in the text ``previous``.

    The measured figures in a row must come from one experiment.
    """
    rows = [
        (
            "**Single durable writes of 64 bytes to three nodes, at a fixed rate**",
            "**{fixed_rate}**",
            "The C program, which waits for neither a disk nor a follower: 49,871/s, p99 3.46 ms",
        ),
        (
            "Single writes to three nodes, with TLS and 20 live consumers",
            "{consumed}",
            "NATS JetStream {consumed_nats}: {consumed_synced} if it also syncs each write, {consumed_default} by default",
        ),
        (
            "A Python worker's backlog on three nodes, with synced acknowledgements",
            "{python_worker}",
            "nats-py, which waits for no acknowledgement: {nats_py}",
        ),
        ("The same in JavaScript", "{javascript_worker}", "nats.js, likewise: {nats_js}"),
        ("Batches of 1,000 to three nodes", "{batches_3}", ""),
        ("Pause in writes when the leader's process is killed", "{failover}", ""),
        ("A follower catches up on 8 million records", "{catch_up}", "The C program: 40 to 50 s"),
    ]
    figures = defaultdict(lambda: "not measured", headlines)
    cells = []
    for row in rows:
        is_measured = any(f"{{{name}}}" in row[1] for name in headlines)
        kept = None if is_measured else re.search(rf"^\| ({re.escape(row[0])}) \| (.*) \| (.*) \|$", previous, re.MULTILINE)
        cells.append(kept.groups() if kept else [cell.format_map(figures) for cell in row])
    return table(("Experiment", "ayder", "For comparison"), cells)
