"""The division of a test's cases among the tiers."""

from typing import NamedTuple

import pytest

import ayder
from tests.support import sampling
from tests.support.releases import NEWEST, ROOT


class Module(NamedTuple):
    nodeid: str


class Case:
    """The part of a pytest item that the plug-in uses."""

    parent = Module("module")
    originalname = "test_table"

    def __init__(self, number, *marks):
        self.name = f"test_table[{number}]"
        self.marks = set(marks)

    def get_closest_marker(self, name):
        return name in self.marks

    def add_marker(self, mark):
        self.marks.add(mark.name)


def fast_cases(cases):
    sampling.pytest_collection_modifyitems(cases)
    return {case.name for case in cases if "slow" not in case.marks}


@pytest.mark.parametrize(("size", "expected"), [(1, 1), (4, 1), (11, 2), (100, 10)])
def test_a_tenth_of_the_cases_stay_fast_but_at_least_one(size, expected):
    assert len(fast_cases([Case(number, "sampled") for number in range(size)])) == expected


def test_the_sample_does_not_depend_on_the_order_of_the_cases():
    forwards = [Case(number, "sampled") for number in range(50)]
    backwards = [Case(number, "sampled") for number in reversed(range(50))]
    assert fast_cases(forwards) == fast_cases(backwards)


def test_an_unmarked_table_stays_whole():
    assert len(fast_cases([Case(number) for number in range(50)])) == 50


def cases_in_ci(cases):
    sampling.pytest_collection_modifyitems(cases)
    return {case.name for case in cases if not case.marks & {"extra", "soak"}}


@pytest.mark.parametrize("mark", ["slow", "chaos"])
@pytest.mark.parametrize(("size", "expected"), [(1, 1), (5, 1), (6, 2), (50, 10)])
def test_ci_runs_a_fifth_of_the_slow_cases_but_at_least_one(mark, size, expected):
    long_cases = [Case(f"long {number}", mark, "soak") for number in range(20)]
    assert len(cases_in_ci([Case(number, mark) for number in range(size)] + long_cases)) == expected


@pytest.mark.parametrize("marks", [["sampled"], ["slow", "smoke"], ["slow", "all_cases"]])
def test_ci_runs_every_case_of_a_fast_or_exempt_test(marks):
    assert len(cases_in_ci([Case(number, *marks) for number in range(50)])) == 50


def test_ci_runs_a_fifth_of_the_costly_tests_and_all_others(monkeypatch):
    tests = [Case(number, "slow") for number in range(30)]
    for number, test in enumerate(tests):
        test.name = test.originalname = f"test_{number}"
    monkeypatch.setattr(sampling, "COSTLY", {f"module::{test.name}" for test in tests[:20]})
    chosen = cases_in_ci(tests)
    assert len(chosen) == 4 + 10
    assert chosen >= {test.name for test in tests[20:]}


def test_every_costly_test_exists():
    listed = [name.split("::") for name in sampling.COSTLY]
    assert [(path, name) for path, *_, name in listed if f"def {name}(" not in (ROOT / path).read_text()] == []


def test_the_seed_changes_only_the_slow_sample(monkeypatch):
    def samples(seed):
        monkeypatch.setenv("TEST_SAMPLE", seed)
        fast = fast_cases([Case(number, "sampled") for number in range(50)])
        slow = cases_in_ci([Case(number, "slow") for number in range(50)])
        return fast, slow

    fast, slow = samples("one")
    assert samples("one") == (fast, slow)
    other_fast, other_slow = samples("another")
    assert other_fast == fast
    assert other_slow != slow


@pytest.mark.parametrize("variable", ["PATH", "GIT_DIR"], ids=["no git", "no repository"])
def test_without_a_commit_the_seed_is_the_version(variable, tmp_path, monkeypatch):
    monkeypatch.setenv(variable, str(tmp_path))
    assert sampling.default_seed(tmp_path) == ayder.__version__


def test_ci_prefers_the_newest_release():
    newest = [Case(f"{NEWEST}-{number}", "slow") for number in range(5)]
    older = [Case(f"0.4.0-{number}", "slow") for number in range(20)]
    assert cases_in_ci(older + newest) == {case.name for case in newest}
