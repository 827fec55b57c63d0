"""A pytest plug-in that divides the cases of parametrized tests among the tiers.

Of a test marked ``sampled``, ``make test`` runs a tenth of the cases, rounded up. The others get the mark ``slow``. That sample
is drawn at random, because every tenth row of a table could have the same value in one column, and is the same in every run.

The cases of tests marked ``slow`` or ``chaos`` *rotate*:

* A hash of its name puts each case in one of five *fifths*, where it stays whichever other cases are added.
* ``make test-slow`` runs the fifth that the number of commits chooses, so any five consecutive commits run every case.
  ``TEST_SAMPLE`` replaces that number.
* A test that has no case in that fifth still runs one, unless it is *costly* (``costly_tests.py``).
* The other cases get the mark ``extra``, and ``make soak`` runs them. Unlike the tests marked ``soak``, they also run when pytest
  is given their file.

The mark ``all_cases`` exempts a test, or one of its cases, from the rotation. Both tiers prefer cases for the newest release.
"""

import hashlib
import math
import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

import ayder
from tests.support import costly_tests
from tests.support.releases import NEWEST, ROOT

COSTLY = costly_tests.read()
FIFTHS = 5


def pytest_addoption(parser):
    parser.addoption("--rotating-tests", type=Path, metavar="FILE", help="write the names of the tests that rotate to this file")


def pytest_configure(config):
    config.addinivalue_line("markers", "sampled: make test runs a tenth of its cases, and make test-slow runs the others")
    config.addinivalue_line("markers", "all_cases: make test-slow runs every case of this slow test")
    config.addinivalue_line("markers", "extra: a slow test that CI leaves to make soak")
    # Parallel workers inherit the variable, so they agree even if a commit is made while they start.
    os.environ["TEST_SAMPLE"] = os.environ.get("TEST_SAMPLE") or default_seed(ROOT)


def default_seed(root):
    """Return the number of commits of the checkout at ``root``. Without a history, return its commit, or else the version."""

    def git(*words):
        return subprocess.run(["git", *words], cwd=root, capture_output=True, text=True, check=False).stdout.strip()

    if not shutil.which("git"):
        return ayder.__version__
    if git("rev-parse", "--is-shallow-repository") == "true":  # the count would always be the same
        return git("rev-parse", "HEAD")
    return git("rev-list", "--count", "--first-parent", "HEAD") or ayder.__version__  # a merge then counts as one commit


def pytest_report_header():
    return f"sample of the slow cases: TEST_SAMPLE={os.environ['TEST_SAMPLE']}"


@pytest.hookimpl(tryfirst=True)  # before -m selects tests by their marks
def pytest_collection_modifyitems(config, items):
    if path := config.getoption("rotating_tests"):
        path.write_text("\n".join(_rotating_tests(items)))
    assign_tiers(items)


def assign_tiers(items):
    sampled = [item for item in items if _has_any(item, "sampled") and not _has_any(item, "slow", "soak", "extra")]
    for test, cases in _rotating_tests(items).items():
        chosen = _in_fifth(test, cases, os.environ["TEST_SAMPLE"])
        for case in cases:
            if case not in chosen:
                case.add_marker(pytest.mark.extra)
    for cases in _by_test(sampled).values():
        for case in _outside_the_tenth(cases):
            case.add_marker(pytest.mark.slow)


def _rotating_tests(items):
    """Return the cases that rotate, by the name of their test."""
    slow = [item for item in items if _has_any(item, "slow", "chaos")]
    return _by_test([item for item in slow if not _has_any(item, "soak", "extra", "smoke", "all_cases")])


def _has_any(item, *marks):
    return any(map(item.get_closest_marker, marks))


def _by_test(items):
    tests = {}
    for item in sorted(items, key=lambda item: item.name):
        tests.setdefault(f"{item.parent.nodeid}::{item.originalname}", []).append(item)
    return tests


def _hash(text):
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8])


def _in_fifth(test, cases, seed):
    number = int(seed) if seed.isdecimal() else _hash(seed)
    chosen = {case for case in cases if _hash(f"{test} {case.name}") % FIFTHS == number % FIFTHS}
    preferred = [case for case in cases if NEWEST in case.name] or cases
    if test not in COSTLY and chosen.isdisjoint(preferred):
        chosen.add(preferred[number % len(preferred)])
    return chosen


def _outside_the_tenth(cases):
    random.Random(cases[0].originalname).shuffle(cases)
    cases.sort(key=lambda case: NEWEST not in case.name)
    return cases[math.ceil(len(cases) / 10) :]
