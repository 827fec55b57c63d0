"""The command line and the console agree on stalled queues, a full store and expired results, on a clock that skips."""

import io
import json
import sys

import pytest

from ayder.cli.main import main
from ayder.client import Client, Unavailable
from ayder.client.tasks import TaskFailed
from ayder.client.tasks.statistics.stored import bucket_of
from tests.client.tasks.workers import drain
from tests.support.skipped_time import DAY, skipping_node
from tests.support.waiting import wait_for
from tests.system.console.chromium import CHROMIUM
from tests.system.console.helpers import go, sign_in
from tests.system.console.task_incidents import NEVER, Application
from tests.system.console.task_verdicts import check, command

__all__ = ["check", "command"]

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("console with stopped work")]
needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path")
MINUTE = 60


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with skipping_node(tmp_path_factory.mktemp("node"), kv__map_bytes=16 << 20, kv__history_bytes=1 << 20) as node:
        yield node


@pytest.fixture(scope="module")
def browser(chromium, node):
    with chromium.visitor() as visitor:
        sign_in(visitor, node)
        yield visitor


@pytest.fixture
def app(node, monkeypatch):
    node.share_clock(monkeypatch)
    with Client(node.url, token="dev") as client:
        yield Application(client)


def share_clock(browser, node):
    browser.evaluate(f"void (Date.now = () => new Date().getTime() + {node.skipped_s * 1000})")


# -- the status ------------------------------------------------------------------------------------------------------
@needs_chromium
@pytest.mark.parametrize(
    ("circumstance", "is_stalled"),
    [
        ("every slot hangs", True),
        ("its tasks are short", True),
        ("its tasks take as long", False),
        ("only for five minutes", False),
        ("another worker goes on", False),
        ("no job waits", False),
        ("it is paused", False),
        ("it is limited", False),
    ],
)
def test_a_queue_is_stalled_if_no_slot_becomes_free(browser, node, app, check, command, circumstance, is_stalled):
    app.mail.enqueue()
    app.receive()
    for _ in range(0 if circumstance == "no job waits" else 2):
        app.mail.enqueue()
    node.skip(5 * MINUTE if circumstance == "only for five minutes" else 30 * MINUTE)

    if circumstance.startswith("its tasks"):
        duration_s = 1 if circumstance == "its tasks are short" else 25 * MINUTE
        app.add_figures(queues=["default"], succeeded=1, duration={bucket_of(duration_s): 1})
    elif circumstance == "another worker goes on":
        app.client.api("POST", f"{app.queue.path}/receive", parameters={"limit": 1, "lease_ms": 3_600_000, "worker": "w2"})
    elif circumstance == "it is paused":
        app.queue.pause()
    elif circumstance == "it is limited":
        app.client.api("PUT", f"{app.queue.path}/limits", {"concurrency": 1})

    share_clock(browser, node)
    check([("stalled", "default", None)] * is_stalled)
    assert command("status", "--check")[0] == 0


@needs_chromium
def test_a_full_store_is_a_problem(app, check, command):
    ballast = []

    def stays_full():
        """Changes count twice while they are flushed, so a refusal counts only if the values alone fill the store."""
        try:
            app.client.api("PUT", f"/kv/ballast/{len(ballast)}", b"x" * 900_000)
        except Unavailable:
            return len(ballast) >= 16
        return ballast.append(len(ballast))

    try:
        wait_for(stays_full, "the store does not fill up")
        check([("no_space", None, None)])
        assert command("status", "--check")[0] == 0
    finally:
        for name in ballast:
            app.client.api("DELETE", f"/kv/ballast/{name}")
        wait_for(lambda: not app.client.api("GET", "/ready").json()["warnings"], "the store stays full")


# -- redrives --------------------------------------------------------------------------------------------------------
class Orders:
    """Workflows that charge, and then die until ``is_down`` is cleared."""

    def __init__(self, app):
        self.charged = []
        self.is_down = True
        self.tasks = tasks = app.tasks
        self.charge = tasks.task(self.charged.append, name="charge")
        self.ship = tasks.task(lambda: 1 / (not self.is_down), name="ship", retry_on=())
        self.order = tasks.workflow(self.run, name="order")
        self.nightly = tasks.workflow(lambda: self.run("nightly"), name="nightly", cron=NEVER)
        self.outer = tasks.workflow(lambda name: self.order.enqueue(name).get(), name="outer")
        self.careless = tasks.workflow(lambda: 1 / 0, name="careless", max_attempts=1)
        self.hasty = tasks.workflow(lambda: None, name="hasty", expires=1)
        self.lasting = tasks.workflow(self.run, name="lasting", expires=30 * DAY)
        tasks.deploy()

    def run(self, name):
        self.charge.enqueue(name).get()
        self.ship.enqueue().get()

    def delete_result(self, is_wanted):
        """Release 0.9.0 lets the keys of a run expire one by one."""
        stored = self.tasks.client.kv(f"{self.tasks.name}.results")
        stored.delete(max((entry for entry in stored.items() if is_wanted(entry.json())), key=lambda entry: entry.cas).key)


def place_of(result):
    return result.id.rpartition(":")[0]


@pytest.fixture
def orders(app):
    return Orders(app)


@pytest.fixture
def old_and_new(node, orders):
    """Return the place of a dead run whose results have expired, and that of one whose results have not."""
    old = orders.order.enqueue("old")
    drain(orders.tasks)
    node.skip(15 * DAY)
    new = orders.order.enqueue("new")
    drain(orders.tasks)
    orders.is_down = False
    orders.charged.clear()
    return place_of(old), place_of(new)


@pytest.fixture
def redrive(node, app, monkeypatch):
    class Stream(io.StringIO):
        is_terminal = False

        def isatty(self):
            return self.is_terminal

    def run(*words, reply=None):
        """With a reply, the command runs on a terminal."""
        Stream.is_terminal = reply is not None
        errors = Stream()
        with monkeypatch.context() as patch:
            patch.setenv("AYDER_TOKEN", "dev")
            patch.setattr(sys, "stdin", Stream(reply or ""))
            patch.setattr(sys, "stderr", errors)
            code = main(["tasks", "redrive", app.name, *words, "-s", node.url])
        drain(app.tasks)
        return code, errors.getvalue()

    return run


@needs_chromium
def test_both_name_exactly_the_runs_that_have_lost_results(browser, node, app, orders, command):
    def die(task, *args):
        result = task.enqueue(*args)
        drain(app.tasks)
        with pytest.raises(TaskFailed):
            result.get(0)
        return place_of(result)

    expired = [die(orders.order, "old"), die(orders.order, "x" * 300), die(orders.outer, "old")]
    app.client.api("POST", f"/schedules/{app.name}.periodic.nightly/run")
    drain(app.tasks)
    expired += [f"default:0:{job.offset}" for job in app.queue.list_jobs("dead") if "nightly" in job.preview]
    die(orders.lasting, "old")
    die(orders.ship)
    orders.hasty.enqueue()
    node.skip(MINUTE)
    drain(app.tasks)
    node.skip(15 * DAY)

    die(orders.order, "new")
    die(orders.careless)
    expired.append(die(orders.order, "in part"))
    orders.delete_result(lambda value: value.get("task") == "charge")
    expired.append(die(orders.outer, "nested, in part"))
    orders.delete_result(lambda value: value.get("task") == "charge")
    assert len(expired) == 6

    share_clock(browser, node)
    jobs = app.client.api("GET", f"{app.queue.path}/jobs", parameters={"state": "dead"}).json()["jobs"]
    call = f"refusals.findRefused({json.dumps(app.queue.path.split('/')[1:])}, {json.dumps(jobs)})"
    in_console = browser.evaluate(f"import('./tasks/task_refusals.js').then((refusals) => {call})")
    assert [f"default:0:{job['offset']}" for job in in_console["expired"]] == expired
    assert json.loads(command("redrive", "--skip-expired", "-o", "json")[1]) == {"redriven": 5, "expired": expired}


@pytest.mark.parametrize(
    ("words", "reply", "code", "charged", "left_dead"),
    [
        ([], None, 1, [], 2),
        (["--quiet"], None, 1, [], 2),
        (["OLD"], None, 1, [], 2),
        (["OLD", "--force"], None, 0, ["old"], 1),
        (["--count", "1", "--yes"], None, 0, ["old"], 1),
        ([], "y\n", 0, ["old"], 0),
        (["--yes"], "", 0, ["old"], 0),
        ([], "\n", 1, [], 2),
        (["OLD", "--force"], "", 1, [], 2),
        (["--skip-expired"], "", 0, [], 1),
        (["--skip-expired", "--task", "order", "--reason", "ship", "--count", "1"], None, 0, [], 1),
        (["OLD", "--force", "--skip-expired"], None, 0, [], 2),
    ],
    ids=str,
)
def test_a_redrive_names_an_expired_run(app, orders, old_and_new, redrive, words, reply, code, charged, left_dead):
    old, new = old_and_new
    status, output = redrive(*[word.replace("OLD", old) for word in words], reply=reply)
    assert f"{old} order" in output
    assert new not in output
    assert status == code
    assert orders.charged == charged
    assert len(list(app.queue.list_jobs("dead"))) == left_dead


def test_a_redrive_of_other_runs_asks_nothing(old_and_new, redrive):
    assert redrive(old_and_new[1], reply="") == (0, "ayder: 1 job redriven\n")


@needs_chromium
@pytest.mark.parametrize("view", ["tasks", "job", "form"])
def test_the_console_asks_before_it_redrives_an_expired_run(browser, node, app, old_and_new, view):
    place, selector = {
        "tasks": (f"#/tasks/{app.name}", ".dead-jobs button"),
        "job": (f"#/queues/{app.queue.topic}/workers/0/0", ".title button"),
        "form": (f"#/queues/{app.queue.topic}/workers?state=dead", "form button.primary"),
    }[view]
    share_clock(browser, node)
    go(browser, place)
    browser.see(app.name)
    browser.click(selector, "Redrive")
    browser.see("have expired, so workers refuse to run their steps again: order (0 : 0).")
    browser.see(f"ayder tasks redrive {app.name} {old_and_new[0]} --yes")
    browser.click("dialog button", "Cancel")
    browser.until("!document.querySelector('dialog')")
    assert len(list(app.queue.list_jobs("dead"))) == 2

    browser.click(selector, "Redrive")
    browser.click("dialog button", "Redrive")
    browser.see("sent back to the queue")


@needs_chromium
@pytest.mark.parametrize("task", ["cautious", "around"])
def test_the_console_gives_the_command_that_forces_a_refused_redrive(browser, node, app, orders, redrive, task):
    """The first dialog has the objection from a head. Once the job is dead again, its reason has it."""

    def ship_or_refund():
        try:
            orders.run("paid")
        except TaskFailed:
            refund.enqueue().get()
            raise

    refund = app.tasks.task(lambda: None, name="refund")
    cautious = app.tasks.workflow(ship_or_refund, name="cautious")
    around = app.tasks.workflow(lambda: cautious.enqueue().get(), name="around")
    app.tasks.deploy()
    {"cautious": cautious, "around": around}[task].enqueue()
    drain(app.tasks)
    orders.is_down = False
    share_clock(browser, node)

    def ask():
        (job,) = app.queue.list_jobs("dead")
        go(browser, f"#/queues/{app.queue.topic}/workers/{job.partition}/{job.offset}")
        browser.see(f"Job {job.partition} : {job.offset}")
        browser.click(".title button", "Redrive")
        browser.until("document.querySelector('dialog')?.innerText.includes('compensates=False')")
        return browser.evaluate("document.querySelector('dialog pre').textContent").split()

    ask()
    browser.click("dialog button", "Redrive")
    browser.see("sent back to the queue")
    drain(app.tasks)

    words = ask()
    browser.click("dialog button", "Cancel")
    assert words[:4] == ["ayder", "tasks", "redrive", app.name]
    assert redrive(*words[4:])[0] == 0
    assert list(app.queue.list_jobs("dead")) == []
