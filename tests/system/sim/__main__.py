"""Run the deterministic simulator: ``python -m tests.system.sim --seed N --minutes M [--mutants]``.

Seeds count up from N, and a failing seed is printed with its knobs. ``--seed N --minutes 0`` replays that one seed, and
``--keep NAME`` shrinks the failure and saves it in ``tests/system/sim/kept_runs`` as a regression test.

``--mutants`` runs mutation testing instead and reports how many seeds it took to detect each mutant. With ``--keep all``, it
also saves a shrunk run for every mutant that no saved run detects. ``--refresh`` finds a new seed for each saved run that
no longer detects its mutant. Each of the ``SCENARIOS`` has a flag, which runs it instead of the general one.
"""

from __future__ import annotations

import argparse
import collections
import sys
import time
from collections.abc import Callable

import attrs

from tests.system.sim import (
    bootstrap_scenario,
    corpus,
    divergence_scenario,
    links_scenario,
    parked_reads_scenario,
    rare_faults_scenario,
    restore_scenario,
)
from tests.system.sim.corpus import Script, failure_of, shrink
from tests.system.sim.mutant import Mutant
from tests.system.sim.mutants import MUTANTS, applied, kill, stories_that_notice
from tests.system.sim.world import Failure, Outcome, run_decaying, run_seed

CHUNK = 5
SCENARIOS = {
    "founding": (bootstrap_scenario.run, "inject faults during and right after cluster bootstrap"),
    "decay": (run_decaying, "also flip bits in the old segments of any number of members"),
    "divergence": (divergence_scenario.run, "let a node return to a cluster that has lost its entries"),
    "links": (links_scenario.run, "give the links a delay, a rate and a bounded buffer, and some disks slow syncs"),
    "parked": (parked_reads_scenario.run, "park every read, while leaders are paused and replaced"),
    "rare": (rare_faults_scenario.run, "make rare combinations of faults frequent"),
    "restore": (restore_scenario.run, "start the cluster on stale data directories, and inject faults while it resumes"),
}


def soak(first: int, minutes: float, keep: str, run: Callable[[int], Outcome] = run_seed, seeds: int = 0) -> int:
    """Run consecutive seeds from ``first`` for ``minutes``, or ``seeds`` of them if given. Return the number of failures."""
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
        if seed - first == seeds or (not seeds and time.perf_counter() - began >= 60 * minutes):
            break
    hours, rate = totals["simulated_ms"] / 3_600_000, (seed - first) / (time.process_time() - spent)
    print(f"{seed - first} seeds from {first}, {failures} failed, {rate:.1f} a second of a core, {hours:.3f} simulated hours")
    print(", ".join(f"{total} {name}" for name, total in totals.items() if name not in ("trace", "simulated_ms")))
    return failures


def run_mutation_tests(seconds: float, keep: str) -> int:
    """Print which seed and which golden transcripts detect each mutant, and return the number of survivors."""
    escaped = 0
    scripts = [script for script in corpus.load().values() if script.mutant]
    for mutant in MUTANTS:
        spent, seed, found = time.process_time(), 0, None
        while found is None and time.process_time() - spent < seconds:
            found = kill(mutant, range(seed, seed + CHUNK))
            seed += CHUNK
        kept = next((script for script in scripts if script.mutant == mutant.name), None)
        if keep and found and (kept is None or not detects_mutant(kept, mutant)):
            kept = save_killer(mutant, found[0])
        stories = stories_that_notice(mutant)
        escaped += found is None and kept is None and not stories and not mutant.directed
        simulated = f"seed {found[0] + 1}" if found else f"none in {seed}"
        marks = ("kept" if kept else "", ", ".join(stories[:3]), mutant.directed)
        print(f"{mutant.name:50} {simulated:14} {' | '.join(mark for mark in marks if mark)}", flush=True)
    return escaped


def refresh() -> int:
    """Give each saved run a seed that detects its mutant, and return the number of runs for which none was found."""
    mutants, missed = {mutant.name: mutant for mutant in MUTANTS}, 0
    for name, script in corpus.load().items():
        found = corpus.detecting(script, mutants[script.mutant], retries=300) if script.mutant else script
        if found is None or (found != script and failure_of(found) is not None):
            missed += 1
            print(f"{name}: {'no seed detects the mutant' if found is None else f'seed {found.seed} fails without the mutant'}")
        elif found != script:
            print(f"{corpus.save(name, found)}: seed {found.seed}", flush=True)
    return missed


def detects_mutant(script: Script, mutant: Mutant) -> bool:
    """Return whether a saved run fails with the mutant applied and passes without it."""
    with applied(mutant):
        fails = failure_of(script) is not None
    return fails and failure_of(script) is None


def save_killer(mutant: Mutant, seed: int) -> Script | None:
    """Shrink and save the run that detected a mutant. Return ``None`` if the shrunk run does not isolate the mutant."""
    with applied(mutant):
        small = attrs.evolve(shrink(Script.of_seed(seed), budget=80), mutant=mutant.name)
    if not detects_mutant(small, mutant):
        return None
    corpus.save(mutant.slug, small)
    return small


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.sim", description=__doc__)
    parser.add_argument("--seed", type=int, default=time.time_ns() % 1_000_000_000, help="the first seed (default: random)")
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--seeds", type=int, default=0, help="run this many seeds, instead of for --minutes")
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--keep", default="", help="shrink a failing seed and save it under this name")
    for name, (run, description) in SCENARIOS.items():
        either.add_argument(f"--{name}", dest="run", action="store_const", const=run, default=run_seed, help=description)
    parser.add_argument("--mutants", action="store_true")
    parser.add_argument("--mutant-seconds", type=float, default=20.0)
    parser.add_argument("--refresh", action="store_true", help="find new seeds for saved runs that miss their mutants")
    options = parser.parse_args()
    if options.refresh:
        return refresh()
    if options.mutants:
        return run_mutation_tests(options.mutant_seconds, options.keep)
    return soak(options.seed, options.minutes, options.keep, options.run, options.seeds)


if __name__ == "__main__":
    sys.exit(min(main(), 1))
