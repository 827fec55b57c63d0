"""The command line and the console say the same about incidents and workflows."""

import json
import os
from contextlib import suppress
from pathlib import Path

import pytest

from ayder.client import Client
from ayder.client.tasks import EventTimeout, TaskFailed
from ayder.client.tasks.inspection import periodic_runs
from tests.support.waiting import wait_for
from tests.system.console.chromium import CHROMIUM
from tests.system.console.helpers import findings, go, rows, sign_in
from tests.system.console.task_incidents import INCIDENTS, NEVER, Application
from tests.system.console.task_verdicts import check, command

__all__ = ["check", "command"]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("console with incidents"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path"),
]


@pytest.fixture
def app(node, monkeypatch):
    monkeypatch.setattr("ayder.client.tasks.statistics.recorder.STOP_TIMEOUT_S", 60)  # for a busy machine
    with Client(node.url, token="dev") as client:
        yield Application(client)


@pytest.fixture
def screenshot(browser, tmp_path):
    return lambda name: browser.screenshot(Path(os.environ.get("CONSOLE_SCREENSHOTS", tmp_path)) / f"{name}.png")


@pytest.fixture
def show(browser, node, app, command):
    """Open a job by its id in the console, and return what the command line says about it."""
    sign_in(browser, node)

    def show_in_both(job_id):
        go(browser, f"#/tasks/{app.name}")
        browser.see("Find a job")
        browser.fill("Result id", job_id)
        browser.press("Enter")
        browser.see(job_id)
        return command("show", job_id)[1]

    return show_in_both


class TestIncidents:
    @pytest.fixture(scope="class")
    @classmethod
    def browser(cls, chromium, node):
        """Load the console only once for the whole table."""
        with chromium.visitor() as visitor:
            sign_in(visitor, node)
            yield visitor

    @pytest.mark.parametrize("name", INCIDENTS)
    def test_both_find_the_same_problems(self, app, check, name):
        cause, expected = INCIDENTS[name]
        cause(app)
        check(expected)


@pytest.mark.parametrize("kind", ["unreadable", "periodic_unreadable"])
def test_neither_calls_an_application_healthy_without_its_statistics(browser, node, app, check, kind):
    sign_in(browser, node, "viewer")
    if kind == "periodic_unreadable":
        app.add_periodic(cron=NEVER)
    check([(kind, None, None)], token="viewer")


def test_both_count_the_same_occurrences_during_a_run(browser, node):
    schedule = {"schedule": "shop.periodic.sync", "topic": "shop.default", "every_ms": 1000, "last_at_ms": 50_000}
    run = {"job": "", "task": "sync", "state": "leased", "preview": '"unique":"periodic"', "attempt": 1, "timestamp_ms": 40_003}
    cases = [
        ([{"running_ms": 10_500}], 10),
        ([{"running_ms": 1500}], 2),  # it has waited in a backlog
        ([{"running_ms": 1500, "attempt": 2}], 10),
        ([{}], 10),  # a new leader does not know when it started
        ([{"timestamp_ms": 52_000}], 0),
        ([{"timestamp_ms": 50_003}, {"timestamp_ms": 41_003}], 9),
    ]
    sign_in(browser, node)
    for changes, expected in cases:
        jobs = [run | change for change in changes]
        assert periodic_runs.current_run(None, schedule, jobs)["occurrences_since"] == expected
        call = f"samples.currentRuns({json.dumps(jobs)}, [{json.dumps(schedule)}])"
        assert browser.evaluate(f"import('./tasks/task_samples.js').then((samples) => {call})")[0]["occurrences"] == expected


def test_both_show_the_backlog_and_the_jobs_that_did_not_run(browser, node, app, command, screenshot):
    app.add_figures(skipped={"expired": 3})
    app.topic.send_batch([{"args": ["x" * 300], "task": "reindex"}] * 21)
    lines = [" ".join(line.split()) for line in command("status")[1].splitlines()]
    assert "reindex default waiting at least 20" in lines
    assert "mail skipped expired 3" in lines

    sign_in(browser, node)
    go(browser, f"#/tasks/{app.name}")
    assert rows(browser, ".task-backlog") == [{"Task": "reindex", "Queue": "default", "State": "waiting", "Jobs": "at least 20"}]
    assert rows(browser, ".not-run") == [{"Task": "mail", "Action": "skipped", "Cause": "expired", "Count": "3"}]
    assert [label for label, _ in findings(browser)] == ["No worker", "Not run", "Note"]
    browser.send("Emulation.setDeviceMetricsOverride", width=1280, height=1300, deviceScaleFactor=1, mobile=False)
    screenshot("backlog")


def test_both_say_what_a_run_waits_for(browser, app, command, show, screenshot):
    @app.tasks.workflow(name="order")
    def order():
        with suppress(EventTimeout):
            app.tasks.wait_for_event("coupon:17", timeout=0)
        app.tasks.wait_for_event("paid:17", timeout=3 * 86_400)
        app.tasks.sleep(3600)

    result = order.enqueue()
    app.run()
    text = show(result.id)
    assert "the event paid:17, until 20" in text
    assert "timed out" in text
    assert "due in" not in text
    browser.see("Waits for\nthe event paid:17\nUntil\n20")
    assert [row["State"] for row in rows(browser, "main")] == ["timed out"]
    assert "Due in" not in browser.text()
    screenshot("wait")

    command("send-event", "paid:17", '{"state":"settled"}')
    assert "a worker that can continue it; the event paid:17 has arrived" in show(result.id)
    browser.see("a worker that can continue it; the event paid:17 has arrived")
    assert "Until" not in browser.text()
    app.run()
    text = show(result.id)
    assert "the end of a sleep" in text
    assert ' {"state": "settled"}' in text
    browser.see("the end of a sleep")
    assert "settled" not in show("default:15:0:event:paid:17")

    result.cancel()
    assert "waits for" not in show(result.id)
    assert "Waits for" not in browser.text()


def test_both_name_an_uncovered_failure(browser, app, show, screenshot):
    invoice = app.tasks.task(lambda: 1 / 0, name="invoice", max_attempts=1)
    text = app.tasks.task(lambda: 1 / 0, name="text", max_attempts=1)

    @app.tasks.workflow(name="order")
    def order():
        invoice.enqueue()
        with suppress(TaskFailed):
            text.enqueue().get()

    result = order.enqueue()
    wait_for(lambda: app.run() or result.state() == "succeeded")
    assert "steps of invoice failed" in show(result.id)
    browser.see("Steps of invoice failed")
    screenshot("uncovered")


def test_both_lead_from_the_first_id_to_a_refused_redrive(browser, app, command, show, screenshot):
    stock = []
    ship = app.tasks.task(lambda: stock[0], name="ship", max_attempts=1)
    refund = app.tasks.task(lambda: None, name="refund", compensates=True)

    @app.tasks.workflow(name="order")
    def order():
        try:
            return ship.enqueue().get()
        except TaskFailed:
            refund.enqueue().get()
            raise

    result = order.enqueue()
    app.run()
    stock.append("mug")
    command("redrive", result.id)
    app.run()
    second = json.loads(command("show", result.id, "-o", "json")[1])["redriven_as"]
    assert f"redriven as  {second}" in show(result.id)
    browser.see("Redriven as")
    assert "--force" in show(second)
    browser.see("its redrive is refused")
    screenshot("refused")

    command("redrive", second, "--force")
    app.run()
    assert result.get(0) == "mug"


def test_both_find_jobs_by_ids_without_a_position(browser, app, command, show):
    app.tasks.deploy("idle")
    ids = {}

    @app.tasks.workflow(name="order")
    def order():
        for state, queue in (("succeeded", "default"), ("waiting", "idle")):
            step = app.mail.using(queue=queue).enqueue()
            ids[state] = step.id
            step.get()

    order.enqueue()
    app.run()
    at_commit = app.mail.using(delay=3600).enqueue().id
    ids["delayed"] = at_commit.rpartition(":")[2]
    app.client.kv(f"{app.name}.results").put(f"job:{ids['delayed']}", at_commit)
    assert len(ids) == 3
    for state, job_id in ids.items():
        assert f"state        {state}" in show(job_id)
        browser.see(f"State\n{state}")

    assert command("cancel", ids["delayed"], ids["waiting"])[0] == 0
    assert command("show", "0" * 24)[0] == 1
    go(browser, f"#/tasks/{app.name}")
    browser.see("Find a job")
    browser.fill("Result id", "0" * 24)
    browser.press("Enter")
    browser.see("No job has this id")
