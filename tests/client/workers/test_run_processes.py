"""``Queue.run(processes=True)``."""

import os
import py_compile
import signal
import subprocess
import sys
import time
import zipapp
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from ayder.client import AsyncClient, Client
from ayder.client.requests.plans import Pause
from ayder.client.workers.worker_pool import Pool
from tests.client.job_queues import dead, queue_of, remaining
from tests.client.process_handlers import Gated, act, report_trace
from tests.client.renewals import LONG_LEASE_S, renew_every
from tests.support.waiting import HANG_S, wait_for

KILLED = "the handler's process was killed by signal 9 (SIGKILL)"
SCRIPT = """
import os, re, subprocess, sys
from ayder.client import Client

def handle(job):
    print(os.getpid(), subprocess.Popen(["sleep", "600"]).pid, flush=True)
    re.fullmatch("(a+)+b", "a" * 100)  # never releases the GIL

if {guard}:
    Client(sys.argv[1]).queue(sys.argv[2], "g").run(handle, processes=True, grace=0.1)
"""


@pytest.fixture
def handler(ayder_node, tmp_path):
    return partial(act, str(tmp_path / "pids"), ayder_node.url)


def pids(handler):
    return list(map(int, Path(handler.args[0]).read_text().split()))


def is_running(pid):
    try:
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False


@pytest.mark.slow
def test_one_child_serves_every_outcome(ayder, handler, caplog):
    queue = queue_of(ayder, ["pass", "raise", "exit", "retry", "dead raise", "postpone", "transaction", "queue", "sigterm"])
    queue.run(handler, processes=True, follow=False)

    assert dead(queue) == {"raise": "Unpicklable: no", "exit": "SystemExit: ", "retry": "asked", "dead raise": "hopeless"}
    assert [(job.preview, job.attempt) for job in queue.list_jobs()] == [("postpone", 0)]
    (child,) = set(pids(handler))
    assert not is_running(child)
    assert "process_handlers.act called sys.exit" in caplog.text
    assert ", in fail" in caplog.text
    assert "cannot acknowledge" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("batch", [1, 5])
def test_a_child_is_replaced_after_its_share_of_jobs(ayder, handler, batch, monkeypatch):
    monkeypatch.setattr("ayder.client.workers.handler_processes.CLEANUP_TIMEOUT_S", HANG_S)  # or a slow exit ends in a kill
    queue = queue_of(ayder, ["atexit", "raise", "pass", "pass", "pass"], backoff=[600])
    queue.run(handler, processes=True, jobs_per_process=2, follow=False, batch=batch)

    first, second, third = dict.fromkeys(pids(handler))
    assert pids(handler) == [first, first, first, second, second, third]  # its atexit handler adds a line
    assert [job.preview for job in queue.list_jobs()] == ["raise"]


@pytest.mark.slow
def test_a_crash_fails_only_its_own_job(ayder, handler):
    queue = queue_of(ayder, ["crash", "pass", "quit", "fork crash", "dead crash", "transaction crash", "pass", "raise"])
    queue.run(handler, processes=True, follow=False, concurrency=2, tracebacks=True)

    reasons = dead(queue)
    assert reasons.pop("raise").endswith(", in fail")
    exited = "the handler's process exited with status 0"
    assert reasons == {"crash": KILLED, "quit": exited, "fork crash": KILLED, "dead crash": "hopeless"}
    assert not list(queue.list_jobs())


@pytest.mark.slow
def test_a_timeout_kills_the_child_before_the_attempt_fails(ayder, handler, monkeypatch, caplog):
    was_running = []

    def report(pool, job, error, original=Pool.report):
        was_running.append(is_running(pids(handler)[0]))
        return original(pool, job, error)

    def check_timeout(pool, attempt, original=Pool.check_timeout):
        is_hanging = attempt.job.value == b"hang" and len(pids(handler)) == 2  # the child, and a subprocess in another group
        if is_hanging:
            attempt.deadline -= 600
        original(pool, attempt)

    Path(handler.args[0]).touch()
    monkeypatch.setattr(Pool, "report", report)
    monkeypatch.setattr(Pool, "check_timeout", check_timeout)
    # On a busy machine, the child may need seconds to write its stacks and die.
    monkeypatch.setattr("ayder.client.workers.child_process.STACK_TIMEOUT_S", HANG_S)
    monkeypatch.setattr("ayder.client.workers.worker_pool.CLEANUP_TIMEOUT_S", HANG_S)
    queue = queue_of(ayder, ["hang", "pass"])
    queue.run(handler, processes=True, follow=False, timeout=600, tracebacks=True)

    summary, *frames = dead(queue)["hang"].splitlines()
    assert (summary, list(dead(queue))) == ("TimeoutError: the handler did not return within 600 s", ["hang"])
    assert frames[0].endswith(", in act")
    assert "was killed. Its stacks:" in caplog.text and " in communicate" in caplog.text
    assert was_running == [False, False]
    wait_for(lambda: not any(map(is_running, pids(handler))), "a process was left")
    assert len(pids(handler)) == 3


@pytest.mark.slow
def test_a_child_sees_that_its_lease_is_lost(ayder, handler, caplog, monkeypatch):
    renew_every(monkeypatch, 0.1)
    queue = queue_of(ayder, ["lose"])
    queue.run(handler, processes=True, follow=False, lease=LONG_LEASE_S, timeout=60)
    assert dead(queue) == {"lose": "taken"}
    assert "failed in attempt" not in caplog.text


@pytest.mark.slow
def test_the_death_of_an_idle_child_fails_no_job(ayder, handler):
    queue = queue_of(ayder, ["pass"])
    with ThreadPoolExecutor() as threads, ayder:
        threads.submit(queue.run, handler, processes=True)
        wait_for(lambda: not list(queue.list_jobs()), "the first job did not finish")
        (child,) = pids(handler)
        os.kill(child, signal.SIGKILL)
        with suppress(ChildProcessError):  # the worker may have reaped it already
            os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
        ayder.topic(queue.topic).send("pass")
        wait_for(lambda: not list(queue.list_jobs()), "the second job did not finish")
    assert dead(queue) == {}


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_no_process_outlives_the_worker(ayder, ayder_node, tmp_path, number):
    queue = queue_of(ayder, "a")
    script = tmp_path / "worker.py"
    script.write_text(SCRIPT.format(guard='__name__ == "__main__"'))
    with subprocess.Popen([sys.executable, script, ayder_node.url, queue.topic], stdout=subprocess.PIPE) as worker:
        child, grandchild = map(int, worker.stdout.readline().split())
        worker.send_signal(number)
    try:
        wait_for(lambda: not is_running(child) and not is_running(grandchild), "a process was left")
    finally:
        if is_running(child):
            os.killpg(child, signal.SIGKILL)
    if number == signal.SIGTERM:
        assert remaining(queue) == "a"


MAIN = """
import pickle, sys
from ayder.client import Client

def double(number):
    return 2 * number

def describe():
    names = getattr(__spec__, "name", None), __package__ or None, __file__, type(__loader__).__name__
    options = sys.flags, sys.warnoptions, sys._xoptions, sys.stdout.write_through
    return repr((names, options, pickle.loads(pickle.dumps(double))(2)))

def handle(job):
    print(describe())

if __name__ == "__main__":
    print(describe(), flush=True)
    Client(sys.argv[1]).queue(sys.argv[2], "g").run(handle, processes=True, follow=False)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    ["-u -b -W error::UserWarning -X utf8 -X own=1 app/worker.py", "-m app.worker", "-m app", "app", "app.pyz", "worker.pyc"],
)
def test_a_child_has_the_flags_and_main_module_of_the_worker(ayder, ayder_node, tmp_path, command):
    (tmp_path / "app").mkdir()
    for name in ("worker.py", "__main__.py"):
        (tmp_path / "app" / name).write_text(MAIN)
    zipapp.create_archive(tmp_path / "app", tmp_path / "app.pyz")
    py_compile.compile(tmp_path / "app/worker.py", tmp_path / "worker.pyc")

    arguments = [sys.executable, *command.split(), ayder_node.url, queue_of(ayder, "a").topic]
    in_worker, in_child = subprocess.check_output(arguments, cwd=tmp_path, timeout=HANG_S, text=True).splitlines()
    assert in_child == in_worker


def imports(directory):
    log = directory / "imports"
    return list(map(int, log.read_text().split())) if log.exists() else []


@pytest.mark.slow
@pytest.mark.parametrize(("first", "concurrency", "children"), [([], 8, 1), (["crash"], 1, 2)])
def test_no_job_is_leased_during_an_import_and_a_stop_does_not_wait_for_it(ayder, tmp_path, first, concurrency, children):
    queue = queue_of(ayder, [*first, "pass", "pass"])
    if not first:
        (tmp_path / "closed").touch()
    with ThreadPoolExecutor() as threads, ayder:
        running = threads.submit(queue.run, Gated(tmp_path), processes=True, concurrency=concurrency, grace=600)
        wait_for(lambda: len(imports(tmp_path)) >= children, "no child is importing")
        states = [job.state for job in queue.list_jobs()]
        ayder.close()
        try:
            running.result(20)
        finally:
            (tmp_path / "closed").unlink()
    assert states == ["waiting"] * 2
    assert [is_running(pid) for pid in imports(tmp_path)] == [False] * children


@pytest.mark.slow
@pytest.mark.parametrize(("jobs", "most_children"), [(["pass"], 2), (["meet"] * 3, 6)])
def test_children_are_added_as_jobs_need_them(ayder, tmp_path, jobs, most_children):
    queue = queue_of(ayder, jobs)
    queue.run(Gated(tmp_path), processes=True, concurrency=16, follow=False, timeout=60)
    assert not list(queue.list_jobs()) and dead(queue) == {}
    assert len(imports(tmp_path)) <= most_children


@pytest.mark.slow
def test_short_jobs_use_every_slot_while_their_acknowledgements_travel(ayder, tmp_path, monkeypatch):
    def report_from_afar(pool, job, error):
        finished.append(job)
        while len(finished) < 3 and time.monotonic() < deadline:
            yield Pause(0.01)
        in_transit.append(len(finished))
        yield from report(pool, job, error)

    finished = []
    in_transit = []
    deadline = time.monotonic() + HANG_S
    report = Pool.report
    monkeypatch.setattr(Pool, "report", report_from_afar)
    queue_of(ayder, ["pass"] * 3).run(Gated(tmp_path), processes=True, concurrency=3, follow=False)
    assert in_transit == [3, 3, 3]


@pytest.mark.slow
def test_a_handler_that_cannot_be_imported_stops_the_worker_and_uses_no_attempt(ayder, ayder_node, tmp_path):
    queue = queue_of(ayder, "a")
    script = tmp_path / "worker.py"
    script.write_text(SCRIPT.format(guard=True))
    done = subprocess.run([sys.executable, script, ayder_node.url, queue.topic], capture_output=True, timeout=HANG_S, check=False)
    assert done.returncode == 1
    assert b"if __name__" in done.stderr
    assert remaining(queue) == "a"


@pytest.mark.slow
def test_a_child_continues_the_trace(ayder):
    queue = queue_of(ayder, ["imports OpenTelemetry"])
    ayder.topic(queue.topic).send("traced", headers={"traceparent": f"00-{'a' * 32}-{'b' * 16}-01"})
    queue.run(report_trace, processes=True, follow=False)
    assert dead(queue)["traced"] == "a" * 32


@pytest.mark.slow
def test_a_lambda_and_an_async_client_are_rejected(ayder_node):
    with pytest.raises(TypeError, match="importable"):
        Client(ayder_node.url).queue("t", "g").run(lambda job: None, processes=True)
    with pytest.raises(TypeError, match="blocking"):
        AsyncClient(ayder_node.url).queue("t", "g").run(print, processes=True)


MAIN_WITH_TWO_NAMES = """
import functools, sys
from ayder.client import Client

class Settings: ...

def handle(settings, job):
    print(isinstance(settings, Settings))

if __name__ == "__main__":
    Client(sys.argv[1]).queue(sys.argv[2], "g").run(functools.partial(handle, Settings()), processes=True, follow=False)
"""


@pytest.mark.slow
def test_a_child_imports_the_main_module_once(ayder, ayder_node, tmp_path):
    (tmp_path / "worker.py").write_text(MAIN_WITH_TWO_NAMES)
    arguments = [sys.executable, "worker.py", ayder_node.url, queue_of(ayder, "a").topic]
    assert subprocess.check_output(arguments, cwd=tmp_path, timeout=HANG_S, text=True) == "True\n"
