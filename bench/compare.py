"""This tree against an earlier commit: ``python -m bench.compare [--only NAME,NAME] [--commit COMMIT]``.

Both versions stay running and take turns, in an order that alternates. Each line has the median of this tree, that of the earlier
commit, and the median and the range of their ratios within the rounds. The earlier commit runs on today's libraries.

Rates and latencies need an idle machine, and a data directory on a real disk. Ratios of CPU time are usable on a busy machine,
although work that is batched gets cheaper there.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
import time
import traceback
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench.compared_workloads import WORKLOADS, Figures, Workload
from bench.node import PREVIOUS_RELEASE, REPOSITORY, checkout, fresh_directory, interpreter_line, running
from bench.page import figure


def report(name: str, ours: list[Figures], theirs: list[Figures]) -> None:
    for unit in ours[0]:
        now, before = ([figures[unit] for figures in rounds] for rounds in (ours, theirs))
        ratios = [new / old for new, old in zip(now, before, strict=True)]
        spread = f" ({min(ratios):.2f} to {max(ratios):.2f})" if len(ratios) > 1 else ""
        medians = f"{figure(median(now)):>9} against {figure(median(before)):>9} {unit:12}"
        print(f"  {name:36} {medians} {median(ratios):.2f} x{spread}", flush=True)


def compare(workload: Workload, root: Path, earlier: Path, rounds: int) -> None:
    with ExitStack() as stack:
        loads = {}
        for source in (REPOSITORY, earlier):
            with running(source):
                loads[source] = stack.enter_context(workload.prepare(stack.enter_context(fresh_directory(root))))

        def measure(source: Path, name: str) -> Figures:
            with running(source):
                return loads[source][name]()

        if workload.baseline:
            baseline = [measure(earlier, workload.baseline) for _ in range(rounds)]
            for name in loads[REPOSITORY]:
                report(name, [measure(REPOSITORY, name) for _ in range(rounds)], baseline)
            return

        for name in loads[REPOSITORY]:
            found: dict[Path, list[Figures]] = {REPOSITORY: [], earlier: []}
            for number in range(rounds):
                for source in list(found)[:: 1 if number % 2 else -1]:
                    found[source].append(measure(source, name))
            report(name, found[REPOSITORY], found[earlier])


def main() -> None:
    names = "\n".join(f"  {name:18}{workload.prepare.__doc__.splitlines()[0]}" for name, workload in WORKLOADS.items())
    parser = argparse.ArgumentParser(
        prog="python -m bench.compare",
        description=__doc__,
        epilog=f"workloads:\n{names}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", default=",".join(WORKLOADS), help="the workloads to run, in this order (default: all)")
    parser.add_argument("--commit", default=PREVIOUS_RELEASE, help="default: the previous release")
    parser.add_argument("--rounds", type=int, help="instead of each workload's own number")
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    if unknown := set(options.only.split(",")) - WORKLOADS.keys():
        parser.error(f"unknown workloads: {', '.join(unknown)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # servers and suspended workers must be stopped

    root, failed = options.data_root.resolve(), []
    print(interpreter_line(), flush=True)
    with checkout(root, options.commit) as earlier:
        subprocess.run([sys.executable, "-m", "compileall", "-q", "-j0", earlier / "ayder", REPOSITORY / "ayder"], check=True)
        for name in options.only.split(","):
            workload, started = WORKLOADS[name], time.monotonic()
            print(f"== {name}: {workload.prepare.__doc__.splitlines()[0]}", flush=True)
            try:
                compare(workload, root, earlier, options.rounds or workload.rounds)
            except (Exception, SystemExit):
                traceback.print_exc()
                failed.append(name)
            print(f"({time.monotonic() - started:.0f} s)", flush=True)
    if failed:
        sys.exit(f"Not measured: {','.join(failed)}")


if __name__ == "__main__":
    main()
