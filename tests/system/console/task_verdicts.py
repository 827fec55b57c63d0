"""Fixtures that run ``ayder tasks``, and compare its status with the console's. They need ``node`` and ``app``."""

import json
from collections import Counter

import pytest

from ayder.cli.main import main

READ_VERDICT = """
(async (application) => {
  const { listApplications, readStatus } = await import("./tasks/task_status.js");
  const { findingList } = await import("./tasks/task_findings.js");
  const status = await readStatus((await listApplications()).find(({ name }) => name === application), null);
  return {
    problems: status.problems.map(({ kind, queue, task }) => [kind, queue?.name ?? null, task?.name ?? null]),
    backlog: status.backlog.filter(({ isPartial }) => isPartial).map(({ task, count }) => [task, count]),
    dead_jobs: status.deadGroups.filter(({ queue }) => queue.deadJobs.isPartial).map(({ task, jobs }) => [task, jobs.length]),
    shown: findingList(status).querySelectorAll(".bad, .warn").length,
  };
})
"""


@pytest.fixture
def command(node, app, monkeypatch, capfd):
    def run(action, *words, token="dev"):
        monkeypatch.setenv("AYDER_TOKEN", token)
        code = main(["tasks", action, app.name, *words, "-s", node.url])
        return code, capfd.readouterr().out

    return run


@pytest.fixture
def check(browser, app, command):
    def check_both(expected, token="dev"):
        code, output = command("status", "--check", "--strict", "-o", "json", token=token)
        status = json.loads(output)
        assert Counter((found["kind"], found.get("queue"), found.get("task")) for found in status["problems"]) == Counter(
            expected
        )
        assert code == int(bool(expected))

        console = browser.evaluate(f"{READ_VERDICT}({app.name!r})")
        assert Counter(map(tuple, console["problems"])) == Counter(expected)
        assert console["shown"] == len(expected)
        for part in ("backlog", "dead_jobs"):
            assert dict(console[part]) == {group["task"]: group["count"] for group in status[part] if group["is_partial"]}

    return check_both
