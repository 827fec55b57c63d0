"""``make soak`` keeps to its time, and the next run continues it."""

import threading
import time

import pytest

from tests.support.releases import ROOT
from tests.support.soak import in_soak
from tests.support.waiting import wait_for
from tests.system import soak
from tests.system.soak import Soak, Source
from tests.system.soak_jobs import PYTEST, SEARCHES, Search

pytestmark = pytest.mark.slow

FIRST = Source("first", {"raft": "1", "http": "1", "tests": "1"})
NUMBERS = """
import time, pytest
from pathlib import Path

@pytest.mark.parametrize("number", range(4))
def test_number(number):
    with open("ran", "a") as file:
        file.write(str(number))
    assert not Path(f"{number} fails").exists()
    if Path(f"{number} hangs").exists():
        time.sleep(3600)
    if Path(f"{number} is late").exists():
        later = time.time() + 7200
        time.time = lambda: later
"""
IN_NURSERY = """
import trio
from pathlib import Path

async def hang():
    async with trio.open_nursery():
        Path("ran").write_text("0")
        await trio.sleep_forever()

def test_nursery():
    trio.run(hang)
"""
RECORDER = "import sys\nwith open('ran', 'a') as file: print(*sys.argv[1:], file=file)\nsys.exit('fail' in sys.argv)"


@pytest.fixture(autouse=True)
def programs(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "test_numbers.py").write_text(NUMBERS)
    (tmp_path / "recorder.py").write_text(RECORDER)
    (tmp_path / "ran").touch()


def numbers(workers=0):
    return Search("numbers", f"{PYTEST} -p tests.support.resuming -p xdist.plugin --numprocesses {workers}", 0)


def new_run(directory, seconds=3600, source=FIRST):
    (directory / "ran").write_text("")
    return Soak(directory, time.time() + soak.LAST_TESTS_S + seconds, source)


def ran(directory):
    return (directory / "ran").read_text()


@pytest.mark.parametrize("workers", [0, in_soak(1)])
def test_the_next_run_continues_with_the_tests_that_have_not_passed(workers, tmp_path, monkeypatch):
    job = numbers(workers)
    (tmp_path / "1 is late").touch()
    with monkeypatch.context() as late:
        real_time = time.time
        late.setattr(time, "time", lambda: real_time() + 3630 * (ran(tmp_path) != ""))  # in the run's last minute
        assert new_run(tmp_path).run(job).verdict == "to do"
    assert ran(tmp_path) == "01"

    assert new_run(tmp_path).run(job).verdict == "clean"
    assert ran(tmp_path) == "23"
    new_run(tmp_path).run_lane([job])
    assert ran(tmp_path) == ""


@pytest.mark.parametrize("workers", [0, in_soak(1)])
def test_a_job_whose_last_test_ended_late_has_nothing_left_to_do(workers, tmp_path):
    (tmp_path / "numbers.progress").write_text("".join(f"passed test_numbers.py::test_number[{n}]\n" for n in range(4)))
    assert new_run(tmp_path).run(numbers(workers)).verdict == "clean"
    assert ran(tmp_path) == ""


def test_a_failure_before_an_interruption_stays_until_the_job_is_named(tmp_path):
    job = numbers()
    (tmp_path / "0 fails").touch()
    (tmp_path / "2 hangs").touch()
    run = new_run(tmp_path)
    lane = threading.Thread(target=run.run, args=(job,))
    lane.start()
    try:
        wait_for(lambda: ran(tmp_path) == "012")
    finally:
        run.ends_at = time.time()
        lane.join()
    first = run.status(job)
    assert (first.verdict, first.is_finished) == ("FOUND", False)

    (tmp_path / "0 fails").unlink()
    (tmp_path / "2 hangs").unlink()
    second = new_run(tmp_path).run(job)
    assert (second.verdict, second.seed, ran(tmp_path)) == ("FOUND", first.seed, "023")

    run = new_run(tmp_path)
    run.repeat(job)
    assert run.status(job).verdict == "to do"


def test_an_interruption_within_a_nursery_is_no_failure(tmp_path):
    (tmp_path / "test_numbers.py").write_text(IN_NURSERY)
    run = new_run(tmp_path)
    lane = threading.Thread(target=run.run, args=(numbers(),))
    lane.start()
    try:
        wait_for(lambda: ran(tmp_path))
    finally:
        run.ends_at = time.time()
        lane.join()
    assert run.status(numbers()).verdict == "to do"


def test_a_search_gets_the_rest_of_its_time_with_a_new_seed(tmp_path, monkeypatch):
    job = Search("search", "recorder {minutes} {seed}", 2)
    monkeypatch.setattr(soak, "SHARE_S", 150)
    monkeypatch.setattr(time, "time", lambda: 120 * len(ran(tmp_path).splitlines()))
    assert new_run(tmp_path, 120).run(job).verdict == "to do"
    minutes, seed = ran(tmp_path).split()
    assert minutes == "2.0"

    assert new_run(tmp_path).run(job).verdict == "clean"
    assert ran(tmp_path).split() == ["3.0", str(int(seed) + 1)]


def test_a_lane_runs_its_searches_first_and_then_the_jobs_of_the_other(tmp_path):
    own = [Search("fixed", "recorder fixed", 0), Search("failing", "recorder fail", 1)]
    other = [Search("other", "recorder other", 0)]
    new_run(tmp_path, 0).run_lane(own, other)
    assert ran(tmp_path) == ""

    run = new_run(tmp_path)
    run.run_lane(own, other)
    assert ran(tmp_path).split() == ["fail", "fixed", "other"]
    assert [run.status(job).verdict for job in (*own, *other)] == ["clean", "FOUND", "clean"]


def test_progress_belongs_to_the_source_and_not_to_its_bytecode(tmp_path):
    before = soak.source_digest(tmp_path)
    (tmp_path / "__pycache__").mkdir()
    (tmp_path / "__pycache__" / "recorder.pyc").touch()
    assert soak.source_digest(tmp_path) == before
    (tmp_path / "recorder.py").write_text("")
    assert soak.source_digest(tmp_path) != before


def run_after_a_change(directory, jobs, changed):
    run = new_run(directory, source=Source("second", FIRST.digests | dict.fromkeys(changed, "2")))
    for job in jobs:
        run.repeat_if_outdated(job)
    run.run_lane(jobs)
    return run


@pytest.mark.parametrize(
    ("changed", "repeated"),
    [([], []), (["tests"], ["fail"]), (["raft"], ["raft", "fail"]), (["http", "new"], ["http", "fail"])],
)
def test_a_change_repeats_the_failed_jobs_and_those_that_cover_it(changed, repeated, tmp_path):
    jobs = [Search(name, f"recorder {name}", 1, covers=(name,)) for name in ("raft", "http")]
    jobs += [Search(name, f"recorder {name}", 0) for name in ("fixed", "fail")]
    first = new_run(tmp_path)
    first.run_lane(jobs)
    failed_seed = first.status(jobs[-1]).seed
    assert first.older_verdicts(jobs) == []

    second = run_after_a_change(tmp_path, jobs, changed)
    assert ran(tmp_path).split() == repeated
    assert second.status(jobs[-1]).seed == failed_seed
    older = second.older_verdicts(jobs)
    assert [line.split()[0] for line in older] == [job.name for job in jobs if job.name not in repeated]
    assert all(" at first;" in line for line in older)


def test_a_verdict_names_each_commit_on_which_its_tests_passed(tmp_path):
    (tmp_path / "2 fails").touch()
    new_run(tmp_path).run(numbers())
    (tmp_path / "2 fails").unlink()
    (line,) = run_after_a_change(tmp_path, [numbers()], ["raft"]).older_verdicts([numbers()])
    assert ran(tmp_path) == "2"
    assert "clean at first, second;" in line


def test_every_search_covers_packages_and_every_package_of_a_node_is_covered():
    assert all(job.covers for job in SEARCHES if job.share)
    outside_a_node = {"__init__", "__main__", "cli", "deprecated_imports", "py", "spark", "tests"}
    assert {name for job in SEARCHES for name in job.covers} == Source.read(ROOT).digests.keys() - outside_a_node
