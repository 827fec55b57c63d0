"""Check that the simulator reaches every branch of the Raft rules: ``python -m tests.system.sim.branches --minutes M``.

A branch that no simulation takes is tested only by the examples that its author thought of. This program runs all scenarios
in turn, each with consecutive seeds, until every branch in ``RULES`` has been taken. It fails if the time runs out first.
Reach a new branch by extending a scenario. If that is impossible, give the reason in ``EXCEPTIONS``.

The other modules of ``ayder/raft`` move bytes and measure time, and decide no vote, commit, truncation or repair.
"""

from __future__ import annotations

import argparse
import itertools
import json
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import coverage

import ayder.raft
from tests.system.sim import (
    bootstrap_scenario,
    divergence_scenario,
    links_scenario,
    parked_reads_scenario,
    rare_faults_scenario,
    resize_scenario,
    restore_scenario,
    stale_copy_scenario,
)
from tests.system.sim.world import Failure, run_decaying, run_seed

PACKAGE = Path(ayder.raft.__file__).parent
RULES = (
    "bootstrap", "consensus", "history", "leader", "majority_check", "membership", "node_state", "peer_memory", "peer_reports",
    "progress", "quorum", "raft_log", "repair", "restore_agreement", "rollback",
)  # fmt: skip
EXCEPTIONS = {
    ("Consensus._dispatch", "case "): "the driver passes no other type of message",
    ("Consensus.objection", ""): "no correct member sends such a message",
    ("Membership.", "raise "): "rejects an invalid request or entry, and changes nothing",
    ("_Reader.", "raise "): "rejects a truncated entry",
    ("Membership.encode", "addresses"): "simulated nodes have no addresses",
    ("NodeState.copies", ""): "only counts copies for a response",
    ("_refusal", "causes.append"): "only words an error",
    ("_refusal", "advice = "): "only words an error",
    ("PeerMemory.take", ""): "guards against a call that is never due, and against more than 64 former members",
    ("Leader.append_read", "return None"): "drops a read that a worker thread has overtaken; the entries are then read again",
    ("Leader.snapshot_message", "return None"): "drops an offer that a worker thread has overtaken",
    ("snapshot_progress", "(returns)"): "only resets a timer",
    ("Leader.", "successor is not None:  ->  (returns)"): "a leader that hears from no voter steps down anyway",
    ("RaftLog.__init__", "snapshot.index > view.last_index"): "start-up accepts no checkpoint beyond the end of the log",
    ("Repair.founder_is_blank", "(returns)"): "needs a reply to an earlier process, which no connection delivers",
}
"""Why branches need not be reached, by a part of the function's name and a part of the condition or of the next line."""


class Branch(NamedTuple):
    file: str
    line: int
    function: str
    text: str
    """The condition, and the line to which it never led."""

    @property
    def is_excepted(self) -> bool:
        return any(function in self.function and text in self.text for function, text in EXCEPTIONS)


SCENARIOS: dict[str, Callable[[int], object]] = {
    "general": run_seed,
    "decay": run_decaying,
    "founding": bootstrap_scenario.run,
    "restore": restore_scenario.run,
    "divergence": divergence_scenario.run,
    "links": links_scenario.run,
    "parked reads": parked_reads_scenario.run,
    "resize": resize_scenario.run,
    "stale copies": partial(stale_copy_scenario.run, kills=True),
    "undetectable copies": stale_copy_scenario.run_unjudged,
    **{name: partial(rare_faults_scenario.run_family, name) for name in rare_faults_scenario.FAMILIES},
}


def missing_branches(measurement: coverage.Coverage) -> list[Branch]:
    with tempfile.NamedTemporaryFile("r") as report:
        measurement.json_report(outfile=report.name)
        files = json.load(report)["files"]
    missing = []
    for name, measured in files.items():
        lines = Path(name).read_text().splitlines()
        for function, region in measured["functions"].items():
            for line, target in region["missing_branches"]:
                following = lines[target - 1].strip() if target > 0 else "(returns)"
                missing.append(Branch(Path(name).name, line, function, f"{lines[line - 1].strip()}  ->  {following}"))
    return missing


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.sim.branches", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed of each scenario")
    parser.add_argument("--minutes", type=float, default=15.0, help="give up after this much CPU time")
    options = parser.parse_args()
    measurement = coverage.Coverage(branch=True, include=[str(PACKAGE / f"{name}.py") for name in RULES], data_file=None)
    seeds = {name: itertools.count(options.seed) for name in SCENARIOS}
    spent_s = dict.fromkeys(SCENARIOS, 0.0)
    failures = 0
    while True:
        round_end = time.process_time() + 20
        with measurement.collect():
            while (began := time.process_time()) < round_end:
                name = min(spent_s, key=spent_s.__getitem__)  # so that a cheap scenario runs more seeds
                try:
                    SCENARIOS[name](next(seeds[name]))
                except Failure as failure:
                    failures += 1
                    print(f"FAILED {name}, {failure}", flush=True)
                spent_s[name] += time.process_time() - began
        missing = missing_branches(measurement)
        unreached = [branch for branch in missing if not branch.is_excepted]
        print(f"{len(unreached)} branches left", *(f"{branch.file}:{branch.line}" for branch in unreached[:5]), flush=True)
        if not unreached or time.process_time() > 60 * options.minutes:
            break
    for branch in unreached:
        print(f"NOT REACHED {branch.file}:{branch.line} {branch.function}: {branch.text}")
    excepted = len(missing) - len(unreached)
    print(f"{len(unreached)} branches not reached and {excepted} excepted, after {time.process_time():.0f} s of CPU time")
    return bool(unreached or failures)


if __name__ == "__main__":
    sys.exit(main())
