"""``examples/shop`` processes every order and recall through the ordinary failures of production, and its guide quotes it."""

import http.client
import json
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice

import pytest

from ayder.client import Conflict, OutcomeUnknown
from tests.support.event_streams import read_events
from tests.support.soak import short_and_long
from tests.support.waiting import HANG_S, wait_for
from tests.system.docs.pages import examples, text_of
from tests.system.shop.deployment import (
    BILLING_WORKER,
    CHECKOUT_WORKER,
    REMOTE_LIMIT,
    SCOPES,
    SHOP,
    TASK_OPTIONS,
    Cluster,
    Shop,
    peer_host,
    request,
)
from tests.system.shop.usage import connections_by_port, live_processes, peak_usage, with_children

GUIDE = "guides/django-and-fastapi.md"
README = "../examples/shop/README.md"
MAXIMUM_USAGE = {
    "web processes": 3,
    "web threads": 8,
    "billing processes": 11,  # four children for each queue; a sample may catch both a killed child and its replacement
    "billing threads": 50,
    "shipping processes": 1,
    "shipping threads": 10,
    "database processes": 34,
    "connections to a node": 32,
}
REASONS = {
    "test-declined": "the card was declined",
    "test-error": "payments.py",  # from the traceback
    "test-hang": "TimeoutError",
    "test-crash": "SIGKILL",
}
RECALLS = {item: ["visa", "test-declined"] for item in ("restart", "lock", "quorum", "redeploy", "failover", "kill")}
"""An item to recall during each fault, with the cards that its refunds go to."""
RECALLS["failing"] = ["visa", *REASONS]


@pytest.mark.slow
@pytest.mark.chaos
@pytest.mark.timeout(1200)
@short_and_long("has_failing_jobs", short=False, long=True)
@pytest.mark.extra
def test_every_order_is_processed_with_bounded_threads_and_connections(tmp_path, database, has_failing_jobs):
    """Jobs that fail for ever take much CPU time, because the worker replaces a process after each crash or timeout."""
    with ExitStack() as closing:
        shop = Shop(tmp_path, database, closing)
        steps = [
            ship_the_first_order,
            restart_the_database,  # before any child process is replaced, which would hide a stale connection
            lock_the_tables,
            order_without_a_quorum,
            send_jobs_that_always_fail,  # they are retried during the next two steps
            redeploy_the_workers,
            kill_the_leader,
            give_up_the_failing_jobs,
            bill_an_express_order_first,
            track_a_parcel,
        ]
        if not has_failing_jobs:
            steps.remove(send_jobs_that_always_fail)
            steps.remove(give_up_the_failing_jobs)
        with peak_usage(shop) as peaks:
            for step in steps:
                started = time.monotonic()
                step(shop)
                wait_until_shipped(shop)
                wait_until_recalled(shop)
                print(f"{step.__name__} took {time.monotonic() - started:.1f} s; peak usage: {peaks}")
        assert shop.select("SELECT order_id FROM shop_invoice") == payable_orders(shop)
        assert {name: peaks[name] for name, maximum in MAXIMUM_USAGE.items() if not 0 < peaks[name] <= maximum} == {}
        kill_the_billing_worker(shop)


# -- the steps --
def ship_the_first_order(shop):
    order_id = shop.order()
    wait_until_shipped(shop)
    assert request(f"{shop.web_url}/orders/{order_id}") == (200, {"item": "tea", "billed": True, "shipped": True})
    poll(lambda: request(f"{shop.shipping_url}/health") == (200, {"ok": True}), "the shipping service is not healthy")
    assert request(f"{shop.shipping_url}/shipments/{order_id}") == (200, {"tracking_number": f"parcel-{order_id}"})


def restart_the_database(shop):
    place_orders(shop, 25)  # so that the handlers have open connections
    sell_the_items_to_recall(shop)
    prepare_jobs(shop, "restart", shipping=10, billing=10)
    shop.database.stop()
    for queue in (shop.billing_queue, shop.shipping_queue):
        queue.resume()
        wait_for_failure(queue, "Error")
    wait_for_failure(shop.billing_queue, "Error", task="refund")
    shop.database.start()
    place_orders(shop, 10)


def lock_the_tables(shop):
    """Every slot of both workers times out, inside a transaction or while it waits for a connection."""
    prepare_jobs(shop, "lock", shipping=110, billing=10)
    with shop.connect() as connection:
        connection.execute("LOCK TABLE shop_invoice, shop_shipment, shop_refund")
        shop.billing_queue.resume()
        shop.shipping_queue.resume()
        query = "SELECT pid FROM pg_locks WHERE NOT granted AND relation = 'shop_invoice'::regclass"
        blocked = poll(lambda: shop.select(query), "no handler waits for the lock")
        wait_for_failure(shop.billing_queue, "TimeoutError", task="bill")
        wait_for_failure(shop.billing_queue, "TimeoutError", task="refund")
        wait_for_failure(shop.shipping_queue, "TimeoutError")
        poll(lambda: blocked.isdisjoint(shop.select(query)), "the query of a killed handler still waits")


def order_without_a_quorum(shop):
    with refunds_running(shop, "quorum"):
        for node in shop.cluster.nodes[:2]:
            node.kill()
    order_id = shop.order()
    assert unsent_orders(shop) == {order_id}
    shop.cluster.start()
    assert shop.schedule.get()["every_ms"] == 60_000
    with suppress(OutcomeUnknown):  # the next occurrence then sends the job
        shop.schedule.run()
    poll(lambda: not unsent_orders(shop), "the periodic task did not send the job")


def send_jobs_that_always_fail(shop):
    """There are enough of them that a retry is always due."""
    for card in ["test-declined", "test-hang", "test-crash", *["test-error"] * 50]:
        shop.order(card)
    place_orders(shop, 100)
    wait_for_failure(shop.billing_queue, REASONS["test-declined"], "dead")
    for card in ("test-error", "test-hang", "test-crash"):
        wait_for_failure(shop.billing_queue, REASONS[card])


def redeploy_the_workers(shop):
    billing = shop.services["billing"]
    shipping = shop.services["shipping"]
    with refunds_running(shop, "redeploy"):
        place_orders(shop, 20)
        old_processes = with_children(billing.process.pid, live_processes()).keys()
        for service in (billing, shipping):
            os.killpg(service.process.pid, signal.SIGTERM)
    assert billing.process.wait(HANG_S) == 0
    assert old_processes.isdisjoint(live_processes())
    assert shipping.process.wait(HANG_S) in (0, -signal.SIGTERM)  # uvicorn raises the signal again
    assert "Application shutdown complete" in shipping.log.read_text()
    place_orders(shop, 10)
    billing.start()
    shipping.start()


def kill_the_leader(shop):
    with refunds_running(shop, "failover"):
        place_orders(shop, 20)
        shop.cluster.leader().kill()
    place_orders(shop, 20)
    wait_until_shipped(shop)
    shop.cluster.start()


def give_up_the_failing_jobs(shop):
    def unfinished_orders():
        return orders_of(shop.billing_queue.list_jobs())

    poll(lambda: unfinished_orders().isdisjoint(payable_orders(shop)), "a shipped order was not acknowledged")
    start_recall(shop, "failing")
    for card in ("test-error", "test-hang", "test-crash"):
        wait_for_failure(shop.billing_queue, REASONS[card], task="refund")
    assert "failing" not in shop.select("SELECT item FROM shop_recall")
    shop.billing_queue.update(max_attempts=1)
    poll(lambda: not list(shop.billing_queue.list_jobs()), "billing jobs are unfinished")
    poll(lambda: not list(shop.shipping_queue.list_jobs()), "shipping jobs are unfinished")
    dead = orders_of(shop.billing_queue.list_jobs("dead"))
    assert dead == shop.orders.keys() - payable_orders(shop)
    assert list(shop.shipping_queue.list_jobs("dead")) == []
    shop.billing_queue.update(max_attempts=10_000)  # on a busy machine, a later order may time out too

    def has_ended():
        """A step that the node gives up wakes no workflow, which would look again only when its delay ends."""
        jobs = list(shop.recalls_queue.list_jobs())
        for job in jobs:
            with suppress(Conflict):
                shop.recalls_queue.run_now((job.partition, job.offset))
        return not jobs

    poll(has_ended, "a recall is unfinished")
    assert list(shop.recalls_queue.list_jobs("dead")) == []


def bill_an_express_order_first(shop):
    queue = shop.billing_queue
    assert queue.info()["limits"]["rate"] == 100  # it has outlasted the updates and the change of leader
    queue.limit(concurrency=1)  # so that orders are billed in the order of their delivery
    billing = shop.services["billing"]
    billing.process.terminate()
    assert billing.process.wait(HANG_S) == 0
    # Without a backoff, no order overtakes the express order if its first attempt times out.
    billing.environment["TASK_OPTIONS"] = json.dumps(TASK_OPTIONS | {"backoff": [0]})
    billing.start()
    queue.pause()
    ordinary = [shop.order() for _ in range(5)]
    express = shop.order(express=True)
    send_unsent_orders(shop)
    queue.resume()
    wait_until_shipped(shop)
    queue.limit(rate=100)

    billed = {record.json()["args"][0]: record for record in shop.billed.read()}
    assert billed[express].timestamp_ms <= min(billed[order_id].timestamp_ms for order_id in ordinary)
    assert [order_id for order_id, record in billed.items() if record.partition == 1] == [express]


def track_a_parcel(shop):
    def report_scan(order_id, location):
        assert request(f"{shop.shipping_url}/parcels/{order_id}?location={location}", {}) == (200, None)

    def track(order_id):
        status, parcel = request(f"{shop.shipping_url}/parcels/{order_id}")
        assert status == 200
        return parcel

    assert track("mine")["location"] is None
    report_scan("mine", "Oslo")
    report_scan("other", "Lima")
    url = shop.cluster.urls[0] + track("mine")["scans"]
    subscription = urllib.request.Request(url, headers={"Accept": "text/event-stream"})
    with urllib.request.urlopen(subscription, timeout=HANG_S, context=shop.cluster.tls) as stream:
        report_scan("other", "Quito")
        report_scan("mine", "Rome")
        events = (json.loads(event["data"]) for event in read_events(stream) if "data" in event)
        scans = (event["value"] for event in events if "value" in event)
        assert list(islice(scans, 2)) == ["Oslo", "Rome"]
    assert request(url.replace("key=mine", "key=other"), tls=shop.cluster.tls)[0] == 401

    poll(lambda: (track("mine")["location"], track("other")["location"]) == ("Rome", "Quito"), "the table is not up to date")


def kill_the_billing_worker(shop):
    """An operator finds the worker of a job that hangs, and kills it. No child outlives it, and a recall goes on."""

    def hanging_jobs():
        return [
            job
            for job in shop.billing_queue.list_jobs("leased")
            if job.worker and job.running_for > 1 and "test-hang" in job.preview
        ]

    place_orders(shop, 1, "test-hang")
    worker = shop.services["billing"].process
    (job,) = poll(hanging_jobs, "the job is not listed as running")
    assert str(worker.pid) in job.worker
    with refunds_running(shop, "kill"):
        children = poll(lambda: with_children(worker.pid, live_processes()).keys() - {worker.pid}, "the worker has no children")
        worker.kill()
    poll(lambda: children.isdisjoint(live_processes()), "a child has outlived the worker")
    worker.wait()
    shop.services["billing"].start()
    wait_until_recalled(shop)


# -- recalls --
def sell_the_items_to_recall(shop):
    """The customers pay with a good card, and then change it."""
    cards = {shop.order(item=item): card for item in RECALLS for card in RECALLS[item]}
    wait_until_shipped(shop)
    with shop.connect() as connection:
        for order_id, card in cards.items():
            connection.execute("UPDATE shop_order SET card = %s WHERE id = %s", [card, order_id])


def start_recall(shop, item):
    with shop.connect() as connection:
        shop.recalls[item] = dict(connection.execute("SELECT id, card FROM shop_order WHERE item = %s", [item]).fetchall())

    def has_sent_refunds():
        return not orders_of(shop.billing_queue.list_jobs(), "refund").isdisjoint(shop.recalls[item])

    poll(lambda: shop.manage("billing", "recall", item) == 0, "the recall was not started")
    poll(has_sent_refunds, "the recall has sent no refunds")


@contextmanager
def refunds_running(shop, item):
    """Start a recall, and keep one of its steps in a query until the block ends."""
    with shop.connect() as connection:
        connection.execute("LOCK TABLE shop_refund IN SHARE MODE")
        start_recall(shop, item)
        query = "SELECT pid FROM pg_locks WHERE NOT granted AND relation = 'shop_refund'::regclass"
        poll(lambda: shop.select(query), "no refund waits for the lock")
        yield


def wait_until_recalled(shop):
    """A report counts the refunds in the database, so it would be wrong if it had been written before one of them."""
    poll(lambda: shop.recalls.keys() == shop.select("SELECT item FROM shop_recall"), "a recall has no report")
    with shop.connect() as connection:
        for item, cards in shop.recalls.items():
            refunded, failures = connection.execute(
                "SELECT refunded, failures FROM shop_recall WHERE item = %s", [item]
            ).fetchone()
            assert failures.keys() == {order_id for order_id, card in cards.items() if card in REASONS}
            assert refunded == len(cards) - len(failures)


# -- helpers --
def poll(condition, complaint):
    """Wait for a condition that is expensive to check."""
    return wait_for(condition, complaint, interval=0.4)


def orders_of(jobs, task="bill"):
    """Return the orders of one task's jobs. The preview of a step is cut off, so it is not valid JSON."""
    pattern = re.compile(rf'\.{task}","args":\["([^"]+)"')
    return {order_id for job in jobs for order_id in pattern.findall(job.preview)}


def payable_orders(shop):
    return {order_id for order_id, card in shop.orders.items() if card not in REASONS}


def unsent_orders(shop):
    return shop.select("SELECT id FROM shop_order WHERE NOT job_sent")


def send_unsent_orders(shop):
    """Call the periodic task, which a paused queue or a stopped worker would hold up. It fails during a long election."""
    command = ["shell", "--command", "from shop.billing import send_unsent_orders; send_unsent_orders()"]
    poll(lambda: not unsent_orders(shop) or shop.manage("web", *command) == 0, "some jobs were never sent")


def place_orders(shop, count, card="visa"):
    for _ in range(count):
        shop.order(card)
    send_unsent_orders(shop)


def prepare_jobs(shop, recalled_item, *, shipping, billing):
    """Pause both queues, with the given numbers of jobs and the refunds of a recall waiting in them."""
    shop.shipping_queue.pause()
    place_orders(shop, shipping)
    poll(lambda: not list(shop.billing_queue.list_jobs()), "billing jobs are unfinished")
    shop.billing_queue.pause()
    start_recall(shop, recalled_item)
    place_orders(shop, billing)


def wait_for_failure(queue, reason, state=None, *, task=None):
    def reasons():
        return {job.reason for job in queue.list_jobs(state) if job.reason and (task is None or orders_of([job], task))}

    poll(lambda: any(reason in text for text in reasons()), lambda: f"no job failed with {reason!r}: {reasons()}")


def wait_until_shipped(shop):
    """Wait until exactly the payable orders have been shipped."""

    def differences():
        for name, service in shop.services.items():
            assert service.process.poll() is None, f"the {name} service has exited"
        return payable_orders(shop) ^ shop.select("SELECT order_id FROM shop_shipment")

    send_unsent_orders(shop)
    poll(lambda: not differences(), lambda: f"not shipped, or shipped without payment: {sorted(differences())}")


# -- the test's conditions, the example's own tests, and the guide --
@pytest.mark.slow
@pytest.mark.skipif(peer_host() == "127.0.0.1", reason="without IPv6, the applications share the members' address")
def test_the_applications_have_the_connection_limit_of_a_remote_address(tmp_path):
    with ExitStack() as closing:
        cluster = Cluster(tmp_path, closing)
        cluster.start()
        port = cluster.leader().port
        for _ in range(REMOTE_LIMIT + 20):
            connection = http.client.HTTPSConnection("127.0.0.1", port, context=cluster.tls, timeout=HANG_S)
            closing.callback(connection.close)
            with suppress(OSError):  # at the limit, the node closes this connection or an idle one
                connection.request("GET", "/health")
                connection.getresponse().read()
        wait_for(lambda: 0 < connections_by_port()[port] <= REMOTE_LIMIT, "the limit does not apply")


@pytest.mark.slow
def test_the_tests_of_the_example_pass(database):
    command = [sys.executable, "manage.py", "test"]
    done = subprocess.run(
        command, cwd=SHOP, env=os.environ | database.environment, capture_output=True, text=True, timeout=HANG_S
    )
    assert done.returncode == 0, done.stderr
    assert "Ran 6 tests" in done.stderr


def test_the_code_in_the_guide_and_the_readme_comes_from_the_example():
    def words(text):
        return " ".join(text.split())

    source = words("\n".join(path.read_text() for path in SHOP.rglob("*.py")))
    blocks = [example.code for example in examples(text_of(GUIDE) + text_of(README)) if example.language == "python"]
    assert blocks
    assert [block for block in blocks if words(block) not in source] == []
    assert f"python {CHECKOUT_WORKER}" in text_of(README)
    assert f"python {BILLING_WORKER}" in text_of(README)


@pytest.mark.parametrize("token", SCOPES)
def test_the_readme_lists_the_scopes_that_are_tested(token):
    scopes = ", ".join(f"`{scope}`" for scope in SCOPES[token])
    assert f"| {scopes} |" in text_of(README)
