"""Makes the README's tables from those of the benchmarks page, so that the two cannot disagree."""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from bench.page import REGION, table

DEFAULT, SYNCED = "NATS, default", "NATS, `sync_interval: always`"
LIVE_JOB = "Median delivery of a live job"
NOT_MEASURED = "not measured"


class Figures(NamedTuple):
    """The text of the benchmarks page."""

    text: str

    def row(self, section: str, *first_cells: str) -> dict[str, str]:
        """Return the cells, by their headings, of the first row that begins with ``first_cells`` in a section's first table."""
        region = next(match[0] for match in REGION.finditer(self.text) if match[2] == section)
        rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in region.splitlines() if line.startswith("|")]
        found = (zip(rows[0], row, strict=True) for row in rows if tuple(row[: len(first_cells)]) == first_cells)
        return defaultdict(lambda: NOT_MEASURED, next(found, ()))

    def call(self, name: str, at_once: int) -> tuple[str, str, str]:
        row = self.row("concurrent_calls", name, str(at_once))
        return row["ayder"], row[f"÷ {DEFAULT}"], row[f"÷ {SYNCED}"]

    def worker(self, name: str) -> tuple[str, str, str]:
        row = self.row("clients", name)
        return per_second(row["Jobs/s"]), row["÷ NATS"], ""

    def systems(self, section: str, column: str, *case: str) -> tuple[str, str, str]:
        ours, default, synced = (self.row(section, *case, system)[column] for system in ("ayder", DEFAULT, SYNCED))
        return per_second(ours), ratio(ours, default), ratio(ours, synced)


def per_second(rate: str) -> str:
    return f"{rate}/s" if rate[-1].isdigit() else rate


def ratio(ours: str, theirs: str) -> str:
    return ours if ours == NOT_MEASURED else f"{float(ours.replace(',', '')) / float(theirs.replace(',', '')):.2f}"


def tables(page_text: str) -> dict[str, str]:
    """Return the text of each of the README's regions."""
    figures = Figures(page_text)
    failover = figures.row("recovery", "From SIGKILL of the leader's process to the next acknowledged write")["Result"]
    beside_nats = [
        ("The production case: single writes with TLS, deduplicated", *figures.systems("production", "Requests/s", "Production")),
        ("The same with 20 live consumers", *figures.systems("consumers", "Highest records/s")),
        ("Python's `send`, 64 at once", *figures.call("Python's `send`", 64)),
        ("Python's `send`, one at a time", *figures.call("Python's `send`", 1)),
        ("JavaScript's `publish`, 64 at once", *figures.call("JavaScript's `publish`", 64)),
        ("A Python worker's backlog", *figures.worker("Python's `run`, one at a time")),
        ("The same with an async worker", *figures.worker("`run` of `AsyncClient`, eight at once")),
        ("A JavaScript worker's backlog", *figures.worker("JavaScript's `work`, one at a time")),
        ("Median delivery of a job, at 20 a second (lower is better)", *figures.call(f"{LIVE_JOB}, at 20/s", 1)),
        ("The same at 100 a second", *figures.call(f"{LIVE_JOB}, at 100/s", 1)),
        ("Pause in writes when the leader's process is killed", failover, "", ""),
    ]
    fixed = figures.row("target_rate", "Durable, at a fixed rate")
    beside_the_c_program = [
        (
            "Writes of 64 bytes at a fixed rate, from a load generator in C on 512 connections",
            ", p99 ".join(filter(None, [per_second(fixed["Records/s"]), fixed["p99"]])),
            "49,871/s, p99 3.46 ms",
        ),
        (
            "A follower catches up on 8 million records",
            figures.row("catch_up", "ayder")["Time until the cluster is healthy"],
            "40 to 50 s",
        ),
    ]
    return {
        "headlines": table(("Three nodes", "ayder", "÷ NATS by default", "÷ NATS that syncs"), beside_nats),
        "c_program": table(("Three nodes", "ayder", "The C program"), beside_the_c_program),
    }
