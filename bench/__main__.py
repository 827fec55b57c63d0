"""Measure the figures of the benchmarks page and the README, and write them there: ``python -m bench [--only NAME,NAME]``.

Each section is written as soon as it is finished. One that fails is marked as not measured, and ``--only`` repeats
it. The README's figures come from several sections, so the results are also kept in ``results.json`` under ``--data-root``.
"""

from __future__ import annotations

import argparse
import importlib.metadata
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import time
import traceback
from pathlib import Path
from typing import Any

from ayder import __version__
from bench import page
from bench.cluster import machine_line
from bench.node import REPOSITORY, fresh_directory
from bench.requirements import require
from bench.sections import SECTIONS, Scale

SECTION_LIMIT_S = 600


class OutOfTime(BaseException):
    """Not an ``Exception``, so that no retry loop catches it."""


def out_of_time(*_: object) -> None:
    raise OutOfTime


def busy_share() -> float:
    """Return the share of the machine's CPU time that is in use during a moment."""

    def idle_s() -> float:
        return float(Path("/proc/uptime").read_text().split()[1])

    before, began = idle_s(), time.perf_counter()
    time.sleep(0.3)
    return 1 - (idle_s() - before) / (time.perf_counter() - began) / (os.cpu_count() or 1)


def output_of(*words: str) -> str:
    return subprocess.run(words, cwd=REPOSITORY, capture_output=True, text=True, check=True).stdout.strip()


def setup_table(root: Path) -> str:
    redis, nats = (re.findall(r"v=?(\d[\d.]+)", output_of(name, "--version"))[0] for name in ("redis-server", "nats-server"))
    if tuple(map(int, nats.split(".")[:2])) < (2, 10):
        sys.exit(f"This benchmark needs NATS 2.10 or later for sync_interval, not {nats}.")
    versions = {"CPython": platform.python_version(), "Redis": redis, "NATS": nats}
    versions["Node.js"] = output_of("node", "--version").removeprefix("v")
    versions["BullMQ"] = output_of("node", "--print", 'require("bullmq/package.json").version')
    packages = {"Celery": "celery", "Dramatiq": "dramatiq", "redis-py": "redis", "DuckDB": "duckdb"}
    versions |= {name: importlib.metadata.version(package) for name, package in packages.items()}
    rows = [
        ("Release", f"{__version__}, at commit `{output_of('git', 'log', '-1', '--format=%h')}`"),
        ("Machine", f"{machine_line(root)}; {platform.system()}"),
        ("Software", ", ".join(f"{name} {version}" for name, version in versions.items())),
    ]
    return page.table(("Item", "Setup"), rows)


def measure(name: str, root: Path, *, is_trial: bool, limit_s: float) -> dict[str, Any] | None:
    """Return a section's result, or ``None`` after printing why there is none."""
    started = time.monotonic()
    print(f"== {name}", flush=True)
    try:
        with fresh_directory(root) as directory:
            signal.alarm(max(1, int(limit_s)))
            try:
                section = SECTIONS[name](Scale(directory, is_trial))
            finally:
                signal.alarm(0)
    except (Exception, SystemExit, OutOfTime):
        traceback.print_exc()
        return None
    print(f"{section.text}\n({time.monotonic() - started:.0f} s)\n", flush=True)
    return section._asdict()


def write(output: Path, results: dict[str, Any]) -> None:
    """Replace every figure, so that none from another run is left under this run's setup."""
    texts = dict.fromkeys(SECTIONS, "Not measured.") | {name: result["text"] for name, result in results.items()}
    for path in page.SECTION_PAGES:
        page.fill(output / path, texts)
    headlines = {}
    for result in results.values():
        headlines |= result.get("headlines", {})
        if result.get("chart"):
            (output / page.CHART).write_text(result["chart"])
    page.fill(output / page.README, {"headlines": page.readme_table(headlines)})


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("--only", help=f"keep the other results of the previous run, and measure some of: {', '.join(SECTIONS)}")
    parser.add_argument("--trial", action="store_true", help="measure very little, and write to copies under --data-root")
    parser.add_argument("--minutes", type=float, default=60, help="stop after this time (default: %(default)s)")
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    names = options.only.split(",") if options.only else list(SECTIONS)
    if unknown := set(names) - SECTIONS.keys():
        parser.error(f"unknown sections: {', '.join(unknown)}")
    programs = ("cc", "wrk", "h2load", "nginx", "node", "redis-server", "redis-benchmark", "nats-server", "strace")
    require(*programs, packages=("celery", "dramatiq", "duckdb", "hiredis", "redis"))
    deadline, root, output = time.monotonic() + 60 * options.minutes, options.data_root.resolve(), REPOSITORY
    if options.trial:
        root = output = root / "trial"
        for path in (*page.SECTION_PAGES, page.README):
            (output / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPOSITORY / path, output / path)
    signal.signal(signal.SIGALRM, out_of_time)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # servers and suspended workers must be stopped
    saved, failed = root / "results.json", []
    results = json.loads(saved.read_text()) if options.only and saved.exists() else {}
    results["setup"] = {"text": setup_table(root)}
    subprocess.run([sys.executable, "-m", "compileall", "-q", "-j0", REPOSITORY / "ayder"], check=True)
    for name in names:
        limit_s = min(deadline - time.monotonic(), SECTION_LIMIT_S)
        if limit_s > 0 and (busy := busy_share()) > 0.2:
            print(f"WARNING: other work uses {busy:.0%} of the CPUs. Do not publish the next section.")
        result = measure(name, root, is_trial=options.trial, limit_s=limit_s) if limit_s > 0 else None
        if result is None:
            failed.append(name)
            continue
        results[name] = result
        saved.write_text(json.dumps(results))
        write(output, results)
    print(f"The results are in {output / page.PAGE}.")
    if failed:
        sys.exit(f"Not measured; repeat with --only {','.join(failed)}")


if __name__ == "__main__":
    main()
