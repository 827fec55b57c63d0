"""The console reads queues of tasks, their dead jobs and their statistics by the same rules as the Python client."""

import itertools
import json
import random
import time

import pytest

from ayder.client import Client
from ayder.client.tasks import Tasks
from ayder.client.tasks.inspection.discovery import task_queue_name
from ayder.client.tasks.statistics import Recorder, read_statistics
from ayder.client.tasks.statistics.stored import HOUR_MS, OUTCOMES, Figures, percentile_ms
from ayder.client.tasks.store import JobId, steps_prefix, workflow_prefix
from tests.system.console.chromium import CHROMIUM
from tests.system.console.helpers import findings, go, rows, sign_in

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("console with stored tasks"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path"),
]
MARKUP = "<b>bold</b>"
READ_STATISTICS = """
import("./tasks/task_statistics.js").then(async ({ readStatistics, percentile }) => {
  const { tasks, workers, lastRuns } = await readStatistics("compared");
  const all = (histogram) => Array.from({ length: 100 }, (_, at) => percentile(histogram, at + 1));
  const figures = [...tasks].map(([name, task]) => [name, { ...task, duration: all(task.duration), wait: all(task.wait) }]);
  return [figures, workers.map(({ name, ...worker }) => [name, worker]), [...lastRuns]];
})
"""


@pytest.fixture
def deploy(node):
    def application(name, *task_names):
        tasks = Tasks(name, client)
        for task_name in task_names:
            tasks.task(name=task_name)(lambda: None)
        tasks.deploy("default")
        return tasks

    with Client(node.url, token="dev") as client:
        yield application


def add_jobs(node, topic, message, number=1):
    node.produce(topic, *[{"json": message, "priority": 0}] * number)


def add_dead_jobs(node, topic, task, reason, number=1):
    add_jobs(node, topic, {"task": task}, number)
    queue = f"/broker/queue/{topic}/workers"
    jobs = node.call("POST", f"{queue}/receive?limit={number}")["messages"]
    node.call("POST", f"{queue}/dead-letter", {"receipts": [job["receipt"] for job in jobs], "reason": reason})


def put_hour(tasks, figures, hours_ago=0):
    start_ms = (int(time.time() * 1000) // HOUR_MS - hours_ago) * HOUR_MS
    value = {"tasks": {task: Figures().to_json() | fields for task, fields in figures.items()}}
    tasks.client.kv(f"{tasks.store.name}.statistics").put(f"v1/hour/{start_ms}", value)


def test_the_console_and_python_compute_the_same_figures(browser, node, deploy, monkeypatch):
    monkeypatch.setattr("ayder.client.tasks.statistics.recorder.STOP_TIMEOUT_S", 60)  # for a busy machine
    names = ["plain", "__proto__", "constructor", "größe/1", MARKUP]
    tasks = deploy("compared", *names)
    tasks.workflow(name="flow")(lambda: None)
    names.append("flow")
    choose = random.Random(1)
    for hours_ago in (30, 26, 22, 3, 3, 1, 0):
        recorder = Recorder(tasks.store, ["default"], 2, clock=lambda ago=hours_ago: time.time() - ago * 3600)
        for _ in range(60):
            task, queue, outcome = choose.choice([*names, "undeclared"]), choose.choice("ab"), choose.choice(OUTCOMES)
            wait_s = None if task == "plain" else choose.lognormvariate(0, 8)
            exception = choose.choice(["KeyError", "OSError", None])
            recorder.record(task, queue, outcome, wait_s, choose.lognormvariate(-2, 2), exception, is_periodic=True)
        recorder.write_if_due(0)
    malformed = [{"dead": -1}, {"dead": "1"}, {"dead": 0.5}, {"wait": {"129": 1}}, {"wait": []}, {"queues": [1]}]
    malformed += [{"skipped": {"expired": -1}}, {"postponed": []}, {"last_postponed_ms": "1"}]
    for hours_ago in (18, 19):
        not_run = {"skipped": {"constructor": 2}, "postponed": {"__proto__": 3}, "last_postponed_ms": hours_ago}
        put_hour(tasks, {"plain": not_run}, hours_ago)
    for hours_ago, fields in enumerate(malformed, 5):
        put_hour(tasks, {"plain": {"succeeded": 1}, "malformed": fields}, hours_ago)
    for kind in ("v1/hour", "v1/worker", "v1/periodic", "v1/new", "v2/hour"):
        for number, value in enumerate([b"\xff", b"null", b"[]", b"{}"]):
            tasks.client.kv("compared.statistics").put(f"{kind}/{10**13 + number}", value)

    def percentiles(histogram):
        return [percentile_ms(histogram, percent) for percent in range(1, 101)]

    sign_in(browser, node)
    figures, workers, last_runs = map(dict, browser.evaluate(READ_STATISTICS))
    expected = read_statistics(tasks.store)
    assert figures.keys() == {*names, "(unknown)"}
    for name, task in expected.tasks.items():
        times = {"duration": percentiles(task.duration), "wait": percentiles(task.wait)}
        assert figures[name] == {"skipped": {}, "postponed": {}, "last_postponed_ms": 0} | task.to_json() | times
    assert workers == {name: worker._asdict() for name, worker in expected.workers.items()}
    assert last_runs == {name: run._asdict() for name, run in expected.last_runs.items()}

    hours = browser.evaluate("import('./tasks/task_statistics.js').then((read) => read.readStatistics('compared'))")["hours"]
    assert len({hour["start"] // HOUR_MS for hour in hours}) == len(hours)
    assert sum(hour["dead"] for hour in hours) == sum(task.outcomes["dead"] for task in expected.tasks.values())

    go(browser, "#/tasks/compared")
    shown = {
        row["Task"].removesuffix(" workflow"): [int(row[title]) for title in ("Succeeded", "Retried", "Died")]
        for row in rows(browser, ".task-figures")
    }
    assert shown == {name: [task.outcomes[outcome] for outcome in OUTCOMES] for name, task in expected.tasks.items()}


def test_the_console_and_python_recognise_the_same_queues(browser, node, deploy):
    tasks = deploy("recorded")
    put_hour(tasks, {})
    queues = []
    for application, kind in itertools.product(["recorded", "unrecorded", "two.parts"], ["priorities", "partitions"]):
        topic = f"{application}.{kind}"
        node.call("POST", "/broker/topics", {"name": topic, kind: 16})
        for group, attempts, letters in itertools.product(["workers", "other"], [3, 10_000], [f"{topic}.dead", "other"]):
            queues.append({"topic": topic, "group": group, "max_attempts": attempts, "dead_letter": letters})

    sign_in(browser, node)
    each = f"{json.dumps(queues)}.map((queue) => store.recognise(queue).then(store.taskQueue))"
    found = browser.evaluate(f"import('./tasks/task_store.js').then((store) => Promise.all({each}))")
    names = [name and (name["application"], name["name"]) for name in found]
    assert names == [task_queue_name(tasks.client, queue) for queue in queues]


def test_the_console_finds_the_keys_of_a_workflow_with_an_id_of_any_length(browser, node):
    ids = [character * length for character in "aé😀" for length in range(129)]
    sign_in(browser, node)
    found = browser.evaluate(f"import('./tasks/task_store.js').then(({{ stepsPrefix }}) => {json.dumps(ids)}.map(stepsPrefix))")
    assert found == [steps_prefix(text) for text in ids]


@pytest.mark.parametrize("kind", ["periodic", "plain"])
@pytest.mark.soak
def test_the_steps_of_a_workflow_without_an_id_are_found(browser, node, deploy, kind):
    tasks = deploy(kind)
    message = {"task": "flow", "tenant": "acme"}
    if kind == "periodic":
        node.call("PUT", "/schedules/flow", {"topic": "periodic.default", "json": message, "priority": 0, "cron": "0 0 29 2 *"})
        node.call("POST", "/schedules/flow/run")
    else:
        add_jobs(node, "plain.default", message)
    record = node.call("GET", f"/broker/queue/{kind}.default/workers/jobs/0/0?details=1")["record"]
    prefix = workflow_prefix(JobId("default", 0, 0, ""), record.get("headers", {}), record["timestamp_ms"])
    tasks.client.kv(f"{kind}.results").put(prefix, {"round": {"a": None, "b": "deleted:0:0"}})
    sign_in(browser, node)
    go(browser, f"#/queues/{kind}.default/workers/0/0")
    assert [row["State"] for row in rows(browser, "main")] == ["unknown", "unknown"]
    assert "Tenant\nacme" in browser.text()


def test_a_task_is_failing_if_it_failed_last_or_in_a_tenth_of_its_runs(browser, node, deploy):
    recovered = {"retried": 1, "last_failure_ms": 1, "last_success_ms": 2}
    times = {"duration": {"8": 9, "40": 1}, "wait": {"12": 9, "44": 1}}
    figures = {
        "last": recovered | {"succeeded": 99, "last_failure_ms": 3},
        "often": recovered | {"succeeded": 9},
        "seldom": recovered | times | {"succeeded": 10},
        "flow": {"is_workflow": True, "succeeded": 1, "duration": {"60": 1}},
    }
    put_hour(deploy("rules"), figures)
    sign_in(browser, node)
    go(browser, "#/tasks/rules")
    assert findings(browser) == [["Failing", "last"], ["Failing", "often"], ["Slowest", "seldom"]]
    assert "last failed in 1 of 100 attempts" in browser.text()
    assert "often succeeded in its last attempt, but failed in 1 of 10 attempts" in browser.text()
    assert [row["Task"] for row in rows(browser, ".task-figures")] == ["last", "often", "flow workflow", "seldom"]
    row = rows(browser, ".task-figures")[-1]
    assert [row["Duration median"], row["Duration p95"], row["Wait median"], row["Wait p95"]] == ["4 ms", "1 s", "8 ms", "2 s"]


@pytest.mark.soak
def test_only_an_unpaused_queue_with_due_jobs_lacks_a_worker(browser, node, deploy):
    deploy("idle").deploy("due", "paused", "later", "busy")
    for queue in ("due", "paused", "busy"):
        add_jobs(node, f"idle.{queue}", {"task": "hangs"}, 2)
    node.call("POST", "/broker/topics/idle.later/produce?priority=0&deliver_after_ms=3600000", {"task": "hangs"})
    node.call("POST", "/broker/queue/idle.paused/workers/pause")
    node.call("POST", "/broker/queue/idle.busy/workers/receive?limit=1&lease_ms=600000&worker=old")
    sign_in(browser, node)
    go(browser, "#/tasks/idle")
    browser.see("has been running for")
    assert findings(browser) == [["No worker", "idle.due"], ["Note", "idle.paused"], ["Longest running", "hangs"]]
    assert "No worker has recorded statistics" in browser.text()


def test_redrive_moves_exactly_one_group_of_dead_jobs(browser, node, deploy):
    deploy("grouped")
    add_dead_jobs(node, "grouped.default", "charge", "Timeout: first", 1000)
    add_dead_jobs(node, "grouped.default", "charge", "Timeout: second", 5)
    add_dead_jobs(node, "grouped.default", "charge", "TimeoutError: another type", 3)
    add_dead_jobs(node, "grouped.default", MARKUP, f"Timeout: {MARKUP}\n  File tasks.py", 2)
    add_dead_jobs(node, "grouped.default", None, "not a task")

    def groups():
        return [(row["Task"], row["Exception"], row["Latest message"], row["Jobs"]) for row in rows(browser, ".dead-jobs")]

    others = [
        ("charge", "TimeoutError", "another type", "3"),
        (MARKUP, "Timeout", MARKUP, "2"),
        ("unnamed", "\N{EN DASH}", "not a task", "1"),
    ]
    sign_in(browser, node)
    go(browser, "#/tasks/grouped")
    assert groups() == [("charge", "Timeout", "second", "1,005"), *others]

    browser.click(".dead-jobs button", "Redrive")
    browser.click("dialog button", "Redrive")
    browser.see("1,005 jobs sent back")
    browser.until("document.querySelectorAll('.dead-jobs tbody tr').length === 3")
    assert groups() == others
    assert node.call("GET", "/broker/queue/grouped.default/workers")["ready"] == 1005


def test_a_queue_lists_and_redrives_the_jobs_of_one_task(browser, node, deploy):
    deploy("filtered")
    add_dead_jobs(node, "filtered.default", "mail.all", "OSError", 300)
    add_dead_jobs(node, "filtered.default", "mail", "OSError", 2)
    sign_in(browser, node)
    go(browser, "#/queues/filtered.default/workers?state=dead")
    browser.fill("Filter by task", "mail")
    browser.press("Enter")
    browser.see("0 : 301")
    assert "mail.all" not in browser.text()
    browser.click("button.primary", "Redrive")
    browser.click("dialog button", "Redrive")
    browser.see("2 records sent back")
    assert node.call("GET", "/broker/queue/filtered.default/workers")["dead_letters"] == 300


def test_a_queue_of_tasks_has_its_own_name_and_says_that_each_task_decides(browser, node, deploy):
    deploy("named")
    sign_in(browser, node)
    go(browser, "#/queues")
    browser.click("td.wide a", "named.default")
    browser.see("Retries\neach task decides")
    assert browser.evaluate("document.querySelector('h1').innerText") == "named.default"
    assert "10000" not in browser.text()

    browser.click("summary", "Settings")
    browser.fill("Maximum attempts", "3")
    browser.press("Enter")
    browser.see("Settings saved, but each task decides")
    browser.see("each task decides, up to 3 attempts")


@pytest.mark.soak
def test_an_ordinary_queue_with_similar_names_is_not_taken_for_one_of_tasks(browser, node):
    node.call("POST", "/broker/topics", {"name": "orders.eu"})
    node.call("PUT", "/broker/queue/orders.eu/workers", {"dead_letter": "orders.eu.dead"})
    sign_in(browser, node)
    go(browser, "#/queues/orders.eu/workers")
    browser.see("Maximum attempts\n5")
    assert browser.evaluate("document.querySelector('h1').innerText") == "workers"


@pytest.mark.soak
def test_the_page_of_a_job_shows_each_kind_of_stored_result(browser, node, deploy):
    cases = [
        ("markup", {"state": "succeeded", "value": MARKUP}, "succeeded", MARKUP),
        ("a/meta", {"state": "succeeded", "value": None}, "succeeded", "Result\nnull"),
        ("debounced", {"state": "replaced"}, "replaced", "because a later job"),
        ("unique", {"state": "replaced", "by": "default:0:0:markup"}, "replaced", "because ended.default 0 : 0"),
        ("expired", {"state": "finished", "reason": "it has expired"}, "finished", "it has expired"),
        ("step", {"state": "dead", "reason": MARKUP}, "dead", MARKUP),
        ("malformed", {"state": {}}, "finished", "No result is stored"),
        ("mark", None, "finished", "No result is stored"),
        (None, None, "finished", "This job has no id"),
    ]
    tasks = deploy("ended")
    sign_in(browser, node)
    for offset, (key, result, state, text) in enumerate(cases):
        add_jobs(node, "ended.default", {"task": f"task-{offset}", "id": key})
        tasks.queue().cancel((0, offset))
        if result:
            tasks.client.kv("ended.results").put(key, result)
        go(browser, f"#/queues/ended.default/workers/0/{offset}")
        browser.see(f"Task\ntask-{offset}\nState\n{state}")
        assert text in browser.text()


@pytest.mark.parametrize(("setting", "title"), [("partitions", "Partition"), ("priorities", "Priority")])
def test_a_queue_shows_which_partitions_have_the_backlog(browser, node, setting, title):
    queue = f"/broker/queue/{setting}/importer"
    sizes = dict.fromkeys(range(10), 1) | {13: 70, 11: 20}
    node.call("POST", "/broker/topics", {"name": setting, setting: 16})
    node.call("PUT", queue, {})
    node.produce(setting, *[{"value": "job", title.lower(): number} for number, size in sizes.items() for _ in range(size)])

    def largest():
        return [(row[title], row["Unfinished jobs"], row["Share"], row["Oldest job"]) for row in rows(browser, ".backlog")[:2]]

    sign_in(browser, node, "viewer")
    go(browser, f"#/queues/{setting}/importer")
    assert largest() == [("13", "70", "70%", "13 : 0"), ("11", "20", "20%", "11 : 0")]
    assert f"And 4 more jobs in 4 {setting}" in browser.text()

    jobs = node.call("POST", f"{queue}/receive?limit=100&lease_ms=600000")["messages"]
    finished = [job["receipt"] for job in jobs if job["partition"] == 13 and job["offset"] not in range(5, 15)]
    node.call("POST", f"{queue}/ack", {"receipts": finished})
    browser.click(".tabs a", "Leased")
    browser.see("25%")
    assert largest() == [("11", "20", "50%", "11 : 0"), ("13", "10", "25%", "13 : 5")]


@pytest.mark.parametrize(("unfinished", "shown"), [(2, [("1", "2", "1 : 0")]), (1001, [])])
def test_the_backlog_omits_the_finished_jobs_behind_a_stuck_first_one(browser, node, unfinished, shown):
    topic = f"stuck{unfinished}"
    queue = f"/broker/queue/{topic}/importer"
    node.call("POST", "/broker/topics", {"name": topic, "partitions": 2})
    node.call("PUT", queue, {})
    node.produce(topic, *[{"value": "job", "partition": 1}] * (unfinished + 20))
    node.call("POST", f"{queue}/cancel", {"jobs": [{"partition": 1, "offset": offset} for offset in range(1, 21)]})

    sign_in(browser, node, "viewer")
    go(browser, f"#/queues/{topic}/importer")
    browser.see("Backlog by partition")
    if shown:
        assert [(row["Partition"], row["Unfinished jobs"], row["Oldest job"]) for row in rows(browser, ".backlog")] == shown
    else:
        assert "cannot be counted" in browser.text()
