"""The rows of the Python client's workers, and of ``ayder work``. All of them drain their queue, and must not end early."""

import pytest

from ayder.client.queues import worker_job
from tests.support.soak import in_soak
from tests.support.waiting import LONG_LEASE_S
from tests.system.lost_responses.cell import VALUES
from tests.system.lost_responses.table import RESPONSE_FAULTS, Excepted, row

DRAIN = {"lease": LONG_LEASE_S, "follow": False}
in_any_order = pytest.mark.parametrize("order", ["none", in_soak("key"), "partition"])


def queue_of(cell, client=None):
    return (client or cell.client).queue(cell.name, cell.name)


def check(cell, jobs, order):
    cell.started = [job.text for job in jobs]
    cell.check_jobs(order)
    assert [job for job in jobs if job.lost] == []

    lost_offsets = [message["offset"] for message in cell.lost_jobs]
    if order == "partition":  # the others only waited for the first
        lost_offsets = lost_offsets[:1]
    assert {job.record.offset: job.attempt for job in jobs if job.attempt > 1} == dict.fromkeys(lost_offsets, 2)


@in_any_order
@pytest.mark.parametrize(("concurrency", "batch"), [in_soak(1, 1), (1, 2), in_soak(2, 1), in_soak(2, 3)])
@row()
def test_run(cell, order, concurrency, batch):
    cell.fill(order)
    jobs = []
    queue_of(cell).run(jobs.append, concurrency=concurrency, batch=batch, **DRAIN)
    check(cell, jobs, order)


@in_any_order
@row()
def test_async_run(cell, order):
    async def handle(job):
        jobs.append(job)

    cell.fill(order)
    jobs = []
    cell.in_asyncio(lambda client: queue_of(cell, client).run(handle, concurrency=2, **DRAIN))
    check(cell, jobs, order)


@in_any_order
@row()
def test_async_jobs_with_an_idle_timeout(cell, order):
    async def work(client):
        async for job in queue_of(cell, client).jobs(batch=2, lease=LONG_LEASE_S, idle_timeout=0.1):
            async with job:
                jobs.append(job)

    cell.fill(order)
    jobs = []
    cell.in_asyncio(work)
    check(cell, jobs, order)


@in_any_order
@row()
def test_buffered_acknowledgements(cell, order):
    cell.fill(order)
    jobs = []
    with queue_of(cell).worker() as worker:
        for job in worker.jobs(batch=2, **DRAIN):
            with job:
                jobs.append(job)
            if len(jobs) == 1:
                worker.flush()
    check(cell, jobs, order)


@pytest.mark.parametrize("order", [in_soak("key"), "partition"])
@row()
def test_each_outcome_of_a_job(cell, order):
    cell.fill(order, "01", dead_letter=cell.name + ".dead")
    outcomes = ["retry", "release", None, "dead_letter"]
    for job in queue_of(cell).jobs(batch=2, **DRAIN):
        with job:
            cell.started.append(job.text)
            if outcome := outcomes.pop(0):
                getattr(job, outcome)()
        assert not job.lost
    assert cell.started == list("0001")
    assert cell.stored(".dead") == ["1"]


@pytest.mark.parametrize("order", [in_soak("key"), "partition"])
@row()
def test_a_transaction_for_each_job(cell, order):
    def handle(job):
        jobs.append(job)
        with cell.client.transaction() as changes:
            changes.send(cell.name + ".out", job.value, key="k")
            changes.put(cell.name, job.text, "", cas=0)
            changes.ack(job)

    cell.fill(order)
    cell.direct.topic(cell.name + ".out").create(1)
    jobs = []
    queue_of(cell).run(handle, **DRAIN)
    check(cell, jobs, order)
    assert cell.stored(".out") == VALUES


@row(only="/receive")
def test_a_loop_that_collects_jobs_skips_none(cell):
    """After a loss, the loop gets no more of the partition while it has open jobs, so their short leases end the wait."""
    cell.fill("partition")
    for job in queue_of(cell).jobs(lease=2):
        worker_job(job).mark_entered()
        if job.text in cell.started:
            break
        cell.started.append(job.text)
    assert cell.started == VALUES[: len(cell.started)]


ATTEMPT_IS_LOST = Excepted(
    faults=(*RESPONSE_FAULTS, "late"),
    request="/receive",
    failure="never ran",
    sentence="If the response to a receive is lost, its records wait until their leases expire, and lose an attempt",
)


@row(ATTEMPT_IS_LOST)
def test_jobs_with_one_attempt(cell):
    cell.fill("none", max_attempts=1, dead_letter=cell.name + ".dead")
    queue_of(cell).run(lambda job: cell.started.append(job.text), **DRAIN)
    assert sorted(cell.started + cell.stored(".dead")) == VALUES
    assert sorted(cell.started) == VALUES, "never ran"


@pytest.mark.parametrize("order", [in_soak("key"), "partition"])
@row(only="/receive|/ack", max_requests=4)
def test_ayder_work(cell, order):
    cell.fill(order, "01")
    options = ["--drain", "--lease", f"{LONG_LEASE_S}s"]
    assert cell.cli("work", cell.name, cell.name, *options, "--", "sh", "-c", "cat; echo") == ["0", "1"]
    assert cell.messages.endswith("2 records done, 0 failed\n")
    assert "cannot" not in cell.messages
