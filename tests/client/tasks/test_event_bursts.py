"""An event costs a bounded number of deliveries, however long its workflows wait for a worker."""

from contextlib import contextmanager

import pytest

from ayder.client import Unavailable
from ayder.client.tasks import current_job, events
from ayder.client.tasks.events import WAKE_TASK
from tests.client.tasks.workers import drain, end_delays

HOUR = 3600

pytestmark = pytest.mark.slow


@pytest.fixture
def order(tasks):
    """The workflows have a queue of their own, so that a test decides when they get a worker."""
    tasks.workflow(lambda: None, name="first")  # whose queue gets the wake jobs
    order = tasks.workflow(lambda event: tasks.wait_for_event(event, timeout=HOUR), name="order", queue="orders")
    tasks.deploy()
    return order


def wake_jobs(tasks):
    return list(tasks.queue().list_jobs())


def lease(tasks, *positions, lease_ms=HOUR * 1000):
    """Take jobs as a worker does that has missed their event, and return a function that releases them for long."""
    queue = tasks.queue("orders")
    if positions:
        queue.run_now(*positions)
    parameters = {"limit": 1, "lease_ms": lease_ms}
    (job,) = tasks.client.api("POST", f"{queue.path}/receive", parameters=parameters).json()["messages"]
    return lambda: tasks.client.api("POST", f"{queue.path}/release", {"receipts": [job["receipt"]], "delay_ms": HOUR * 1000})


@pytest.mark.parametrize("event_count", [1, 10], ids=["one event for all", "an event for each"])
def test_a_wake_job_is_delivered_once(tasks, order, event_count):
    deliveries = []

    @tasks.around
    @contextmanager
    def count(job):
        deliveries.append(job.task_name)
        yield

    results = [order.enqueue(f"paid:{number % event_count}") for number in range(10)]
    drain(tasks, "orders")
    for number in range(event_count):
        tasks.send_event(f"paid:{number}", 7)
    drain(tasks, "default")
    assert wake_jobs(tasks) == []
    drain(tasks, "orders")
    assert deliveries.count(WAKE_TASK) == event_count
    assert [result.get(0) for result in results] == [7] * 10


def test_a_wake_job_is_repeated_only_for_the_workflows_that_were_leased(tasks, order):
    results = [order.enqueue("paid") for _ in range(3)]
    drain(tasks, "orders")
    release_first = lease(tasks, (0, 0))
    tasks.send_event("paid", 7)
    drain(tasks, "default")
    assert len(wake_jobs(tasks)) == 1

    release_first()
    lease(tasks)  # a worker has reached one of the others
    end_delays(tasks)
    drain(tasks, "default")
    assert wake_jobs(tasks) == []
    drain(tasks, "orders")
    assert [result.state() for result in results] == ["succeeded", "leased", "succeeded"]


def test_a_workflow_that_has_been_woken_does_not_register_again(tasks, order, requests):
    order.enqueue("paid")
    drain(tasks, "orders")
    tasks.send_event("paid")
    requests.sent.clear()
    drain(tasks, "default", "orders")
    assert not any(request.startswith(b"PUT /kv/") for request in requests.sent)


def test_a_workflow_finds_an_event_whose_wake_job_has_missed_it(tasks, order, requests):
    """To a wake job, a workflow whose lease has expired is due, although its worker can still delay it."""
    result = order.enqueue("paid")
    requests.before(b"/release", lambda: tasks.send_event("paid", 7))
    drain(tasks, "orders")
    assert result.get(0) == 7


def test_a_wake_job_reaches_a_workflow_whose_worker_is_lost_after_the_release(tasks, order, requests):
    result = order.enqueue("paid")
    requests.before(b"/release", lambda: (tasks.send_event("paid", 7), drain(tasks, "default")))
    requests.fail(b"orders/workers/run-now", Unavailable("the worker is lost"), skip=1, times=1)
    drain(tasks, "orders")
    end_delays(tasks)
    drain(tasks, "default")
    drain(tasks, "orders")
    assert result.get(0) == 7


def test_a_worker_that_has_lost_its_lease_leaves_the_registration_to_the_wake_job(tasks, order, monkeypatch):
    result = order.enqueue("paid")
    drain(tasks, "orders")
    queue = tasks.queue("orders")
    read = events.read

    def read_after_a_pause(store, name):
        """Meanwhile another worker takes the job and delays it, and then the event is sent."""
        monkeypatch.setattr(events, "read", read)
        tasks.client.api("POST", f"{queue.path}/release", {"receipts": [current_job().receipt]})
        lease(tasks)()
        tasks.send_event("paid", 7)
        return read(store, name)

    monkeypatch.setattr(events, "read", read_after_a_pause)
    queue.run_now((0, 0))
    drain(tasks, "orders")
    drain(tasks, "default")
    drain(tasks, "orders")
    assert result.get(0) == 7
