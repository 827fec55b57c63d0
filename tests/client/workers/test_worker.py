"""Batched acknowledgements and on-demand renewal threads, against a real node."""

import threading
import uuid
from contextlib import nullcontext

import anyio
import pytest

from ayder.client import AsyncClient, Client, Conflict, Queue, queues
from ayder.client.backends.blocking_backend import BlockingBackend
from ayder.client.requests.plans import Pause
from ayder.client.testing import Node
from ayder.client.transport.blocking_transport import BlockingTransport
from tests.support.waiting import HANG_S, wait_for


@pytest.fixture
def queue(ayder: Client) -> Queue:
    """A queue with the records "0" to "5" in one partition."""
    name = uuid.uuid4().hex
    ayder.topic(name).send_batch([str(number) for number in range(6)], partition=0)
    return ayder.queue(name, name)


@pytest.fixture
def no_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queues, "ACK_DELAY_S", 600.0)


@pytest.fixture
def endpoints(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The last path segment of each request that a blocking client sends."""
    seen, original = [], BlockingTransport.exchange

    def exchange(self, request):
        seen.append(request.url.partition("?")[0].rpartition("/")[2])
        return original(self, request)

    monkeypatch.setattr(BlockingTransport, "exchange", exchange)
    return seen


def unfinished(queue: Queue) -> int:
    info = queue.info()
    return info["ready"] + info["in_flight"] + info["delayed"]


@pytest.mark.slow
@pytest.mark.usefixtures("no_timer")
@pytest.mark.parametrize(("batch", "requests"), [(1, 8), (3, 4)])
def test_acknowledgements_travel_with_receive_requests(queue: Queue, endpoints: list[str], batch: int, requests: int) -> None:
    done = []
    with queue.worker() as worker:
        for job in worker.jobs(follow=False, batch=batch):
            with job:
                done.append(job.text)
    assert endpoints == ["receive"] * requests
    assert done == list("012345")
    assert unfinished(queue) == 0


@pytest.mark.slow
def test_a_slow_handler_does_not_delay_earlier_acknowledgements(queue: Queue) -> None:
    with queue.worker() as worker:
        for job in worker.jobs(follow=False, batch=6):
            with job:
                if job.text in "24":
                    wait_for(lambda job=job: unfinished(queue) == 6 - int(job.text), "earlier jobs were not acknowledged")


@pytest.mark.usefixtures("no_timer")
def test_all_finished_jobs_are_acknowledged_before_a_long_poll(queue: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    original = BlockingTransport.exchange

    def exchange(self, request):
        if request.is_long_poll:
            raise KeyboardInterrupt(unfinished(queue))
        return original(self, request)

    with queue.worker() as worker:
        jobs = worker.jobs(batch=6)
        for _ in range(6):
            with next(jobs):
                pass
        monkeypatch.setattr(BlockingTransport, "exchange", exchange)
        with pytest.raises(KeyboardInterrupt, match=r"^0$"):
            next(jobs)


@pytest.mark.usefixtures("no_timer")
@pytest.mark.parametrize("error", [None, OSError, KeyboardInterrupt])
def test_leaving_the_worker_sends_the_rest_even_after_close(ayder: Client, queue: Queue, error: type | None) -> None:
    with pytest.raises(error) if error else nullcontext(), queue.worker() as worker:
        with next(worker.jobs()):
            pass
        assert unfinished(queue) == 6
        ayder.close()
        if error:
            raise error
    assert unfinished(queue) == 5


@pytest.mark.usefixtures("no_timer")
@pytest.mark.parametrize("sender", ["flush", "receive"])
def test_a_lost_lease_is_reported(ayder: Client, queue: Queue, sender: str, caplog: pytest.LogCaptureFixture) -> None:
    with queue.worker() as worker:
        jobs = worker.jobs()
        with next(jobs) as job:
            ayder.group(queue.group).seek(queue.topic, "earliest")
        if sender == "receive":
            with next(jobs):
                assert job.lost
        with pytest.raises(Conflict, match="lease_lost"):
            worker.flush()
        assert job.lost
        assert "cannot acknowledge 1 record" in caplog.text
        worker.flush()


@pytest.mark.usefixtures("no_timer")
def test_partition_order_holds_with_transactions_and_retries(ayder: Client, queue: Queue) -> None:
    queue.configure(order="partition")
    done = []
    with queue.worker() as worker:
        for job in worker.jobs(follow=False, batch=6):
            with job:
                done.append(job.text)
                if job.text == "2":
                    with ayder.transaction() as changes:
                        changes.ack(job)
                if (job.text, job.attempt) == ("5", 1):
                    job.retry(after=0)
        worker.flush()
    assert done == list("0123455")
    assert unfinished(queue) == 0


def test_a_job_that_outlives_its_worker_is_acknowledged_at_once(queue: Queue) -> None:
    with queue.worker() as worker:
        job = next(worker.jobs())
    with job:
        pass
    assert unfinished(queue) == 5


@pytest.mark.usefixtures("no_timer")
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_cancelled_worker_acknowledges_its_finished_jobs(ayder_node: Node, queue: Queue, backend: str) -> None:
    async def main() -> None:
        async with AsyncClient(ayder_node.url) as client:
            with anyio.CancelScope() as scope:
                async with client.queue(queue.topic, queue.group).worker() as worker:
                    async for job in worker.jobs(batch=2):
                        async with job:
                            pass
                        if job.text == "3":
                            scope.cancel()  # takes effect in the receive request that carries two acknowledgements
        assert scope.cancelled_caught
        assert not job.lost

    anyio.run(main, backend=backend)
    assert unfinished(queue) == 2


def test_a_postponed_thread_starts_only_if_it_is_not_joined_first() -> None:
    ran, finished = [], threading.Event()

    def plan(name: str):
        ran.append(name)
        yield Pause(0)
        finished.set()
        return False

    backend = BlockingBackend()
    late = backend.start(plan("late"), 600)
    soon = backend.start(plan("soon"), 0.01)
    assert finished.wait(HANG_S)
    soon.join(None)
    late.join(None)
    assert ran == ["soon"]


@pytest.mark.usefixtures("no_timer")
def test_leaving_the_worker_raises_if_an_acknowledgement_failed(ayder: Client, queue: Queue) -> None:
    with pytest.raises(Conflict, match=r"lease was lost \(ended\)"), queue.worker() as worker, next(worker.jobs()):
        ayder.group(queue.group).seek(queue.topic, "earliest")
