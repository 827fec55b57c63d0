"""Runs of 300 days on a skipped clock, with deployments and rollbacks in between."""

import importlib
import os
import pkgutil
import subprocess
import sys
from types import SimpleNamespace

import pytest

import ayder.client.tasks
from ayder.client import Unavailable
from ayder.client.tasks import EventTimeout, TaskFailed, Tasks, erasing
from ayder.client.tasks.deployment import prepare_worker
from ayder.client.tasks.inspection.dead_runs import examine
from ayder.client.tasks.inspection.jobs import list_jobs
from tests.client.tasks import long_application
from tests.client.tasks.workers import dead_reasons, drain, end_delays
from tests.support.releases import released_source
from tests.support.skipped_time import DAY, skipping_node
from tests.support.waiting import HANG_S, wait_for

LONG = {"expires": 330 * DAY}
LIFETIMES = {
    "RETENTION_S": "the default expires, and the lifetime of records, events and claims",
    "REDRIVE_WINDOW_S": "how long the head and the outcomes outlast expires",
    "RENEWAL_MARGIN_S": "by how much they may fall short of that",
    "MIN_KEPT_S": "the difference of those two",
    "LONG_ROUND_S": "when the outcomes of a group are first renewed",
    "MAX_DELAY_S": "the longest time between two deliveries",
    "MAX_WORKFLOW_S": "the highest expires",
    "UNKNOWN_TASK_LIMIT_S": "the wait for code that knows a task",
    "KEEP_ENDED_S": "begins when the run has ended",
    "MARK_LIFETIME_S": "begins when the run is cancelled",
}
"""Every lifetime and deadline of an hour or more. The tests below cover those that can end during a run."""

slow = pytest.mark.slow


def test_every_long_lifetime_is_listed():
    found = set()
    for module in pkgutil.walk_packages(ayder.client.tasks.__path__, "ayder.client.tasks."):
        if not module.name.endswith("__main__"):
            constants = vars(importlib.import_module(module.name))
            found |= {name for name, value in constants.items() if name[0] != "_" and name.endswith("_S") and value >= 3600}
    assert found == LIFETIMES.keys()


@pytest.fixture(scope="module")
def ayder_node(tmp_path_factory):
    with skipping_node(tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture
def shop(tasks, ayder_node, monkeypatch):
    ayder_node.share_clock(monkeypatch)
    return Shop(tasks, ayder_node)


class Shop:
    """An application whose code can be replaced. No worker runs its queue ``idle`` until a test drains that."""

    def __init__(self, tasks, node):
        self.tasks = tasks
        self.node = node
        self.ran = []
        self.broken = set()
        tasks.deploy("default", "idle")

    def deploy(self, body=None, *, keep_events=None, **options):
        """Replace the code. ``order`` calls ``body`` with the new tasks, and is not declared without one."""
        self.tasks = tasks = Tasks(self.tasks.name, self.tasks.client, keep_events=keep_events)
        code = SimpleNamespace(tasks=tasks, do=tasks.task(self.do, name="do", retry_on=()))
        code.nap = tasks.workflow(lambda days: tasks.sleep(days * DAY), name="nap", **options)
        code.inner = tasks.workflow(lambda: [code.do.enqueue(what).get() for what in ("reserve", "pack")], name="inner")
        code.middle = tasks.workflow(lambda: code.inner.enqueue().get(), name="middle")
        if body:
            self.order = tasks.workflow(lambda: body(code), name="order", **options)

    def do(self, what):
        if what in self.broken:
            raise OSError(what)
        self.ran.append(what)

    def work(self, *queues):
        drain(self.tasks, "default", *queues)

    def pass_days(self, *periods):
        for days in periods:
            self.node.skip(days * DAY)
            self.work()

    def finish(self):
        for _ in range(2):
            end_delays(self.tasks)
            self.work("idle")

    def expired_runs(self):
        store = self.tasks.store
        return [run.job["task"] for run in examine(store, list_jobs(store, "default", "dead")) if run.has_expired]


def wait_for_approval(code, days):
    try:
        code.tasks.wait_for_event("approved", timeout=days * DAY)
    except EventTimeout:
        return


HOLDS = {
    "sleep": lambda code, days: code.tasks.sleep(days * DAY),
    "event": wait_for_approval,
    "delayed step": lambda code, days: code.do.using(delay=days * DAY).enqueue("hold").get(),
    "step without a worker": lambda code, days: code.do.using(queue="idle").enqueue("hold").get(),
    "nested sleep": lambda code, days: code.nap.enqueue(299).get(),
}
ROLLBACKS = ["to the default expires", "to a lower version", "to code without the workflow"]


@slow
@pytest.mark.parametrize("rollback", ROLLBACKS)
@pytest.mark.parametrize("hold", HOLDS)
def test_a_run_of_300_days_sends_each_step_once(shop, hold, rollback):
    def code_with(days):
        def order(code):
            code.do.enqueue("charge").get()
            code.tasks.wait_for_event("packed", timeout=3 * DAY)
            HOLDS[hold](code, days)
            code.do.enqueue("ship").get()

        return order

    version = 2 if rollback == "to a lower version" else 1
    shop.deploy(code_with(2), version=version)
    result = shop.order.using(unique="17").enqueue()
    shop.pass_days(0, 1)

    shop.deploy(code_with(299), version=version, **LONG)
    order = shop.order
    shop.tasks.send_event("packed")
    shop.pass_days(0, 5, 95)

    if rollback == "to code without the workflow":
        shop.deploy()
    else:
        shop.deploy(code_with(2), **{"expires": 5 * DAY} if version == 2 else {})
    shop.pass_days(1, 49)

    shop.deploy(code_with(299), version=version, **LONG)
    shop.node.skip(20 * DAY)  # without workers
    assert order.using(unique="17").enqueue().id == result.id
    shop.pass_days(0, 128)
    assert shop.ran == ["charge"]
    shop.pass_days(2)
    shop.finish()
    assert [what for what in shop.ran if what != "hold"] == ["charge", "ship"]
    assert result.state() == "succeeded"


@slow
def test_a_round_that_was_sent_before_the_deployment_keeps_its_results(shop):
    """One step ends after the renewal, with the short lifetime in its record, while the last is still unfinished."""

    def order(code):
        code.do.enqueue("charge")
        code.do.using(delay=3 * DAY).enqueue("remind")
        code.do.using(queue="idle").enqueue("ship")

    shop.deploy(order)
    result = shop.order.enqueue()
    shop.work()
    shop.deploy(order, **LONG)
    shop.pass_days(2, 2, 2, 294)
    shop.finish()
    assert shop.ran == ["charge", "remind", "ship"]
    assert result.state() == "succeeded"


@slow
def test_the_first_delivery_after_a_deployment_renews_a_group(shop):
    def order(code):
        code.do.enqueue("charge")
        code.do.using(queue="idle").enqueue("ship")

    shop.deploy(order)
    result = shop.order.enqueue()
    shop.work()
    shop.deploy(order, **LONG)
    shop.pass_days(0.1, 300)
    shop.finish()
    assert shop.ran == ["charge", "ship"]
    assert result.state() == "succeeded"


@slow
@pytest.mark.parametrize("is_raised_later", [False, True])
@pytest.mark.parametrize("nested", ["inner", "middle"])
def test_a_failed_nested_workflow_keeps_its_results_for_the_outer_one(shop, nested, is_raised_later):
    def order(code):
        packing = getattr(code, nested).enqueue()
        code.do.using(queue="idle").enqueue("approve").get()
        packing.get()

    shop.broken.add("pack")
    shop.deploy(order, **{} if is_raised_later else LONG)
    result = shop.order.enqueue()
    shop.work()
    shop.deploy(order, **LONG)
    shop.pass_days(2, 298)
    shop.finish()
    assert result.state() == "dead"
    assert shop.expired_runs() == []

    shop.broken.clear()
    shop.tasks.queue().redrive()
    shop.work()
    assert shop.ran == ["reserve", "approve", "pack"]


@slow
def test_a_run_survives_an_upgrade_from_0_9_0(shop, ayder_node, tmp_path):
    tasks = shop.tasks
    source = released_source("0.9.0", tmp_path)
    environment = os.environ | {"PYTHONPATH": str(source), "AYDER_URL": ayder_node.url, "AYDER_TOKEN": ayder_node.token}

    def drain_old(expires_days):
        command = [sys.executable, "-P", long_application.__file__, tasks.name, str(expires_days), str(ayder_node.skipped_s)]
        subprocess.run(command, env=environment, check=True, timeout=HANG_S)

    result = long_application.declare(tasks, 330).enqueue()
    drain_old(7)
    tasks.send_event("packed")
    shop.pass_days(0, 150)
    ayder_node.skip(150 * DAY)
    tasks.send_event("delivered")
    drain(tasks)
    assert [record.text for record in tasks.client.topic(f"{tasks.name}-ran").read()] == ["charge", "thank"]
    assert result.state() == "succeeded"


def charge_and_hold(code):
    code.do.enqueue("charge").get()
    code.do.using(queue="idle").enqueue("ship").get()


@slow
def test_a_run_renews_nothing_unless_its_expires_is_raised(shop, requests):
    shop.deploy(charge_and_hold, **LONG)
    shop.order.enqueue()
    shop.work()
    requests.sent.clear()
    shop.pass_days(1, 100, 199)
    assert [request for request in requests.sent if b"/broker/transaction" in request] == []


@slow
def test_a_lower_expires_that_the_code_declares_ends_a_run(shop):
    shop.deploy(charge_and_hold, **LONG)
    shop.order.enqueue()
    shop.work()
    shop.deploy(charge_and_hold, expires=7 * DAY)
    shop.pass_days(8)
    assert dead_reasons(shop.tasks) == ["it has expired, 604800 s after it was due"]
    assert shop.expired_runs() == []


@slow
def test_only_a_run_that_has_started_waits_longer_than_a_day_for_its_code(shop, caplog):
    shop.deploy(charge_and_hold, **LONG)
    started = shop.order.enqueue()
    shop.work()
    new = shop.order.enqueue()
    shop.deploy()
    shop.pass_days(300)
    assert [started.state(), new.state()] == ["delayed", "dead"]
    assert "to wait for a newer worker" in caplog.text
    shop.pass_days(31)
    assert started.state() == "dead"


@slow
def test_a_run_that_has_lost_its_name_is_not_dropped_as_a_duplicate(shop):
    def order(code):
        charge_and_hold(code)
        code.do.enqueue("thank")

    shop.deploy(order)
    first = shop.order.using(unique="17").enqueue()
    shop.work()
    for entry in shop.tasks.client.kv(f"{shop.tasks.name}.names").items():
        shop.tasks.client.kv(f"{shop.tasks.name}.names").delete(entry.key)
    second = shop.order.using(unique="17").enqueue()
    shop.pass_days(1)
    shop.finish()
    shop.finish()
    assert sorted(shop.ran) == sorted(["charge", "ship", "thank"] * 2)
    assert [first.state(), second.state()] == ["succeeded"] * 2


@slow
def test_results_that_expire_before_any_worker_can_renew_them_get_a_warning(shop, caplog):
    shop.deploy(charge_and_hold)
    shop.order.enqueue()
    shop.work()
    shop.deploy(charge_and_hold, **LONG)
    shop.pass_days(300)
    assert "its results have expired" in caplog.text


@slow
def test_a_renewal_that_finds_no_space_gets_a_warning_and_is_repeated(shop, requests, caplog):
    shop.deploy(charge_and_hold)
    result = shop.order.enqueue()
    shop.work()
    shop.deploy(charge_and_hold, **LONG)
    requests.fail(b"has_ended", Unavailable("the store is full", code="kv_full"), times=1)
    shop.pass_days(2)
    assert "cannot be renewed" in caplog.text
    shop.pass_days(2, 296)
    shop.finish()
    assert shop.ran == ["charge", "ship"]
    assert result.state() == "succeeded"


# -- events ----------------------------------------------------------------------------------------------------------
def trial(code):
    code.tasks.sleep(299 * DAY)
    return code.tasks.wait_for_event("paid", timeout=DAY)


@slow
@pytest.mark.parametrize(("keep_days", "warnings", "state"), [(7, 1, "dead"), (330, 0, "succeeded")])
@pytest.mark.parametrize("sender_has_code", [True, False])
def test_an_early_event_lasts_or_gets_one_warning(shop, caplog, sender_has_code, keep_days, warnings, state):
    shop.deploy(trial, keep_events=keep_days * DAY, keep_result=7 * DAY, **LONG)
    result = shop.order.enqueue()
    sender = shop.tasks if sender_has_code else Tasks(shop.tasks.name, shop.tasks.client, keep_events=keep_days * DAY)
    sender.send_event("paid", 500)
    sender.send_event("other")
    assert caplog.text.count("keep_events") == warnings * sender_has_code
    shop.pass_days(0, 299.5, 1.5)
    assert caplog.text.count("keep_events") == warnings
    assert result.state() == state


@slow
@pytest.mark.parametrize("sender", ["with the code", "after a deployment", "after a worker's start", "after a rollback"])
def test_an_early_event_lasts_by_default(shop, caplog, sender):
    shop.deploy(trial, keep_result=7 * DAY, **LONG)
    result = shop.order.enqueue()
    if sender in ("after a deployment", "after a rollback"):
        shop.tasks.deploy()
    elif sender == "after a worker's start":
        prepare_worker(shop.tasks.store, ["default"])
    if sender == "after a rollback":
        earlier = Tasks(shop.tasks.name, shop.tasks.client)
        earlier.workflow(trial, name="order", expires=30 * DAY)
        earlier.deploy()

    (shop.tasks if sender == "with the code" else Tasks(shop.tasks.name, shop.tasks.client)).send_event("paid", 500)
    shop.pass_days(0, 299.5)
    assert result.get(0) == 500
    assert "keep_events" not in caplog.text


@slow
def test_a_run_receives_its_event_while_a_rollback_keeps_it_from_going_on(shop):
    def order(code):
        return code.tasks.wait_for_event("paid", timeout=200 * DAY)

    shop.deploy(order, version=2, **LONG)
    result = shop.order.enqueue()
    shop.work()
    shop.deploy(order)
    shop.tasks.send_event("paid", 500)
    shop.pass_days(0, 300)
    shop.deploy(order, version=2, **LONG)
    shop.finish()
    assert result.get(0) == 500


@slow
def test_erase_finds_an_event_and_its_copy_after_its_wake_job_has_gone(shop):
    def order(code):
        code.tasks.wait_for_event("paid", timeout=DAY)
        code.tasks.sleep(310 * DAY)

    shop.deploy(order, **LONG)
    shop.order.using(key="ann").enqueue()
    shop.tasks.send_event("paid", "secret", key="ann")
    shop.tasks.send_event("left", "secret", key="bob")
    stored = shop.tasks.client.kv(f"{shop.tasks.name}.results")
    shop.pass_days(0, 6)
    shop.tasks.erase("bob")
    assert stored.get("event:left") is None

    shop.pass_days(294)
    shop.tasks.erase("ann")
    assert {entry.key for entry in stored.items() if b"secret" in entry.value or b"paid" in entry.value} == set()


@slow
@pytest.mark.parametrize("obstacle", ["none", "an interrupted call", "a full store"])
@pytest.mark.parametrize("job", ["a run", "a redriven run", "a finished job behind a run"])
def test_erase_finds_results_whose_records_go_once_it_has_ended_a_job(shop, job, obstacle, requests, monkeypatch):
    """Only the unfinished run keeps the old records from retention."""

    def order(code):
        code.do.enqueue("charge").get()
        if job != "a finished job behind a run":
            code.tasks.task(lambda: "secret", name="echo").enqueue().get()
        code.tasks.sleep(310 * DAY)

    shop.deploy(order, **LONG)
    echo = shop.tasks.task(lambda: "secret", name="kept", keep_result=330 * DAY)
    queue = shop.tasks.queue()
    shop.broken = {"charge"} if job == "a redriven run" else set()
    shop.order.using(key="ann").enqueue()
    if job == "a finished job behind a run":
        echo.using(key="ann").enqueue()
    shop.work()
    if job == "a redriven run":
        shop.broken.clear()
        queue.redrive(jobs=[(dead.partition, dead.offset) for dead in queue.list_jobs("dead")][-1:])
        shop.tasks.client.topic(f"{queue.topic}.dead").set_retention(ttl_ms=DAY * 1000)
    shop.pass_days(0, 0, 100)
    stored = shop.tasks.client.kv(shop.tasks.store.results_namespace)
    assert any(b"secret" in entry.value for entry in stored.items())
    end = erasing._end

    def end_and_wait_for_retention(store, ended):
        has_ended = end(store, ended)
        wait_for(lambda: not store.read_job(ended).value, "retention keeps the record")
        if obstacle == "an interrupted call":
            raise KeyboardInterrupt
        return has_ended

    monkeypatch.setattr(erasing, "_end", end_and_wait_for_retention)
    if obstacle == "a full store":
        requests.fail(b"erasing", Unavailable("the store is full", code="kv_full"), times=1)
    elif obstacle == "an interrupted call":
        with pytest.raises(KeyboardInterrupt):
            shop.tasks.erase("ann")
    shop.tasks.erase("ann")
    assert [entry.key for entry in stored.items()] == ["event-lifetime"]


@slow
def test_a_step_that_no_worker_knows_warns_before_it_dies(shop, caplog):
    def order(code):
        try:
            code.tasks.task(print, name="new").using(queue="idle").enqueue().get()
        except TaskFailed as error:
            return error.reason

    shop.deploy(order, **LONG)
    result = shop.order.enqueue()
    shop.work()
    shop.deploy(order, **LONG)  # the task is declared only by a pass
    drain(shop.tasks, "idle")
    assert "to wait for a newer worker" in caplog.text
    shop.node.skip(300 * DAY)
    drain(shop.tasks, "idle")
    shop.work()
    assert "unknown task" in result.get(0)
