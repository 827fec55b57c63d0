"""The states of a job, checked by what a simulated worker sends. The rules are stated here without the table of transitions.

1. A lease never expires while renewals get through, whether its job is spare, running, waiting for output or being reported.
2. Once a node has answered a job's report, the worker begins no renewal of it.
3. A delivery has one outcome, which is the one that its handler has earned.
4. A job whose release has been sent does not start.
5. A job is not acknowledged before its output is stored, or after its handler has read ``lost`` as true.
6. In the end every job is finished, and every lease is final.
"""

import json
import logging
from contextlib import suppress
from random import Random

import pytest

from ayder.client import AyderError, Job
from ayder.client.queues import Queue, source_options
from ayder.client.requests.following import Following
from ayder.client.requests.plans import Broken, Pause
from ayder.client.requests.retry_policy import RetryPolicy
from ayder.client.transactions import Transaction
from ayder.client.workers.job_state import Lease
from ayder.client.workers.receiver import Receiver
from ayder.client.workers.worker_pool import Pool
from tests.client.workers.simulated_worker import LEASE_S, REPORTS, ModelQueue, Scheduler, operation_of

JOBS = 60
TIMEOUT_S = 3 * LEASE_S
EARNED = {
    "": "release",
    "return": "ack",
    "store": "ack",
    "transaction": "ack",
    "roll back": "ack",
    "check lost": "ack",
    "raise": "nack",
    "retry": "nack",
    "hang": "nack",
    "lose output": "nack",
    "release": "release",
    "dead": "dead-letter",
}


class Output:
    def __init__(self, failure):
        self.is_pending = True
        self.failure = failure

    def hurry(self):
        pass


class Trial:
    def __init__(self, seed):
        self.random = Random(seed)
        self.clock = Scheduler()
        self.clock.send = self.send
        self.node = ModelQueue(self.clock, JOBS)
        self.has_outages = self.random.random() < 0.3
        self.down_until = dict.fromkeys(("extend", "release"), 0.0)
        self.has_ended = False

        session = self.clock.session
        session.policy.execute = self.execute
        queue = Queue(session, "t", "g")
        batch = self.random.choice([None, None, 1, 4])
        options = source_options(session, queue, LEASE_S, batch or 1, Following(session.policy, None, follow=False))
        receiver = Receiver(session, options, self.random.choice([1, 1, 3]))
        self.pool = Pool(session, receiver, print, timeout=TIMEOUT_S, spare_jobs=batch is None)

    def run(self):
        pool = self.pool
        for plan in (pool.keeper.plan, pool.reporter.plan, self.supervise()):
            self.clock.spawn(plan)
        for slot in pool.slots:
            slot.finalizer.detach()
            self.clock.spawn(pool.loop(slot, lambda attempt: self.clock.spawn(self.handle(attempt))))
        self.clock.run_until(lambda: self.has_ended, limit_s=JOBS * TIMEOUT_S)

    def supervise(self):
        yield from self.pool.supervise()
        self.has_ended = True

    # -- the network --
    def send(self, exchange, resume):
        endpoint, receipts = operation_of(exchange)
        deliveries = [self.node.deliveries[receipt] for receipt in receipts]
        for delivery in deliveries if endpoint in REPORTS else ():
            self.check_report(endpoint, delivery)

        def respond(reply):
            for delivery in deliveries:
                delivery.is_answered |= endpoint in REPORTS and "transaction" not in exchange.url
            resume(reply)

        def arrive():
            reply = self.node.respond(exchange)
            if "/receive" not in exchange.url and self.random.random() < 0.1:
                resume(Broken("the response was lost"))
            else:
                self.clock.after(self.random.random() / 500, lambda: respond(reply))

        if self.is_down(endpoint):
            self.clock.after(self.random.uniform(0, 8), lambda: self.node.respond(exchange))  # it arrives late
            self.clock.after(min(exchange.silence_s, 1), lambda: resume(Broken("no response")))
        else:
            self.clock.after(self.random.random() / 500, arrive)

    def is_down(self, endpoint):
        now = self.clock.now
        if endpoint == "release" and now > self.down_until[endpoint] + 2 * LEASE_S and self.random.random() < 0.5:
            self.down_until[endpoint] = now + 7  # longer than the time limit of a release of spare jobs
        if endpoint == "extend" and self.has_outages and self.random.random() < 0.1:
            self.down_until[endpoint] = now + self.random.uniform(0, 1.5 * LEASE_S)
        return now < self.down_until.get(endpoint, 0)

    def execute(self, call):
        """Check a renewal as it begins, because a report may overtake it while it waits for a retry."""
        if call.path.endswith("/extend"):
            assert not any(self.node.deliveries[receipt].is_answered for receipt in json.loads(call.body)["receipts"]), "rule 2"
        return RetryPolicy.execute(self.clock.session.policy, call)

    def check_report(self, endpoint, delivery):
        assert endpoint == EARNED[delivery.behaviour], "rule 3"
        assert endpoint != "ack" or delivery.may_be_acknowledged, "rule 5"
        delivery.sent.add(endpoint)

    # -- the handler --
    def handle(self, attempt):
        job = Job(attempt.job)
        delivery = self.node.deliveries[job.receipt]
        assert not delivery.sent, "rule 4"
        assert not delivery.behaviour, "a delivery has started twice"
        is_quick = self.random.random() < 0.88
        delivery.behaviour = "return" if is_quick else self.random.choice([name for name in EARNED if name])
        self.pool.begin_call(attempt)
        if not is_quick:
            yield from self.take_time(delivery)
        try:
            yield from self.act(attempt, job, delivery)
        except OSError as error:
            attempt.__exit__(None, error, None)
        else:
            attempt.__exit__(None, None, None)

    def take_time(self, delivery):
        if self.random.random() < 0.1 and not delivery.ended_by:
            self.node.end(delivery, "operator")
        yield Pause(TIMEOUT_S + 10 if delivery.behaviour == "hang" else self.random.choice([0, 0.2, 1.2 * LEASE_S]))

    def act(self, attempt, job, delivery):
        behaviour = delivery.behaviour
        delivery.may_be_acknowledged = behaviour != "store" and not (behaviour == "check lost" and job.lost)
        if behaviour == "raise":
            raise OSError
        if behaviour in ("retry", "release", "dead"):
            {"retry": job.retry, "release": job.release, "dead": job.dead_letter}[behaviour]()
        elif behaviour in ("store", "lose output"):
            output = attempt.output = Output(OSError() if behaviour == "lose output" else None)
            self.clock.after(self.random.choice([0.01, 1.2 * LEASE_S]), lambda: self.store(output, delivery))
        elif behaviour in ("transaction", "roll back"):
            changes = Transaction(self.clock.session, None, None).__enter__()
            changes.ack(job)
            yield Pause(self.random.choice([0, 1.2 * LEASE_S]))
            with suppress(AyderError):
                yield from changes._submit() if behaviour == "transaction" else changes._discard() or ()

    def store(self, output, delivery):
        output.is_pending = False
        delivery.may_be_acknowledged = True


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(50))
def test_a_worker_follows_the_rules(seed, monkeypatch, caplog):
    caplog.set_level(logging.CRITICAL, "ayder.client")
    monkeypatch.setattr("ayder.client.workers.worker_pool.POLL_S", 2.0)  # most of the simulated time passes in slow jobs
    monkeypatch.setattr("ayder.client.workers.receiver.IDLE_POLL_S", 2.0)
    monkeypatch.setattr("ayder.client.requests.buffered_sends._MAX_PAUSE_S", 2.0)
    leases = []

    def create(lease, *arguments, original=Lease.__init__):
        original(lease, *arguments)
        leases.append(lease)

    monkeypatch.setattr(Lease, "__init__", create)
    trial = Trial(seed)
    trial.run()

    deliveries = trial.node.deliveries.values()
    assert [lease.state for lease in leases if not lease.is_final] == [], "rule 6"
    if not trial.has_outages:
        assert [delivery for delivery in deliveries if delivery.ended_by in ("", "expiry")] == [], "rule 1"
        assert trial.node.finished == set(range(JOBS)), "rule 6"
        assert [delivery for delivery in deliveries if len(delivery.sent) != 1 and delivery.ended_by != "operator"] == [], (
            "rule 3"
        )


def test_a_job_has_only_the_members_that_an_application_may_use():
    clock = Scheduler()
    options = source_options(clock.session, Queue(clock.session, "t", "g"), LEASE_S, 1, None)
    message = {"partition": 0, "offset": 0, "timestamp_ms": 0, "value_b64": "", "attempt": 1}
    job = Job(options.make_job(Lease("r", "w", None, None), message, None))
    assert {name for name in dir(job) if not name.startswith("_")} == {
        *("queue", "record", "receipt", "attempt", "partitions", "key", "value", "text", "json", "label"),
        *("retry", "release", "dead_letter", "lost", "is_dead", "failure"),
        *("task_name", "result_id", "is_eager", "tenant"),
    }
