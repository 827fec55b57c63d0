"""Whatever its file and its marks, a test runs in exactly one of CI's tiers, or else in the soak."""

import argparse
import itertools
import re
import shlex

import pytest
from _pytest.mark.expression import Expression

from tests.support.releases import ROOT
from tests.system import soak
from tests.system.soak_jobs import SEARCHES

MARKS = ("slow", "chaos", "smoke", "soak", "extra", "hypothesis")
COMBINATIONS = [marks for size in range(len(MARKS) + 1) for marks in itertools.combinations(MARKS, size)]
TIERS = re.findall(r"^(?:FAST|SLOW) := (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)


def selected_by(expression):
    assert set(re.findall(r"\w+", expression)) <= {*MARKS, "and", "or", "not"}
    compiled = Expression.compile(expression)
    return {marks for marks in COMBINATIONS if compiled.evaluate(marks.__contains__)}


def pytest_options(job):
    """Any other option is an error, because it might leave tests out."""
    parser = argparse.ArgumentParser()
    parser.add_argument("paths", nargs="*", default=["tests"])
    parser.add_argument("-m", dest="expression", default="not soak")
    parser.add_argument("--ignore", action="append", default=[])
    parser.add_argument("-p", "--numprocesses")
    parser.add_argument("-q", "--no-header", action="store_true")
    return parser.parse_args(shlex.split(job.words)[1:])


def in_no_tier(jobs):
    """Return each place and combination of marks that nothing runs. A run with frontends tests other code, and does not count."""
    runs = [pytest_options(job) for job in jobs if job.words.startswith("pytest ") and not job.frontends]
    places = {path for run in runs for path in run.paths + run.ignore}
    outside_ci = set(COMBINATIONS).difference(*map(selected_by, TIERS))
    missing = set(itertools.product(places, outside_ci))
    for run in runs:
        reached = [place for place in places if place.startswith(tuple(run.paths)) and not place.startswith(tuple(run.ignore))]
        missing -= set(itertools.product(reached, selected_by(run.expression)))
    return missing


def test_no_test_is_in_both_tiers():
    fast, slow = map(selected_by, TIERS)
    assert fast.isdisjoint(slow)


def test_the_soak_runs_every_test_that_ci_leaves_out():
    assert in_no_tier(SEARCHES) == set()


def test_all_jobs_of_the_soak_agree_on_which_cases_are_extra():
    samples = {soak._environment(job, seed)["TEST_SAMPLE"] for seed, job in enumerate(SEARCHES)}
    assert samples == {soak.SAMPLE}


@pytest.mark.parametrize("name", ["the cases that CI leaves out", "the image, built and started"])
def test_a_missing_job_is_noticed(name):
    assert in_no_tier([job for job in SEARCHES if job.name != name])
