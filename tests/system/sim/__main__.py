"""Run the simulator for as long as you like: ``python -m tests.system.sim --seed N --minutes M [--mutants]``.

Seeds go up from N. A failing seed is printed with its knobs; ``--seed N --minutes 0`` runs that one again, ``--keep NAME`` makes
it small and writes it to ``tests/system/sim/corpus``. ``--mutants`` breaks the code in every way of the list instead, says how
many seeds each took, and with ``--keep all`` writes a small run for each that has none (or none that still finds it).
``--founding`` runs the scenarios of ``founding.py`` instead of the general ones.
"""

from __future__ import annotations

import argparse
import collections
import sys
import time
from collections.abc import Callable

import attrs

from tests.system.sim import corpus, founding
from tests.system.sim.corpus import Script, failure_of, shrink
from tests.system.sim.mutant import Mutant
from tests.system.sim.mutants import MUTANTS, applied, kill, stories_that_notice
from tests.system.sim.world import Failure, Outcome, run_seed

CHUNK = 5


def soak(first: int, minutes: float, keep: str, run: Callable[[int], Outcome] = run_seed) -> int:
    """Seeds from ``first`` until the time is over; the number of failures."""
    began, spent, seed, failures = time.perf_counter(), time.process_time(), first, 0
    totals: collections.Counter[str] = collections.Counter()
    while True:
        try:
            for name, value in attrs.asdict(run(seed)).items():
                totals[name] += value
        except Failure as failure:
            failures += 1
            print(f"FAILED {failure}", flush=True)
            if keep:
                print(f"kept as {corpus.save(keep, shrink(Script.of_seed(seed)))}", flush=True)
        seed += 1
        if time.perf_counter() - began >= 60 * minutes:
            break
    hours, rate = totals["simulated_ms"] / 3_600_000, (seed - first) / (time.process_time() - spent)
    print(f"{seed - first} seeds from {first}, {failures} failed, {rate:.1f} a second of a core, {hours:.3f} simulated hours")
    print(", ".join(f"{total} {name}" for name, total in totals.items() if name not in ("trace", "simulated_ms")))
    return failures


def hunt_mutants(seconds: float, keep: str) -> int:
    """How many seeds every mutant takes, and which stories notice it; the number that nothing noticed."""
    escaped = 0
    scripts = [script for script in corpus.load().values() if script.mutant]
    for mutant in MUTANTS:
        spent, seed, found = time.process_time(), 0, None
        while found is None and time.process_time() - spent < seconds:
            found = kill(mutant, range(seed, seed + CHUNK))
            seed += CHUNK
        kept = next((script for script in scripts if script.mutant == mutant.name), None)
        if keep and found and (kept is None or not still_finds(kept, mutant)):
            kept = keep_killer(mutant, found[0])
        stories = stories_that_notice(mutant)
        escaped += found is None and kept is None and not stories and not mutant.directed
        simulated = f"seed {found[0] + 1}" if found else f"none in {seed}"
        marks = ("kept" if kept else "", ", ".join(stories[:3]), mutant.directed)
        print(f"{mutant.name:50} {simulated:14} {' | '.join(mark for mark in marks if mark)}", flush=True)
    return escaped


def still_finds(script: Script, mutant: Mutant) -> bool:
    """Whether a kept run passes without its mistake and fails with it."""
    with applied(mutant):
        fails = failure_of(script) is not None
    return fails and failure_of(script) is None


def keep_killer(mutant: Mutant, seed: int) -> Script | None:
    """Make the run that found a mistake small and keep it."""
    with applied(mutant):
        small = attrs.evolve(shrink(Script.of_seed(seed), budget=80), mutant=mutant.name)
    if not still_finds(small, mutant):
        return None
    corpus.save(mutant.slug, small)
    return small


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.system.sim", description=__doc__)
    parser.add_argument("--seed", type=int, default=time.time_ns() % 1_000_000_000, help="the first seed (default: random)")
    parser.add_argument("--minutes", type=float, default=1.0)
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--keep", default="", help="name under which a failing seed is kept")
    either.add_argument("--founding", action="store_true", help="faults during and right after the founding")
    parser.add_argument("--mutants", action="store_true")
    parser.add_argument("--mutant-seconds", type=float, default=20.0)
    options = parser.parse_args()
    if options.mutants:
        return hunt_mutants(options.mutant_seconds, options.keep)
    return soak(options.seed, options.minutes, options.keep, founding.run if options.founding else run_seed)


if __name__ == "__main__":
    sys.exit(min(main(), 1))
