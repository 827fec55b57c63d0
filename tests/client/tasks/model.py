"""A model of unique and debounced jobs and of results, against a real node.

Senders and workers are threads, but only one runs at a time: a seeded scheduler chooses which one sends its next request. It can
also kill one before or after a request, and cancel, purge and redrive jobs. A killed worker's lease is ended at once, and the
lease of a live one sometimes too. The model knows only which calls were made, and which runs started and ended:

* Runs of one unique name overlap only if the earlier one has lost its lease.
* At the end, every unique name is free.
* The last debounced job of each name runs, unless it was cancelled or purged, and no job starts once a later one has been sent.
* ``get`` returns only the value of its own job, or for a unique one, of a job with the same name.
"""

import random
import threading
import uuid
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

from ayder.client import Conflict, Job
from ayder.client.requests.following import Following
from ayder.client.requests.plans import StopSignal
from ayder.client.requests.retry_policy import RetryPolicy
from ayder.client.tasks import TaskFailed, Tasks, current_job
from ayder.client.tasks.execution import Executor
from ayder.client.tasks.worker import job_options
from ayder.client.workers.job_source import JobSource

NAMES = ("a", "b")
LEASE_S = 3600
STEPS = 250


class Killed(BaseException):
    pass


class Actor(threading.Thread):
    """A sender or worker that runs only between ``step`` and its next ``pause``."""

    def __init__(self, function):
        super().__init__(daemon=True)
        self.function = function
        self.receipts = []
        self.is_killed = False
        self.dies_after_request = False
        self.has_ended = False
        self.error = None
        self._resumed = threading.Semaphore(0)
        self._paused = threading.Semaphore(0)
        self.start()

    def run(self):
        self._resumed.acquire()
        try:
            self.function()
        except Killed:
            pass
        except BaseException as error:
            self.error = error
        self.has_ended = True
        self._paused.release()

    def pause(self):
        if not self.is_killed:
            self._paused.release()
            self._resumed.acquire()
        if self.is_killed:
            raise Killed

    def step(self):
        self._resumed.release()
        assert self._paused.acquire(timeout=120)
        if self.error:
            raise self.error


def scheduled(policy, call, execute=RetryPolicy.execute):
    actor = threading.current_thread()
    if not isinstance(actor, Actor):
        return (yield from execute(policy, call))
    actor.pause()
    result = yield from execute(policy, call)
    if call.path.endswith("/receive"):
        actor.receipts += [message["receipt"] for message in result["messages"]]
    if actor.dies_after_request:
        actor.is_killed = True
        raise Killed
    return result


@dataclass
class Call:
    kind: str
    name: str
    number: int
    result: object = None


class World:
    def __init__(self, client, seed):
        self.random = random.Random(seed)
        self.tasks = Tasks(f"m{uuid.uuid4().hex[:8]}", client)
        self.task = self.tasks.task(name="work", max_attempts=3, backoff=[0], retry_on=OSError)(self.work)
        self.tasks.deploy()
        self.queue = self.tasks.queue()
        self.actors = []
        self.calls = []
        self.numbers = count()
        self.running = {}
        """The unique names of the runs in progress, by their jobs' receipts."""
        self.lost_receipts = set()
        self.ran = set()
        self.removed = set()
        """The numbers of the calls whose jobs were cancelled or purged."""
        self.is_calm = False

    # -- what the actors do --
    def send(self, kind, name):
        call = Call(kind, name, next(self.numbers))
        self.calls.append(call)
        call.result = self.task.using(**{kind: name} if kind != "plain" else {}).enqueue(kind, name, call.number)

    def process_one_job(self):
        session = self.queue._session
        options = job_options(self.tasks.store, self.queue, LEASE_S, Following(session.policy, None, follow=False))
        source = JobSource(session, options, None)
        source.finalizer.detach()  # a killed worker releases nothing
        for job in session.backend.run(source.next_page_until(StopSignal())) or ():
            error = None
            try:
                job.task_outcome = Executor(self.tasks.store, tracebacks=False).run(Job(job))
            except (OSError, KeyError) as raised:
                error = raised
            session.backend.run(job.end(error))

    def work(self, kind, name, number):
        actor, job = threading.current_thread(), current_job()
        if kind == "debounce":  # no other actor has run since the worker's check
            assert number == self.last_debounced(name)[1], "a replaced job has started"
        if kind == "unique" and job.receipt not in self.lost_receipts:
            others = {receipt for receipt in self.running if self.running[receipt] == name}
            assert others <= self.lost_receipts, "two runs overlap"
            self.running[job.receipt] = name
        self.ran.add(number)
        try:
            for _ in range(self.random.randrange(10)):
                actor.pause()
        finally:
            self.running.pop(job.receipt, None)
        if not self.is_calm and self.random.random() < 0.3:
            raise self.random.choice([OSError, KeyError])
        return [kind, name, number]

    def last_debounced(self, name):
        """Return the offset and number of the latest such job in the log. A redriven copy is not a new job."""
        first_offsets = {}
        for record in self.records():
            if record.json().get("debounce") == name:
                first_offsets.setdefault(record.json()["args"][2], record.offset)
        return max(((offset, number) for number, offset in first_offsets.items()), default=None)

    def records(self):
        """Read the log in another thread, so that the requests are not steps of the calling actor."""
        records = []
        reader = threading.Thread(target=lambda: records.extend(self.tasks.client.topic(self.queue.topic).read(partition=0)))
        reader.start()
        reader.join()
        return records

    # -- what the scheduler does --
    def take_step(self):
        action = self.random.choices(
            [self.advance, self.add_sender, self.add_worker, self.kill, self.end_lease, self.cancel, self.purge, self.redrive],
            [70, 9, 12, 4, 1, 2, 0.3, 3],
        )[0]
        action()

    def advance(self, actor=None):
        if self.actors:
            actor = actor or self.random.choice(self.actors)
            actor.step()
            if actor.has_ended:
                self.actors.remove(actor)
                self.nack(actor.receipts)  # as the expiry of a killed worker's lease would

    def add_sender(self):
        kind, name = self.random.choice(["unique", "unique", "unique", "debounce", "plain"]), self.random.choice(NAMES)
        for _ in range(self.random.choice([1, 2, 3]) if kind == "unique" else 1):
            self.add(lambda: self.send(kind, name))

    def add_worker(self):
        self.add(self.process_one_job)

    def add(self, function):
        if len(self.actors) < 7:
            self.actors.append(Actor(function))

    def kill(self):
        if self.actors:
            actor = self.random.choice(self.actors)
            setattr(actor, self.random.choice(["is_killed", "dies_after_request"]), True)
            self.advance(actor)

    def nack(self, receipts):
        self.lost_receipts.update(receipts)
        if receipts:
            with suppress(Conflict):  # the worker has reported its outcome
                self.tasks.client.api("POST", f"{self.queue.path}/nack", {"receipts": receipts, "delay_ms": 0})

    def end_lease(self):
        if self.actors:
            self.nack(self.random.choice(self.actors).receipts)

    def cancel(self):
        calls = [call for call in self.calls[-6:] if call.result]
        if calls and (call := self.random.choice(calls)).result.cancel():
            self.removed.add(call.number)

    def purge(self):
        self.tasks.client.api("POST", f"{self.queue.path}/purge")
        self.lost_receipts.update(receipt for actor in self.actors for receipt in actor.receipts)
        self.removed.update(record.json()["args"][2] for record in self.records())

    def redrive(self):
        self.queue.redrive()

    def settle(self):
        self.is_calm = True
        while self.actors or self.queue.redrive() or list(self.queue.list_jobs()):
            if not self.actors:
                self.add_worker()
            self.advance()

    def check(self):
        for call in self.calls:
            if call.result is not None:
                with suppress(TaskFailed):
                    kind, name, number = call.result.get(0)
                    assert (kind, name) == (call.kind, call.name)
                    assert number in self.ran
                    assert number == call.number or kind == "unique"
                if call.kind == "plain" and call.number not in self.removed:
                    assert call.result.state() == "succeeded"

        for name in NAMES:
            if last := self.last_debounced(name):
                assert last[1] in self.ran | self.removed, "the last debounced job did not run"
            result = self.task.using(unique=name).enqueue("unique", name, -1)
            self.settle()
            assert result.state() == "succeeded", "the name is stuck"
            assert result.get(0) == ["unique", name, -1], "the name is stuck"
