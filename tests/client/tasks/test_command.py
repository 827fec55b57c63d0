"""``python -m ayder.client.tasks``, with real worker processes."""

import hashlib
import json
import signal
from contextlib import ExitStack

import pytest

from ayder.client import Client
from ayder.client.tasks import TaskFailed, command
from ayder.client.testing import running_cluster
from tests.client.tasks import application
from tests.client.tasks.commands import APPLICATION, reason_of, run, started, use
from tests.support.waiting import HANG_S, wait_for
from tests.system.docs.pages import text_of

SCOPES = {
    "deploy": ["admin:shop.*", "produce:shop.*", "consume:shop.*"],
    "worker": ["consume:shop.*", "kv:shop.*"],
    "workflows": ["produce:shop.*", "consume:shop.*", "kv:shop.*"],
    "sender": ["produce:shop.*"],
    "reader": ["produce:shop.*", "read:shop.*", "kv:shop.*"],
}


@pytest.fixture
def tasks(tasks, monkeypatch, ayder_node):
    """The application's module, under a new name."""
    use(monkeypatch, tasks.name, tasks.client, ayder_node.url, ayder_node.token)
    return application.tasks


@pytest.mark.slow
@pytest.mark.parametrize("mode", [[], ["--threads"]], ids=["processes", "threads"])
def test_every_outcome(tasks, mode):
    assert run("deploy") == 0
    failures = {how: application.fail.enqueue(how) for how in ["once", "always", "final", "result", *([] if mode else ["crash"])]}
    hung = application.hang.enqueue()
    loops = [application.loop_id.enqueue() for _ in range(2)]
    forwarded = application.forward.enqueue()
    assert run("worker", "--drain", "--concurrency", "1", *mode) == 0

    assert failures["once"].get(0) == "recovered"
    assert reason_of(failures["always"]) == "ConnectionError: refused"
    assert reason_of(failures["final"]) == "KeyError: 'final'"
    assert "result cannot be stored" in reason_of(failures["result"])
    assert mode or "SIGKILL" in reason_of(failures["crash"])
    assert "within 0.2 s" in reason_of(hung)
    assert [job.attempt for job in tasks.queue().list_jobs("dead")] == [2, 1, 1, *([] if mode else [2]), 1]
    assert loops[0].get(0) == loops[1].get(0)
    assert tasks.result(forwarded.get(0)).state() == "succeeded"


@pytest.mark.slow
def test_children_are_recycled_and_only_the_given_queue_is_run(tasks):
    tasks.deploy()
    results = [application.process_id.enqueue() for _ in range(4)]
    other = application.forward.enqueue()
    assert run("worker", "--drain", "--concurrency", "1", "--jobs-per-process", "2", "--queue", "default") == 0
    first, second, third, fourth = (result.get(0) for result in results)
    assert first == second != third == fourth
    assert other.state() == "waiting"


@pytest.mark.slow
def test_sigterm_stops_all_queues_and_releases_unfinished_jobs(tasks, tmp_path):
    tasks.deploy()
    application.wait_for_file.enqueue(str(tmp_path / "never"))
    with started("worker", "--grace", "0.2", "--concurrency", "1") as worker:
        wait_for((tmp_path / "never.started").exists, "the task did not start")
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(HANG_S) == 0
    assert [(job.state, job.attempt) for job in tasks.queue("slow").list_jobs()] == [("waiting", 0)]


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["jobs"], "MODULE:NAME"),
        (["no.such.module:tasks"], "there is no module"),
        (["json:loads"], "no Tasks object"),
        ([APPLICATION, "--concurrency", "0"], "at least 1"),
        ([APPLICATION, "--threads", "--jobs-per-process", "5"], "needs child processes"),
        ([APPLICATION, "--queue", "a,b"], "queue must be"),
    ],
)
def test_usage_errors(arguments, complaint, capsys, monkeypatch):
    monkeypatch.setattr(command, "log_to_stderr", lambda: None)
    with pytest.raises(SystemExit, match="2"):
        command.main(["worker", *arguments])
    assert complaint in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.chaos
def test_tasks_survive_a_failover_with_scoped_tokens(monkeypatch, tmp_path):
    secrets = {name: name * 8 for name in SCOPES}
    tokens = [
        {"name": name, "sha256": hashlib.sha256(secret.encode()).hexdigest(), "scopes": SCOPES[name]}
        for name, secret in secrets.items()
    ]
    with ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(auth__tokens=json.dumps(tokens)))
        clients = {name: stack.enter_context(Client(cluster.urls, token=secrets[name], timeout=HANG_S)) for name in SCOPES}
        use(monkeypatch, "shop", clients["sender"], ",".join(cluster.urls), secrets["worker"])
        assert run("worker") == 1  # it may not deploy
        assert run("deploy", AYDER_TOKEN=secrets["deploy"]) == 0
        results = [application.process_id.enqueue()]

        application.tasks.client = clients["reader"]
        gate = tmp_path / "gate"
        running = application.wait_for_file.using(unique="a").enqueue(str(gate))
        failing = application.fail.enqueue("final")
        worker = stack.enter_context(started("worker", "--concurrency", "2", "--lease", "10"))
        wait_for((tmp_path / "gate.started").exists, "the task did not start")

        cluster.leader().kill()
        results += [application.process_id.using(debounce=str(number)).enqueue() for number in range(10)]
        assert application.wait_for_file.using(unique="a").enqueue("other").id == running.id
        gate.touch()
        assert all(result.get(HANG_S) for result in [running, *results])
        with pytest.raises(TaskFailed, match="dead: KeyError"):
            failing.get(HANG_S)
        worker.terminate()
        assert worker.wait(HANG_S) == 0

        workflow = application.recover.enqueue()
        with started("worker", "--queue", "default", "--concurrency", "1", AYDER_TOKEN=secrets["workflows"]):
            assert "SIGKILL" in workflow.get(HANG_S)


@pytest.mark.parametrize("token", SCOPES)
def test_the_reference_lists_the_scopes_that_are_tested(token):
    scopes = ", ".join(f"`{scope}`" for scope in SCOPES[token])
    assert f"| {scopes} |" in text_of("reference/tasks.md")


def test_a_missing_dependency_is_not_reported_as_a_missing_application(tmp_path, monkeypatch):
    (tmp_path / "broken_jobs.py").write_text("import missing_dependency")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ModuleNotFoundError, match="missing_dependency"):
        command.main(["worker", "broken_jobs:tasks"])


@pytest.mark.parametrize("action", ["worker", "deploy", "status"])
@pytest.mark.parametrize("error", ["Unavailable", "BrokenPipeError", "ValueError"])
def test_an_error_in_the_import_keeps_its_traceback(tmp_path, monkeypatch, action, error):
    (tmp_path / "broken_jobs.py").write_text(f"from ayder.client import Unavailable; raise {error}('down')")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(command.ApplicationError, match="broken_jobs") as raised:
        command.main([action, "broken_jobs:tasks"])
    assert type(raised.value.__cause__).__name__ == error
