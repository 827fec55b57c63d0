"""Updates ``costly_tests.txt`` from the times of a run of CI: ``python -m tests.support.costly_tests build/cpu-times/slow.tsv``.

A slow test is *costly* if its average case uses over ``COSTLY_RATIO`` times the CPU time of the median test in the same run, so
a slower machine writes the same list. CI runs at least one case of every other slow test, but only the cases of a costly one that
are in its fifth (``sampling.py``). The costly tests that a run leaves out stay on the list.
"""

import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import mean, median

PATH = Path(__file__).with_suffix(".txt")
COSTLY_RATIO = 10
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


def read():
    return frozenset(PATH.read_text().splitlines())


def average_times(lines):
    """Return the CPU time of each test's average case."""
    tests = {}
    for line in lines:
        seconds, case = line.split("\t", 1)
        tests.setdefault(case.partition("[")[0], []).append(float(seconds))
    return {test: mean(cases) for test, cases in tests.items()}


def updated(listed, times, rotating):
    """Return the new list. ``rotating`` names the tests that may be on it."""
    limit = COSTLY_RATIO * median(times.values())
    costly = (listed - times.keys()) | {test for test, seconds in times.items() if seconds > limit}
    return sorted(test for test in costly & rotating if not test.startswith(NEVER_LISTED))


def _rotating_tests():
    with tempfile.NamedTemporaryFile("r") as names:
        command = [sys.executable, "-m", "pytest", "--collect-only", "-qqq", f"--rotating-tests={names.name}"]
        done = subprocess.run(command, cwd=PATH.parents[2], stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode:
            sys.exit(f"{done.stdout}\nThe tests could not be collected, so the list was not changed.")
        return set(names.read().splitlines())


if __name__ == "__main__":
    measured = average_times(Path(sys.argv[1]).read_text().splitlines())
    PATH.write_text("".join(f"{test}\n" for test in updated(read(), measured, _rotating_tests())))
