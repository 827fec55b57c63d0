"""A worker of tasks takes spare jobs only if all of its tasks can afford a kill, and stores their results together."""

import pytest

from ayder.client.tasks import current_job, result_acks
from tests.client.spare_jobs import LEASE_S, count_every_job_as_quick
from tests.client.tasks.workers import dead_reasons, drain

pytestmark = pytest.mark.slow

JOBS = 100


@pytest.fixture(autouse=True)
def quick_jobs(monkeypatch):
    count_every_job_as_quick(monkeypatch)


@pytest.fixture
def transactions(monkeypatch):
    """The number of jobs in each transaction that stores results."""
    sizes = []

    def transaction(queue, jobs, *more, original=result_acks._transaction):
        sizes.append(len(jobs))
        return original(queue, jobs, *more)

    monkeypatch.setattr(result_acks, "_transaction", transaction)
    return sizes


def stored_results(tasks):
    return len(list(tasks.client.kv(tasks.store.results_namespace).items()))


@pytest.mark.parametrize(
    ("other_task", "options", "are_shared"),
    [
        ({}, {}, True),
        ({"max_attempts": 3, "expires": 3 * LEASE_S}, {}, True),
        ({"max_attempts": 2}, {}, False),
        ({"expires": 2 * LEASE_S}, {}, False),
        ({}, {"spare_jobs": False}, False),
    ],
    ids=str,
)
def test_results_share_a_transaction_if_every_task_allows_spare_jobs(tasks, transactions, other_task, options, are_shared):
    @tasks.task
    def double(number):
        return 2 * number

    @tasks.task(queue="other", **other_task)
    def other():
        pass

    tasks.deploy()
    results = [double.enqueue(number) for number in range(30)]
    drain(tasks, "default", lease=LEASE_S, **options)
    assert [result.get(0) for result in results] == list(range(0, 60, 2))
    assert sum(transactions) == 30
    assert (max(transactions) > 1) == are_shared


@pytest.mark.parametrize("fault", ["lost lease", "large result"])
def test_a_fault_affects_only_its_own_job(tasks, transactions, fault):
    runs = []

    @tasks.task
    def work(number):
        runs.append(number)
        job = current_job()
        if number == 50 and fault == "lost lease":
            job.queue.dead_letter(job.record, reason="taken")
        return "x" * (2 << 20) if number == 50 and fault == "large result" else number

    tasks.deploy()
    for number in range(JOBS):
        work.enqueue(number)
    drain(tasks, lease=LEASE_S)
    assert sorted(runs) == list(range(JOBS))
    assert len(dead_reasons(tasks)) == 1
    assert stored_results(tasks) == JOBS - 1
    assert max(transactions) > 10


def test_results_that_exceed_a_request_are_split(tasks, transactions, monkeypatch):
    monkeypatch.setattr(result_acks, "MAX_SHARING_JOBS", 1)

    @tasks.task
    def work():
        return "x" * 7000

    tasks.deploy()
    for _ in range(JOBS):
        work.enqueue()
    drain(tasks, lease=LEASE_S)
    assert max(transactions) == 4
    assert sum(transactions) == stored_results(tasks) == JOBS


@pytest.mark.parametrize(
    ("options", "other_task"), [({"expires": 2 * LEASE_S}, {}), ({"max_attempts": 2}, {}), ({}, {"max_attempts": 2})], ids=str
)
def test_a_job_that_a_kill_could_harm_waits_for_its_output_in_its_slot(tasks, ayder, options, other_task):
    output = ayder.topic(f"{tasks.name}-output")
    output.create(1)
    producer = output.producer(linger=3600)
    stored = []

    @tasks.task(**options)
    def forward():
        stored.append(len(list(output.read())))
        producer.send("done")

    @tasks.task(queue="other", **other_task)
    def other():
        pass

    tasks.deploy()
    for _ in range(3):
        forward.enqueue()
    drain(tasks, lease=LEASE_S)
    assert stored == [0, 1, 2]
