"""Updates ``costly_tests.txt`` from the files that ``--cpu-times`` writes: ``python -m tests.support.costly_tests FILE...``.

A slow test is *costly* if its average case uses more than ``MIN_CPU_S``. CI runs at least one case of every other slow test, but
only the cases of a costly one that are in its fifth (``sampling.py``).

Each line of the list has a test's name and, once it has been measured, that average in seconds. A run of CI measures only some
tests, so the others keep their lines. The list must suit the slowest machine that runs CI, so scale the times of a faster one.
"""

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import mean

PATH = Path(__file__).with_suffix(".txt")
MIN_CPU_S = 1.0
NEVER_LISTED = (
    "tests/system/chaos/test_seeded.py",
    "tests/system/chaos/test_sigkill.py::test_nothing_acknowledged_is_lost_to_sigkill",
    "tests/system/chaos/test_stop.py",
    "tests/system/docs/test_cluster_life.py",
    "tests/system/docs/test_guides.py",
    "tests/system/docs/test_http_api_examples.py",
    "tests/system/docs/test_operations.py",
    "tests/system/sim/test_sim.py::test_fixed_seeds",
    "tests/system/upgrades/test_upgrade_and_rollback.py",
    "tests/test_architecture.py",
)
"""The beginnings of the names of tests that must run at every commit, whatever they cost."""


def read(path=PATH):
    """Return the seconds of each listed test as text, which is empty if it has never been measured."""
    lines = [line.partition(" ") for line in path.read_text().splitlines()]
    return {name: seconds for name, _, seconds in lines}


def average_times(lines):
    """Return the CPU time of each test's average case. Of several measurements of a case, the last counts."""
    tests = {}
    for line in lines:
        seconds, case = line.split("\t", 1)
        tests.setdefault(case.partition("[")[0], {})[case] = float(seconds)
    return {test: mean(cases.values()) for test, cases in tests.items()}


def updated(listed, times, rotating):
    """Return the text of the new list. ``rotating`` names the tests that may be on it."""
    costly = {test: seconds for test, seconds in listed.items() if test not in times}
    costly |= {test: f"{seconds:.1f}" for test, seconds in times.items() if seconds > MIN_CPU_S}
    names = sorted(test for test in costly if test in rotating and not test.startswith(NEVER_LISTED))
    return "".join(f"{test} {costly[test]}".rstrip() + "\n" for test in names)


def _rotating_tests():
    with tempfile.NamedTemporaryFile("r") as names:
        command = [sys.executable, "-m", "pytest", "--collect-only", "-qqq", f"--rotating-tests={names.name}"]
        done = subprocess.run(command, cwd=PATH.parents[2], stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode:
            sys.exit(f"{done.stdout}\nThe tests could not be collected, so the list was not changed.")
        return set(names.read().splitlines())


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.support.costly_tests", description=__doc__)
    parser.add_argument("files", nargs="+", type=Path, help="such as build/cpu-times/slow.tsv")
    parser.add_argument("--scale", type=float, default=1.0, help="multiply the measured times by this")
    options = parser.parse_args()
    lines = [line for path in options.files for line in path.read_text().splitlines()]
    times = {test: options.scale * seconds for test, seconds in average_times(lines).items()}
    before = read()
    PATH.write_text(updated(before, times, _rotating_tests()))
    after = read()
    unmeasured = list(after.values()).count("")
    print(f"{len(after)} costly tests: {len(after.keys() - before)} added, {len(before.keys() - after)} removed")
    if unmeasured:
        print(f"{unmeasured} of them have never been measured")


if __name__ == "__main__":
    main()
