"""``ayder tasks deploy`` and ``worker`` in real processes, and what ``ayder tasks status`` then shows."""

import hashlib
import json
import os
import subprocess
import sys
import uuid
from contextlib import ExitStack

import pytest

from ayder.client import Client
from tests.support.ports import free_ports
from tests.support.server import Server
from tests.support.waiting import HANG_S, wait_for
from tests.system.docs.pages import ROOT

pytestmark = pytest.mark.slow

APPLICATION = """
import os, pathlib, time
from ayder.client.tasks import Tasks

tasks = Tasks(NAME)

@tasks.task(max_attempts=2, backoff=[0])
def charge(card):
    raise ConnectionError(f"{card} was refused")

@tasks.task
def render():
    tasks.set_progress(1)  # this needs the node's address in the child
    time.sleep(1.2)

@tasks.task(cron="0 0 29 2 *", max_attempts=1)
def report():
    raise KeyError("total")

@tasks.task(queue="mail", keep_result=0)
def mail():
    pathlib.Path("sent").touch()

@tasks.task
def hang():
    pathlib.Path("started").touch()
    time.sleep(600)
"""
# Unlike `python -m`, an installed script does not have the current directory on its path.
SCRIPT = "import sys\nfrom ayder.cli.main import main\nif __name__ == '__main__':\n    sys.exit(main())\n"


class Project:
    def __init__(self, directory, stack):
        self.name = f"shop{uuid.uuid4().hex[:8]}"
        self.directory = directory
        self.stack = stack
        (directory / "jobs.py").write_text(APPLICATION.replace("NAME", repr(self.name)))
        (directory / "bin").mkdir()
        (directory / "bin/script.py").write_text(SCRIPT)

    def start(self, action, url, *flags, token="dev"):
        line = [sys.executable, "bin/script.py", "tasks", action, "jobs:tasks", "-s", url, *flags]
        environment = os.environ | {"PYTHONPATH": str(ROOT), "AYDER_URL": "overridden by the flag", "AYDER_TOKEN": token}
        with (self.directory / "log").open("w") as log:
            process = self.stack.enter_context(subprocess.Popen(line, cwd=self.directory, env=environment, stderr=log))
        self.stack.callback(process.kill)
        return process

    def run(self, *arguments, **options):
        assert self.start(*arguments, **options).wait(HANG_S) == 0, self.log

    @property
    def log(self):
        return (self.directory / "log").read_text()

    def send(self, client, task, *args, queue="default"):
        client.topic(f"{self.name}.{queue}").send({"task": f"jobs.{task}", "args": args, "id": uuid.uuid4().hex})

    def expect_file(self, name):
        wait_for((self.directory / name).exists, lambda: f"{name} was not written:\n{self.log}")
        (self.directory / name).unlink()


@pytest.fixture
def project(tmp_path):
    with ExitStack() as stack:
        yield Project(tmp_path, stack)


@pytest.fixture
def client(node):
    with Client(node) as client:
        yield client


def test_status_names_five_problems(cli, project, node, client):
    def status():
        return cli("tasks", "status", project.name, "-o", "json").documents[0]

    def counts():
        return {task["task"]: (task["succeeded"], task["retried"], task["dead"]) for task in status()["tasks"]}

    project.run("deploy", node)
    project.send(client, "charge", "secret-card")
    project.send(client, "render")
    project.send(client, "refund")
    project.send(client, "mail", queue="mail")
    cli("schedule", "run", f"{project.name}.periodic.jobs.report")
    project.start("worker", node, "--queue", "default", "--concurrency", "1")
    expected = {"jobs.charge": (0, 1, 1), "jobs.render": (1, 0, 0), "jobs.report": (0, 0, 1), "(unknown)": (0, 0, 0)}
    wait_for(lambda: counts() == expected, lambda: f"{counts()}\n{project.log}", interval=0.5)

    summary = [
        f"{project.name}: 4 problems",
        "  queue mail has due jobs, but no worker",
        "  periodic task jobs.report died with KeyError in its last run",
        "  task jobs.charge failed in 2 of 2 attempts, most recently with ConnectionError",
        "  no worker knows task jobs.refund, which has 1 job in queue default",
    ]
    assert cli("tasks", "status", project.name).lines[:5] == summary
    assert b"slowest task: jobs.render" in cli("tasks", "status", project.name, "--task", "jobs.render").out
    assert [(worker["queues"], worker["slots"]) for worker in status()["workers"]] == [(["default"], 1)]
    assert "secret" not in repr(list(client.kv(f"{project.name}.statistics").items()))


def test_statistics_can_be_turned_off(project, node, client):
    project.run("deploy", node)
    project.send(client, "mail", queue="mail")
    project.run("worker", node, "--threads", "--drain", "--no-statistics")
    project.expect_file("sent")
    assert list(client.kv(f"{project.name}.statistics").items()) == []


def test_flags_that_the_applications_own_client_would_ignore_are_rejected(project, node):
    own_client = f"from ayder.client import Client\ntasks.client = Client('http://127.0.0.1:{free_ports(1)[0]}')\n"
    with (project.directory / "jobs.py").open("a") as module:
        module.write(own_client)
    assert project.start("deploy", node).wait(HANG_S) == 2


def test_flags_that_agree_with_the_applications_own_client_are_accepted(project, node, client):
    with (project.directory / "jobs.py").open("a") as module:
        module.write(f"from ayder.client import Client\ntasks.client = Client({node!r})\n")
    project.run("deploy", node)
    assert f"{project.name}.mail" in client.topics()


def test_a_module_without_tasks_is_not_deployed(project, node):
    """A deployment would delete the schedules of all periodic tasks."""
    (project.directory / "jobs.py").write_text(f"from ayder.client.tasks import Tasks\ntasks = Tasks({project.name!r})\n")
    assert project.start("deploy", node).wait(HANG_S) == 2
    assert "has no tasks" in project.log


def test_tokens_without_the_kv_scope(cli, project, tmp_path, monkeypatch):
    scopes = {"admin" * 8: ["*"], "worker" * 8: [f"consume:{project.name}.*"]}
    admin, worker = scopes
    tokens = [{"name": text[:5], "sha256": hashlib.sha256(text.encode()).hexdigest(), "scopes": scopes[text]} for text in scopes]
    with (
        Server(tmp_path / "node", auth__tokens=json.dumps(tokens)) as server,
        Client(url := server.start(), token=admin) as client,
    ):
        project.run("deploy", url, token=admin)
        project.send(client, "mail", queue="mail")
        project.run("worker", url, "--threads", "--drain", token=worker)
        project.expect_file("sent")
        assert project.log.count("statistics") == 1

        monkeypatch.setenv("AYDER_URL", url)
        monkeypatch.setenv("AYDER_TOKEN", worker)
        missing_scope = f"kv:{project.name}.*".encode()
        assert missing_scope in cli("tasks", "status").out
        assert missing_scope in cli("tasks", "show", project.name, "mail:0:0").out
        assert missing_scope in cli("schedule", "ls").out
        assert cli("tasks", "status", "--check").code == 1  # it cannot tell whether the periodic task works


def test_the_liveness_file_is_touched_while_busy_and_during_an_outage(project, tmp_path):
    flags = ["--queue", "default", "--concurrency", "1", "--liveness-file"]
    with Server(tmp_path / "node") as server, Client(url := server.start()) as client:
        project.run("deploy", url)
        project.send(client, "hang")
        project.start("worker", url, *flags, "alive")
        project.expect_file("started")
        for _ in range(2):
            project.expect_file("alive")

    project.start("worker", url, *flags, "alive-from-the-start")
    for _ in range(2):
        project.expect_file("alive")
        project.expect_file("alive-from-the-start")


@pytest.mark.parametrize(("action", "error"), [("deploy", "BrokenPipeError"), ("worker", "ayder.client.Unavailable")])
def test_an_error_in_the_import_keeps_its_traceback(project, node, action, error):
    (project.directory / "jobs.py").write_text(f"import ayder.client\nraise {error}('the cache is down')\n")
    assert project.start(action, node).wait(HANG_S) == 1
    assert 'jobs.py", line 2' in project.log
