"""Measure the figures of the benchmarks page and the README, and write them there: ``python -m bench [--only NAME,NAME]``.

Each section is written as soon as it is finished. A run of all sections first clears every figure, and describes itself in the
page's setup table. With ``--only``, that table and the other sections stay, and each new section gets its setup as a caption.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback
from pathlib import Path

from bench import headlines, page
from bench.node import REPOSITORY, fresh_directory
from bench.provenance import Setup
from bench.requirements import require
from bench.sections import SECTIONS, Scale, Section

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


def measure(name: str, scale: Scale, limit_s: float) -> Section | None:
    """Return a section's result, or ``None`` after printing why there is none."""
    started = time.monotonic()
    print(f"== {name}", flush=True)
    try:
        with fresh_directory(scale.root) as directory:
            signal.alarm(max(1, int(limit_s)))
            try:
                section = SECTIONS[name](scale._replace(root=directory))
            finally:
                signal.alarm(0)
    except (Exception, SystemExit, OutOfTime):
        traceback.print_exc()
        return None
    print(f"{section.text}\n({time.monotonic() - started:.0f} s)\n", flush=True)
    return section


def clear(output: Path, setup: Setup) -> None:
    """Remove every figure, so that none from another run is left under this run's setup."""
    texts = dict.fromkeys(SECTIONS, "Not measured.") | {"setup": setup.table()}
    for path in page.SECTION_PAGES:
        page.fill(output / path, texts)
    write_headlines(output)


def write(output: Path, name: str, section: Section) -> None:
    for path in page.SECTION_PAGES:
        page.fill(output / path, {name: section.text})
    if section.chart:
        (output / page.CHART).write_text(section.chart)
    write_headlines(output)


def write_headlines(output: Path) -> None:
    page.fill(output / page.README, headlines.tables((output / page.PAGE).read_text()))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("--only", help=f"keep the other figures, and measure these, in the given order: {', '.join(SECTIONS)}")
    parser.add_argument("--rounds", type=int, help="the most rounds in any experiment; 3 is the least to publish")
    parser.add_argument("--trial", action="store_true", help="measure very little, and write to copies under --data-root")
    parser.add_argument("--minutes", type=float, default=90, help="stop after this time (default: %(default)s)")
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    names = options.only.split(",") if options.only else list(SECTIONS)
    if unknown := set(names) - SECTIONS.keys():
        parser.error(f"unknown sections: {', '.join(unknown)}")
    if not options.only:
        programs = ("cc", "wrk", "h2load", "nginx", "node", "redis-server", "redis-benchmark", "nats-server", "strace")
        require(*programs, packages=("celery", "dramatiq", "duckdb", "hiredis", "nats", "redis"))
    deadline, root, output = time.monotonic() + 60 * options.minutes, options.data_root.resolve(), REPOSITORY
    if options.trial:
        root = output = root / "trial"
        for path in (*page.SECTION_PAGES, page.README):
            (output / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPOSITORY / path, output / path)
    signal.signal(signal.SIGALRM, out_of_time)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # servers and suspended workers must be stopped
    setup = Setup(root)
    if not options.only:
        clear(output, setup)
    scale = Scale(root, options.trial, options.rounds)
    failed = []
    subprocess.run([sys.executable, "-m", "compileall", "-q", "-j0", REPOSITORY / "ayder"], check=True)
    for name in names:
        limit_s = min(deadline - time.monotonic(), SECTION_LIMIT_S)
        if limit_s > 0 and (busy := busy_share()) > 0.2:
            print(f"WARNING: other work uses {busy:.0%} of the CPUs. Do not publish the next section.")
        section = measure(name, scale, limit_s) if limit_s > 0 else None
        if section is None:
            failed.append(name)
            continue
        if options.only:
            section = section._replace(text=f"{section.text}\n\n{setup.caption(section.text)}")
        write(output, name, section)
    print(f"The results are in {output / page.PAGE}.")
    if failed:
        sys.exit(f"Not measured; repeat with --only {','.join(failed)}")


if __name__ == "__main__":
    main()
