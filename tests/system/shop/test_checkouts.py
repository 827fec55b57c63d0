"""The shop takes payments through a rolling deployment, a failover and a rollback, and charges nobody twice.

The provider's idempotency key would hide a second charge, so the test counts the jobs that were sent to charge each order.
"""

import shutil
from collections import Counter
from contextlib import ExitStack, suppress

import pytest

from ayder.client import Conflict
from ayder.client.tasks.redrives import REFUSED
from tests.support.waiting import HANG_S, wait_for
from tests.system.shop.deployment import CHECKOUT_WORKER, SHOP, Service, Shop, request

CHARGE = "    bill.using(priority=priority).enqueue(order_id).get()\n"
SECOND_RELEASE = {
    "version=1": "version=2",
    CHARGE: "    if tasks.version() >= 2:\n        tasks.sleep(0)\n" + CHARGE.replace("(order_id)", "(order_id=order_id)"),
}
FAULTY_RELEASE = SECOND_RELEASE | {"enqueue(order_id, item,": "enqueue(order_id, item.upper(),"}
"""It changes a step without a new version."""


class Checkouts:
    def __init__(self, shop, directory, closing):
        self.shop = shop
        self.queue = shop.operator.queue("shop.checkouts", "workers")
        self.orders = []
        self._directory = directory
        self._closing = closing

    def start_worker(self, name, edits):
        source = shutil.copytree(SHOP, self._directory / name, ignore=shutil.ignore_patterns("__pycache__"))
        module = source / "shop" / "checkouts.py"
        for old, new in edits.items():
            assert old in module.read_text()
            module.write_text(module.read_text().replace(old, new))
        worker = Service(f"{CHECKOUT_WORKER} --concurrency 1", self.shop.environment("checkout"), source / "log", source)
        self._closing.enter_context(worker)
        poll(lambda: f"-{worker.process.pid}-" in str(self.queue.info()["recent_workers"]), "the worker does not poll")
        return worker

    def post(self, path, **form):
        poll(lambda: request(f"{self.shop.web_url}/checkouts/{path}", form)[0] == 202, f"{path} was not accepted")

    def begin(self, group):
        orders = [f"{group}-{number}" for number in range(3)]
        for order_id in orders:
            self.post(order_id, item="tea", card="visa")
        self.orders += orders
        return orders

    def confirm(self, orders):
        for order_id in orders * 2:  # a bank may call twice
            self.post(f"{order_id}/confirmation")

    def wait_until_waiting(self, count):
        poll(lambda: sum((job.ends_in or 0) > 1000 for job in self.queue.list_jobs()) == count, "the runs do not wait")

    def charges(self):
        jobs = [record.json() for record in self.shop.operator.topic("shop.billing").read()]
        return Counter(job["kwargs"].get("order_id") or job["args"][0] for job in jobs if job["task"] == "shop.billing.bill")

    def wait_for_charges(self, orders):
        poll(lambda: self.charges().keys() >= set(orders), "an order has not reached its charge")

    def wait_until_idle(self):
        """Return the reasons of the dead runs. A run whose wake-up was lost in a failover need not wait out its delay."""

        def is_idle():
            jobs = list(self.queue.list_jobs())
            for job in jobs:
                with suppress(Conflict):
                    self.queue.run_now(job)
            return not jobs

        poll(is_idle, "a run is unfinished")
        return [job.reason for job in self.queue.list_jobs("dead")]


def poll(condition, complaint):
    wait_for(condition, complaint, interval=0.2)


def stop(worker):
    worker.process.terminate()
    assert worker.process.wait(HANG_S) == 0
    assert "scope" not in worker.log.read_text()


@pytest.mark.slow
@pytest.mark.chaos
@pytest.mark.timeout(900)
@pytest.mark.extra
def test_nobody_is_charged_twice(tmp_path, database):
    with ExitStack() as closing:
        shop = Shop(tmp_path, database, closing)
        checkouts = Checkouts(shop, tmp_path, closing)

        # The first release leaves runs that wait for their bank, and runs that wait for their charge.
        first = checkouts.start_worker("first", {})
        shop.billing_queue.pause()
        waiting, charging = checkouts.begin("waiting"), checkouts.begin("charging")
        checkouts.wait_until_waiting(6)
        checkouts.confirm(charging)
        checkouts.wait_for_charges(charging)

        # The leader fails while two releases run.
        second = checkouts.start_worker("second", SECOND_RELEASE)
        mixed = checkouts.begin("mixed")
        checkouts.confirm(mixed)
        shop.cluster.leader().kill()
        checkouts.confirm(waiting)
        shop.cluster.start()
        stop(first)
        checkouts.wait_for_charges(waiting + mixed)
        shop.billing_queue.resume()
        assert checkouts.wait_until_idle() == []

        # A faulty release kills runs that have charged, and refuses their redrive.
        shop.billing_queue.pause()
        unlucky = checkouts.begin("unlucky")
        checkouts.confirm(unlucky)
        checkouts.wait_for_charges(unlucky)
        stop(second)
        faulty = checkouts.start_worker("faulty", FAULTY_RELEASE)
        shop.billing_queue.resume()
        assert ["differs" in reason for reason in checkouts.wait_until_idle()] == [True] * 3
        checkouts.queue.redrive()
        assert [REFUSED in reason for reason in checkouts.wait_until_idle()] == [True] * 3

        # After a rollback to the first release they wait, and with the second they succeed.
        stop(faulty)
        first = checkouts.start_worker("first again", {})
        checkouts.queue.redrive()
        poll(lambda: "a worker with version 2" in first.log.read_text(), "the newer runs are not postponed")
        late = checkouts.begin("late")
        checkouts.confirm(late)
        checkouts.wait_for_charges(late)
        checkouts.start_worker("second again", SECOND_RELEASE)
        stop(first)
        assert checkouts.wait_until_idle() == []

        assert checkouts.charges() == Counter(checkouts.orders)
        assert shop.select("SELECT order_id FROM shop_invoice") == set(checkouts.orders)
