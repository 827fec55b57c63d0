"""``make soak`` keeps to its time, and the next run continues it."""

import json
import subprocess
import threading
import time

import pytest

from tests.support.releases import ROOT
from tests.support.soak import in_soak
from tests.support.waiting import wait_for
from tests.system import soak
from tests.system.soak import Soak
from tests.system.soak_jobs import PYTEST, SEARCHES, Search
from tests.system.soak_verdicts import PATH, Source, Verdicts, source_digest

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
    return Soak(directory, time.time() + soak.LAST_TESTS_S + seconds, source, Verdicts(directory / "verdicts"))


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
    before = source_digest(tmp_path)
    (tmp_path / "__pycache__").mkdir()
    (tmp_path / "__pycache__" / "recorder.pyc").touch()
    assert source_digest(tmp_path) == before
    (tmp_path / "recorder.py").write_text("")
    assert source_digest(tmp_path) != before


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

    second = run_after_a_change(tmp_path, jobs, changed)
    assert ran(tmp_path).split() == repeated
    assert second.status(jobs[-1]).seed == failed_seed
    (line,) = second.verdicts.missing(jobs, second.source)
    assert line.startswith("fail ")


@pytest.mark.parametrize(("changed", "repeated"), [("tests", "2"), ("raft", "0123")])
def test_the_tests_that_have_passed_are_repeated_only_if_the_code_that_they_cover_has_changed(changed, repeated, tmp_path):
    job = numbers()._replace(covers=("raft",))
    (tmp_path / "2 fails").touch()
    new_run(tmp_path).run(job)
    (tmp_path / "2 fails").unlink()
    run = run_after_a_change(tmp_path, [job], [changed])
    assert ran(tmp_path) == repeated
    assert run.verdicts.missing([job], run.source) == []


def test_a_verdict_holds_until_its_command_or_the_code_that_it_covers_changes(tmp_path):
    jobs = [Search(name, f"recorder {name}", 0, covers=(name,)) for name in ("raft", "http", "fail")]
    run = new_run(tmp_path)

    def listed(jobs, *changed):
        source = Source("second", FIRST.digests | dict.fromkeys(changed, "2"))
        return [line.split()[0] for line in run.verdicts.missing(jobs, source)]

    assert listed(jobs) == ["raft", "http", "fail"]
    run.run_lane(jobs)
    assert listed(jobs) == listed(jobs, "tests") == ["fail"]
    assert listed(jobs, "http") == ["http", "fail"]
    assert listed([jobs[0]._replace(words="recorder more")]) == ["raft"]


def test_an_unfinished_job_gets_no_verdict(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: 120 * len(ran(tmp_path).splitlines()))
    new_run(tmp_path, 120).run(Search("search", "recorder {minutes}", 5, covers=("raft",)))
    assert ran(tmp_path)
    assert not (tmp_path / "verdicts").exists()


def test_a_checkout_without_the_logs_repeats_only_the_jobs_without_a_clean_verdict(tmp_path):
    jobs = [Search(name, f"recorder {name} {{seed}}", 0, covers=(name,)) for name in ("raft", "http", "fail")]
    new_run(tmp_path).run_lane(jobs)
    failed = ran(tmp_path).splitlines()[-1]
    for path in tmp_path.glob("*.json"):
        path.unlink()
    run_after_a_change(tmp_path, jobs, ["http"])
    http, again = ran(tmp_path).splitlines()
    assert http.startswith("http ")
    assert again == failed


def test_a_verdict_that_was_discarded_is_written_again_from_the_logs(tmp_path):
    jobs = [Search("raft", "recorder raft", 0, covers=("raft",))]
    new_run(tmp_path).run_lane(jobs)
    (tmp_path / "verdicts").unlink()
    run = run_after_a_change(tmp_path, jobs, ["http"])
    assert ran(tmp_path) == ""
    assert run.verdicts.missing(jobs, run.source) == []


def test_neither_verdicts_nor_ignored_files_change_a_digest(tmp_path):
    subprocess.run(["git", "init", "-q"], check=True)
    (tmp_path / ".gitignore").write_text("generated")
    (part := tmp_path / "part").mkdir()
    (part / "module.py").touch()
    before = source_digest(part)
    (part / "generated").touch()
    (part / PATH.name).touch()
    assert source_digest(part) == before
    (part / "uncommitted.py").touch()
    assert source_digest(part) != before


def test_every_job_covers_code_and_all_code_is_covered():
    assert [job.name for job in SEARCHES if not job.covers] == []
    assert {name for job in SEARCHES for name in job.covers} == Source.read(ROOT).digests.keys() - {"tests"}


def test_every_committed_verdict_belongs_to_a_job():
    assert json.loads(PATH.read_text()).keys() <= {job.name for job in SEARCHES}
