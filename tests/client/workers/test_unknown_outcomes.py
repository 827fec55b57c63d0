"""What a worker concludes from a missing response, on a simulated clock. ``tests/system/lost_responses`` uses a real node."""

import contextlib
import math
import threading
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from ayder.client import Conflict, OutcomeUnknown
from ayder.client.client import new_session
from ayder.client.queues import Queue, worker_job
from ayder.client.requests.plans import Broken
from ayder.client.transactions import Transaction
from tests.client.fake_cluster import BUSY, DOWN, LOST, FakeCluster, answer, parameters
from tests.client.job_queues import queue_of

LEASE = 6
MESSAGE = {"partition": 0, "offset": 0, "timestamp_ms": 0, "value_b64": "", "receipt": "r", "attempt": 1}
JOB = answer(200, {"messages": [MESSAGE], "order": "partition"})
EMPTY = answer(200, {"messages": []})
SILENT = Broken("timed out", silent=True)


def rejected(reason):
    return answer(409, {"error": "lease_lost", "refused": [{"receipt": "r", "reason": reason}]})


class QueueNode(FakeCluster):
    """Has a list of responses, whose last one repeats, for the last segment of each path. That of the queue is ``info``."""

    def __init__(self, **responses):
        super().__init__(a=self._respond)
        self.responses = {"receive": [JOB, EMPTY], **responses}
        self.delay_s = 0
        backend = SimpleNamespace(
            is_async=False,
            run=self.run,
            iterate=self._iterate,
            lock=threading.Lock,
            event=threading.Event,
            start=lambda plan, idle_s=0: SimpleNamespace(join=lambda timeout: None),
        )
        self.session = new_session(backend, self.policy())
        self.queue = Queue(self.session, "t", "info")
        self.jobs = self.queue.jobs(lease=LEASE, follow=False)

    def _iterate(self, source):
        while (page := self.run(source.next_page())) is not None:
            yield from page

    def _respond(self, exchange):
        responses = self.responses.get(urlsplit(exchange.url).path.rpartition("/")[2], [answer(200)])
        response = responses.pop(0) if len(responses) > 1 else responses[0]
        self.now += exchange.silence_s if response is SILENT else self.delay_s
        return response


ACKS = [
    ([], "finished", True),
    ([DOWN], "finished", True),
    ([BUSY], "finished", True),
    ([LOST], "finished", False),
    ([SILENT], "finished", False),
    ([answer(504), BUSY], "finished", False),
    ([LOST], "taken_over", True),
    ([LOST], "given_back", True),
]


@pytest.mark.parametrize(("earlier", "reason", "is_lost"), ACKS)
def test_finished_is_success_only_after_an_unknown_outcome(earlier, reason, is_lost):
    with next(QueueNode(ack=[*earlier, rejected(reason)]).jobs) as job:
        pass
    assert job.lost == is_lost


@pytest.mark.parametrize(("earlier", "reason", "is_lost"), ACKS)
def test_buffered_acknowledgements_follow_the_same_rule(earlier, reason, is_lost):
    node = QueueNode(ack=[*earlier, rejected(reason)])
    outcome = pytest.raises(Conflict) if is_lost else contextlib.nullcontext()
    with outcome, node.queue.worker() as worker, next(worker.jobs(lease=LEASE)) as job:
        pass
    assert job.lost == is_lost


def test_a_transaction_with_an_unknown_outcome_may_have_finished_its_job():
    node = QueueNode(transaction=[LOST], ack=[rejected("finished")])
    with next(node.jobs) as job, pytest.raises(OutcomeUnknown), Transaction(node.session, None, 1) as changes:
        changes.ack(job)
    assert not job.lost


def test_a_silent_renewal_is_retried_and_explains_no_rejection():
    node = QueueNode(extend=[SILENT, answer(200)], ack=[rejected("finished")])
    with next(node.jobs) as job:
        node.run(worker_job(job).new_keeper().renew())
    assert job.lost


def test_a_job_whose_lease_ended_on_the_way_is_not_started():
    node = QueueNode(extend=[rejected("finished")])
    node.delay_s = LEASE
    assert list(node.jobs) == []


@pytest.mark.parametrize(("count", "leases"), [("in_flight", 2), ("ready", 2), ("due", 2), ("delayed", 0)])
def test_a_drain_waits_for_a_limited_time_and_only_if_a_job_may_be_hidden(count, leases):
    outage_s = 20
    node = QueueNode(receive=[LOST, *[BUSY] * outage_s, EMPTY], info=[answer(200, {"in_flight": 0, "ready": 0, count: 1})])
    started_at = node.now
    assert list(node.jobs) == []
    assert math.floor(node.now - started_at) == outage_s + leases * LEASE


def test_a_drain_without_a_loss_takes_one_request():
    node = QueueNode(receive=[EMPTY])
    assert list(node.jobs) == []
    assert len(node.asked) == 1


def test_only_a_loop_with_an_open_job_asks_for_a_second_batch_and_not_after_a_loss():
    node = QueueNode(receive=[JOB, JOB, LOST, JOB])
    with next(node.jobs):
        pass
    with next(node.jobs), next(node.jobs):
        pass
    receives = [parameters(request) for request in node.asked if "/receive" in request.url]
    assert [query["one_batch_per_partition"] for query in receives] == ["1", "1", "0", "1"]


@pytest.mark.slow
def test_a_loop_can_collect_several_batches_of_a_partition(ayder):
    jobs = list(queue_of(ayder, "012", order="partition").jobs(follow=False))
    for job in jobs:
        with job:
            pass
    assert [(job.text, job.lost) for job in jobs] == [("0", False), ("1", False), ("2", False)]


@pytest.mark.parametrize("is_buffered", [False, True])
@pytest.mark.parametrize("share", [0.55, 0.95])
def test_an_acknowledgement_may_take_most_of_the_lease(is_buffered, share):
    def respond_slowly(exchange):
        node.now += min(exchange.silence_s, share * LEASE)
        return SILENT if exchange.silence_s < share * LEASE else rejected("finished")

    node = QueueNode()
    with node.queue.worker() as worker, next(worker.jobs(lease=LEASE) if is_buffered else node.jobs) as job:
        node.nodes["http://a:80"] = respond_slowly
    assert not job.lost
