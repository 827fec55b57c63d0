"""``make soak`` keeps to its time, and the next run continues it."""

import json
import subprocess
import threading
import time

import attrs
import pytest

import ayder
from tests.support.releases import ROOT
from tests.support.soak import in_soak
from tests.support.waiting import wait_for
from tests.system import soak
from tests.system.soak import Soak
from tests.system.soak_jobs import CORE, PYTEST, SEARCHES, Search
from tests.system.soak_verdicts import PATH, Verdicts

pytestmark = pytest.mark.slow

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
    subprocess.run(["git", "init", "-q"], check=True)
    (tmp_path / "test_numbers.py").write_text(NUMBERS)
    (tmp_path / "recorder.py").write_text(RECORDER)
    (tmp_path / "ran").touch()


def numbers(workers=0):
    return Search("numbers", f"{PYTEST} -p tests.support.resuming -p xdist.plugin --numprocesses {workers}", 0)


def new_run(directory, seconds=3600):
    (directory / "ran").write_text("")
    return Soak(directory, time.time() + soak.LAST_TESTS_S + seconds, Verdicts(directory / "verdicts", directory))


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
    job = numbers(workers)
    run = new_run(tmp_path)
    run.verdicts.save(job, attrs.evolve(run.run(job), is_finished=False))
    assert new_run(tmp_path).run(job).verdict == "clean"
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
    first = run.verdicts.status(job)
    assert (first.verdict, first.is_finished) == ("FOUND", False)

    (tmp_path / "0 fails").unlink()
    (tmp_path / "2 hangs").unlink()
    second = new_run(tmp_path).run(job)
    assert (second.verdict, second.seed, ran(tmp_path)) == ("FOUND", first.seed, "023")

    run = new_run(tmp_path)
    run.repeat(job)
    assert run.verdicts.status(job).verdict == "to do"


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
    assert run.verdicts.status(numbers()).verdict == "to do"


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
    assert [run.verdicts.status(job).verdict for job in (*own, *other)] == ["clean", "FOUND", "clean"]


def edit(directory, name, text):
    (directory / name).parent.mkdir(parents=True, exist_ok=True)
    (directory / name).write_text(text)


MODULE = '''"""A module."""
LIMIT = 1  # why
"""An attribute."""
def double(number):
    """A function."""
    return 2 * number
'''


@pytest.mark.parametrize(
    ("name", "text", "repeated"),
    [
        ("ayder/raft/log.py", "LIMIT = 1\ndef double( number ):\n\n    return (2 * number)", []),
        ("ayder/raft/log.py", MODULE.replace("2 *", "3 *"), ["http", "other"]),
        ("ayder/broker/state/new.py", "", ["http", "other"]),
        ("ayder/http/sockets.c", "int main;", ["http"]),
        ("ayder/http/README.md", "# HTTP", []),
        ("ayder/http/ignored", "", []),
        ("ayder/cli/main.py", MODULE, []),
        ("tests/test_log.py", MODULE, []),
    ],
)
@pytest.mark.parametrize("is_tracked", [False, True])
def test_a_verdict_ends_with_a_change_to_the_code_of_the_core_or_of_its_subject(name, text, repeated, is_tracked, tmp_path):
    jobs = [Search("http", "recorder http", 0, subject=("ayder/http",)), Search("other", "recorder other", 0)]
    edit(tmp_path, ".gitignore", "ignored")
    edit(tmp_path, "ayder/raft/log.py", MODULE)
    if is_tracked:
        subprocess.run(["git", "add", "."], cwd=tmp_path, check=True)
    new_run(tmp_path).run_lane(jobs)
    edit(tmp_path, name, text)
    if is_tracked:
        subprocess.run(["git", "add", "."], cwd=tmp_path, check=True)
    new_run(tmp_path).run_lane(jobs)
    assert ran(tmp_path).split() == repeated


def test_a_verdict_ends_with_its_command_and_with_the_version(tmp_path, monkeypatch):
    job = Search("job", "recorder", 0)
    run = new_run(tmp_path)
    assert run.run(job).verdict == "clean"
    assert run.verdicts.status(job._replace(words="recorder more")).verdict == "to do"
    monkeypatch.setattr(ayder, "__version__", "99.0.0")
    assert run.verdicts.status(job).verdict == "to do"


@pytest.mark.parametrize(("changed", "repeated"), [("tests/test_log.py", "2"), ("ayder/raft/log.py", "0123")])
def test_after_a_fix_a_job_keeps_its_seed_and_the_tests_that_passed_on_the_same_code(changed, repeated, tmp_path):
    job = numbers()
    (tmp_path / "2 fails").touch()
    failed = new_run(tmp_path).run(job)
    (tmp_path / "2 fails").unlink()
    edit(tmp_path, changed, MODULE)
    run = new_run(tmp_path)
    run.repeat(job)
    fixed = run.run(job)
    assert (fixed.verdict, fixed.seed, ran(tmp_path)) == ("clean", failed.seed, repeated)


def test_every_part_that_a_verdict_depends_on_exists():
    parts = {*CORE, *(part for job in SEARCHES for part in job.subject)}
    assert [part for part in parts if not (ROOT / part).exists()] == []


def test_every_committed_verdict_belongs_to_a_job():
    assert json.loads(PATH.read_text()).keys() <= {job.name for job in SEARCHES}
