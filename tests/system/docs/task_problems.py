"""The shop of the runbook for tasks. Its jobs really fail, but its figures are given, so that the page can show them."""

from ayder.client import Client
from ayder.client.tasks import Tasks
from ayder.client.tasks.statistics import Recorder, read_statistics
from tests.client.tasks.workers import drain
from tests.support.waiting import wait_for
from tests.system.docs.machines import TOKEN, Machines

ATTEMPTS = [
    *[("shop.charge", "succeeded", 0.13, None)] * 20,
    *[("shop.charge", outcome, 0.13, "ConnectionError") for outcome in ("retried", "dead")] * 2,
    *[("shop.render", "succeeded", seconds, None) for seconds in (20, 33, 46)],
    ("shop.report", "dead", 0.011, "KeyError"),
]


def with_task_problems(machines: Machines) -> None:
    machines.start("node-1")
    client = machines.closing.enter_context(Client(f"http://127.0.0.1:{machines.services['node-1'].port}", token=TOKEN))
    tasks = Tasks("shop", client)

    @tasks.task(name="shop.charge", max_attempts=2, backoff=[0])
    def charge(order):
        raise ConnectionError("the bank is down")

    @tasks.task(name="shop.report", cron="0 0 29 2 *", max_attempts=1)
    def report():
        raise KeyError("total")

    mail = tasks.task(lambda: None, name="shop.mail", queue="mail")
    tasks.task(lambda: None, name="shop.render")
    tasks.deploy()

    for order in (17, 18):
        mail.enqueue()
        charge.enqueue(order)
        drain(tasks, "default")
    report.enqueue()
    drain(tasks, "default")
    client.topic("shop.default").send({"task": "shop.refund"}, delay=3600)

    recorder = Recorder(tasks.store, ["default"], 4)
    for task, outcome, duration_s, exception in ATTEMPTS:
        recorder.record(task, "default", outcome, 2, duration_s, exception, is_periodic=task == "shop.report")
    machines.closing.enter_context(recorder)
    wait_for(lambda: read_statistics(tasks.store).tasks)
