"""The division of a test's cases among the tiers."""

import subprocess
from typing import NamedTuple

import pytest

import ayder
from tests.support import costly_tests, sampling
from tests.support.releases import NEWEST, ROOT
from tests.support.soak_collection import may_select_soak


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
    sampling.assign_tiers(cases)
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
    sampling.assign_tiers(cases)
    return {case.name for case in cases if not case.marks & {"extra", "soak"}}


@pytest.fixture
def at_commit(monkeypatch):
    """Return a function that gives the cases that CI runs after a number of commits."""

    def run(commits, cases):
        monkeypatch.setenv("TEST_SAMPLE", str(commits))
        return cases_in_ci(cases)

    return run


@pytest.mark.parametrize("mark", ["slow", "chaos"])
@pytest.mark.parametrize(("size", "least", "most"), [(1, 1, 1), (3, 1, 3), (500, 70, 130)])
def test_ci_runs_about_a_fifth_of_the_slow_cases_but_at_least_one(at_commit, mark, size, least, most):
    for commits in range(5):
        long_cases = [Case(f"long {number}", mark, "soak") for number in range(20)]
        assert least <= len(at_commit(commits, [Case(number, mark) for number in range(size)] + long_cases)) <= most


@pytest.mark.parametrize("is_costly", [False, True])
@pytest.mark.parametrize("size", [1, 7, 50])
@pytest.mark.parametrize("first", [0, 3803])
def test_five_consecutive_commits_run_every_case_even_if_each_adds_some(at_commit, monkeypatch, first, size, is_costly):
    monkeypatch.setattr(sampling, "COSTLY", {"module::test_table"} if is_costly else set())
    run = set()
    for added in range(5):
        run |= at_commit(first + added, [Case(number, "slow") for number in range(-added, size)])
    assert run >= {Case(number).name for number in range(size)}


@pytest.mark.parametrize("marks", [["sampled"], ["slow", "smoke"], ["slow", "all_cases"]])
def test_ci_runs_every_case_of_a_fast_or_exempt_test(marks):
    assert len(cases_in_ci([Case(number, *marks) for number in range(50)])) == 50


@pytest.mark.parametrize(("costly", "runs"), [({"module::test_table"}, 1), (set(), 5)])
def test_only_a_costly_test_is_left_out_at_some_commits(at_commit, monkeypatch, costly, runs):
    monkeypatch.setattr(sampling, "COSTLY", costly)
    assert sum(len(at_commit(commits, [Case(0, "slow")])) for commits in range(5)) == runs


@pytest.mark.parametrize("slowness", [0.2, 1, 5])
def test_every_machine_writes_the_same_list_of_costly_tests(slowness):
    guide = "tests/system/docs/test_guides.py::test_guide"
    measured = {"new[a]": 3, "new[b]": 1, "now cheap": 0.4, "many[a]": 0.9, "many[b]": 0.9, "fast": 5, guide: 9}
    measured |= {f"typical {number}": 0.1 for number in range(9)}
    times = costly_tests.average_times(f"{slowness * seconds:7.2f}\t{case}" for case, seconds in measured.items())
    rotating = {"new", "now cheap", "many", "left out", guide}
    assert costly_tests.updated({"now cheap", "left out", "deleted"}, times, rotating) == ["left out", "new"]


def test_the_tests_that_are_never_listed_exist():
    places = [name.partition("::") for name in costly_tests.NEVER_LISTED]
    assert [path for path, _, name in places if f"def {name}" not in (ROOT / path).read_text()] == []


def test_every_costly_test_exists():
    listed = [name.split("::") for name in sampling.COSTLY]
    # Hypothesis generates the test of a state machine, which is assigned to its name.
    definitions = [(path, f"{names[0]} = " if names[-1] == "runTest" else f"def {names[-1]}(") for path, *names in listed]
    assert [(path, definition) for path, definition in definitions if definition not in (ROOT / path).read_text()] == []


def test_the_seed_changes_only_the_slow_sample(monkeypatch):
    def samples(seed):
        monkeypatch.setenv("TEST_SAMPLE", seed)
        fast = fast_cases([Case(number, "sampled") for number in range(50)])
        slow = cases_in_ci([Case(number, "slow") for number in range(50)])
        return fast, slow

    fast, slow = samples("1")
    assert samples("6") == (fast, slow)
    other_fast, other_slow = samples("2")
    assert other_fast == fast
    assert other_slow != slow


@pytest.mark.parametrize("variable", ["PATH", "GIT_DIR"], ids=["no git", "no repository"])
def test_without_a_commit_the_seed_is_the_version(variable, tmp_path, monkeypatch):
    monkeypatch.setenv(variable, str(tmp_path))
    assert sampling.default_seed(tmp_path) == ayder.__version__


@pytest.mark.slow
def test_the_seed_counts_a_merge_as_one_commit_and_needs_the_history(tmp_path):
    def git(*words):
        identity = ["-c", "user.name=a", "-c", "user.email=a@example.org"]
        subprocess.run(["git", *identity, *words], cwd=tmp_path, check=True, capture_output=True)

    git("init", "--initial-branch=main")
    git("commit", "--allow-empty", "-m", "first")
    git("switch", "-c", "feature")
    git("commit", "--allow-empty", "-m", "second")
    git("switch", "main")
    git("merge", "--no-ff", "-m", "merge", "feature")
    assert sampling.default_seed(tmp_path) == "2"
    git("clone", "--depth=1", tmp_path.as_uri(), "shallow")
    assert len(sampling.default_seed(tmp_path / "shallow")) >= 40


def test_ci_always_runs_a_case_for_the_newest_release(at_commit):
    for commits in range(5):
        newest = Case(NEWEST, "slow")
        assert newest.name in at_commit(commits, [newest, *(Case(f"0.4.0-{number}", "slow") for number in range(20))])


@pytest.mark.parametrize(
    ("expression", "is_collected"),
    [
        ("not soak", False),
        ("not (soak or extra) and (smoke or not (slow or chaos))", False),
        ("", True),
        ("slow", True),
        ("soak and not chaos", True),
        ("not soak or smoke", True),
        ("not soak and", True),
    ],
)
def test_soak_cases_are_collected_whenever_one_could_be_selected(expression, is_collected):
    assert may_select_soak(expression) == is_collected
