"""A pytest plug-in that divides the cases of parametrized tests among the tiers.

* Of a test marked ``sampled``, ``make test`` runs a tenth of the cases. The others get the mark ``slow``.
* Of a test marked ``slow`` or ``chaos``, ``make test-slow`` runs a fifth. The others get the mark ``extra``, and ``make soak``
  runs them. Unlike the tests marked ``soak``, they also run when pytest is given their file. The mark ``all_cases`` exempts
  a test, or one of its cases, from this.
* The slow tests in ``costly_tests.txt`` count as the cases of a single test, so that not every one of them runs at each commit.
  They use more than about a second of CPU time each, which ``--cpu-times`` shows.

Both shares are rounded up. A sample is drawn at random, because every tenth row of a table could have the same value in one
column, but the cases for the newest release come first.

The sample of ``make test`` depends only on the names of the cases. That of ``make test-slow`` also has a seed, so that CI does
not always leave out the same cases. The seed is ``TEST_SAMPLE`` if that is set, or else the commit, or without git the version.
"""

import math
import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

import ayder
from tests.support.releases import NEWEST, ROOT

COSTLY = frozenset(Path(__file__).with_name("costly_tests.txt").read_text().split())


def pytest_configure(config):
    config.addinivalue_line("markers", "sampled: make test runs a tenth of its cases, and make test-slow runs the others")
    config.addinivalue_line("markers", "all_cases: make test-slow runs every case of this slow test")
    config.addinivalue_line("markers", "extra: a slow test that CI leaves to make soak")
    # Parallel workers inherit the variable, so they agree even if a commit is made while they start.
    os.environ["TEST_SAMPLE"] = os.environ.get("TEST_SAMPLE") or default_seed(ROOT)


def default_seed(root):
    """Return the commit of the checkout at ``root``, or the version if git cannot name one."""
    if not shutil.which("git"):
        return ayder.__version__
    done = subprocess.run(["git", "rev-parse", "--verify", "HEAD"], cwd=root, capture_output=True, text=True, check=False)
    return done.stdout[:12] or ayder.__version__


def pytest_report_header():
    return f"sample of the slow cases: TEST_SAMPLE={os.environ['TEST_SAMPLE']}"


@pytest.hookimpl(tryfirst=True)  # before -m selects tests by their marks
def pytest_collection_modifyitems(items):
    in_ci = [item for item in items if not _has_any(item, "soak", "extra")]
    slow = [item for item in in_ci if _has_any(item, "slow", "chaos") and not _has_any(item, "smoke", "all_cases")]
    sampled = [item for item in in_ci if _has_any(item, "sampled") and not _has_any(item, "slow")]
    for case in _outside_the_sample(slow, one_in=5, seed=os.environ["TEST_SAMPLE"], pooled=COSTLY):
        case.add_marker(pytest.mark.extra)
    for case in _outside_the_sample(sampled, one_in=10):
        case.add_marker(pytest.mark.slow)


def _has_any(item, *marks):
    return any(map(item.get_closest_marker, marks))


def _outside_the_sample(items, *, one_in, seed="", pooled=()):
    tables = {}
    for item in items:
        is_pooled = f"{item.parent.nodeid}::{item.originalname}" in pooled
        tables.setdefault((None, "costly") if is_pooled else (item.parent, item.originalname), []).append(item)

    for (_, name), cases in tables.items():
        cases.sort(key=lambda case: (case.name, case.parent.nodeid))
        random.Random(seed + name).shuffle(cases)
        cases.sort(key=lambda case: NEWEST not in case.name)
        yield from cases[math.ceil(len(cases) / one_in) :]
