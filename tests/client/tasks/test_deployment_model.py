"""The model of ``test_workflow_model.py``, with events, changes of code, failures and repeated redrives.

An order is a random list of *parts*, each of which takes one payment in its own way. Workers of the last two releases run side by
side. The model knows nothing of ids or marks. It only notes which jobs succeed, and what each was for:

* No step gets another's result.
* No succeeded step is sent again, a part never pays in two ways, and nothing is paid after a refund, even an undeclared
  one. The only exceptions are a forced redrive, and a warning that names the step's task as left out.
* A wait has one outcome, and no event is missed.
* Once nothing fails, a redrive succeeds or is refused, and forced ones complete the order.

In a second form, the clock also skips weeks, after a deployment has raised ``expires``. Steps may then also run again if the
order was dead during a skip, and an operator agrees. A wait is a step too, so it may then get another outcome.
"""

import re
from collections import defaultdict
from contextlib import suppress
from functools import partial

import pytest

from ayder.client import AyderError
from ayder.client.tasks import EventTimeout, TaskFailed, Tasks, current_job, redrives
from ayder.client.tasks.inspection.dead_runs import examine
from ayder.client.tasks.inspection.jobs import list_jobs
from ayder.client.tasks.store import JobId, steps_prefix
from tests.client.tasks.workers import dead_reasons, end_delays
from tests.client.tasks.workflow_model import WorkflowWorld, run_model
from tests.support.skipped_time import DAY, skipping_node
from tests.support.soak import in_soak

PARTS = 5
KINDS = ["plain", "unread", "fallback", "alert", "refund", "sleep", "event", "race"]
SAFE_CHANGES = ["keyword", "default", "versioned step"]
UNSAFE_CHANGES = ["new step", "argument", "other task", "nested"]
REPEATS_A_WAIT = 410
"""A seed with which a wait's outcome expires, and the wait then ends differently."""
REDRIVES_AFTER_A_REFUND = 8
"""A seed with which an order is redriven after a refund that is not declared."""


class Release:
    """The application's code, with at most one change to each part."""

    def __init__(self, world, changes):
        self.world = world
        self.changes = changes
        self.tasks = tasks = Tasks(world.tasks.name, world.tasks.client)
        compensates = {"alert": False, "refund": world.refund_compensates}
        self.steps = {
            name: tasks.task(world.run_step, name=name, max_attempts=1000, retry_on=(), compensates=compensates.get(name))
            for name in ("pay", "pay_anew", "fallback", "alert", "refund", "check")
        }
        self.versioned = [number for number, change in changes.items() if change == "versioned step"]
        declare = partial(tasks.workflow, max_attempts=1000, backoff=[0], version=1 + len(self.versioned), expires=world.expires)
        self.order = declare(self.run_order, name="order", keep_result=366 * DAY)
        self.inner = declare(self.run_parts, name="inner")
        self.nested = declare(lambda what, number: self.get("pay", number), name="nested")

    def run_order(self):
        self.inner.enqueue([0, 1]).get()
        self.run_parts(range(2, PARTS))

    def run_parts(self, numbers):
        for number in numbers:
            kind = self.world.kinds[number]
            is_in_version = number in self.versioned[: self.tasks.version() - 1]
            if is_in_version or self.changes.get(number) == "new step":
                self.get("check", number)
            self.wait(kind, number)
            payment = self.pay(number)
            if kind == "unread":
                continue
            try:
                assert payment.get() == ["pay", number], "a step got another's result"
            except TaskFailed:
                if kind in ("fallback", "alert", "refund"):
                    self.get(kind, number)
                if kind != "fallback":
                    raise

    def wait(self, kind, number):
        if kind == "sleep":
            self.tasks.sleep(0)
        elif kind in ("event", "race"):
            try:
                assert self.tasks.wait_for_event(f"part {number}", timeout=DAY if kind == "event" else 0) == number
                self.world.waits[number].add("received")
            except EventTimeout:
                self.world.waits[number].add("timed out")

    def pay(self, number):
        change = self.changes.get(number)
        task = {"other task": self.steps["pay_anew"], "nested": self.nested}.get(change, self.steps["pay"])
        if change == "keyword":
            return task.enqueue(number=number, what="pay")
        currency = {"default": ["EUR"], "argument": ["NOK"]}.get(change, [])
        return task.enqueue("pay", number, *currency)

    def get(self, what, number):
        value = self.steps[what].enqueue(what, number).get()
        assert value == [what, number], "a step got another's result"
        return value


class OrderWorld(WorkflowWorld):
    expires = None

    def __init__(self, client, seed, log):
        super().__init__(client, seed)
        self.log = log
        self.is_safe = seed % 2 == 0
        self.kinds = self.random.choices(KINDS, [1, 1, 3, 2, 2, 1, 1, 1], k=PARTS)
        self.refund_compensates = True if seed // 2 % 2 else None
        self.newest = Release(self, {})
        self.running_releases = [self.newest]
        self.succeeds = {}
        """By a job's offset. Every delivery of one job ends alike."""
        self.successes = {}
        """The task that has succeeded, by what it did and the number of its part."""
        self.waits = defaultdict(set)
        self.is_forced = False
        self.violations = []
        self.result = self.newest.order.enqueue()

    def run_step(self, what, number, currency="EUR"):
        job = current_job()
        offset = job.record.offset
        if offset not in self.succeeds:
            self.succeeds[offset] = self.is_calm or self.random.random() < 0.55
            self.check_new_job(what, number)
            if self.succeeds[offset]:
                self.successes[what, number] = job.task_name
        if not self.succeeds[offset]:
            raise KeyError(what)
        return [what, number]

    def check_new_job(self, what, number):
        if self.is_forced:
            return
        is_payment = what in ("pay", "fallback")
        warned_of = ", ".join(re.findall(r"has not enqueued again: ([^.]*)", self.log.text)).split(", ")
        for earlier in ("pay", "fallback") if is_payment else (what,):
            task = self.successes.get((earlier, number))
            is_excused = task in warned_of and task != current_job().task_name and not self.is_safe
            if task and not is_excused:
                self.violations.append(f"{what} {number} was sent after {earlier} had succeeded")
        refunded = [part for earlier, part in self.successes if earlier == "refund"]
        if is_payment and refunded:
            self.violations.append(f"{what} {number} was sent after a refund")

    def store_of_worker(self):
        return self.random.choice(self.running_releases).tasks.store

    def actions(self):
        return super().actions() | {self.freeze: 2, self.deploy: 1, self.roll_back: 0.3, self.send_event: 1.5, self.redrive: 5}

    def deploy(self):
        """Change a part that has begun, because the order would not notice a change to another."""
        begun = sorted({number for _, number in self.successes}.difference(self.newest.versioned))
        if not begun:
            return
        change = self.random.choice(SAFE_CHANGES if self.is_safe else SAFE_CHANGES + UNSAFE_CHANGES)
        number = self.random.choice(begun)
        # The latest change comes last, because the order of the versioned steps gives them their versions.
        changes = {other: earlier for other, earlier in self.newest.changes.items() if other != number} | {number: change}
        self.newest = Release(self, changes)
        self.running_releases = [self.running_releases[-1], self.newest]

    def roll_back(self):
        del self.running_releases[1:]

    def send_event(self):
        numbers = [number for number, kind in enumerate(self.kinds) if kind in ("event", "race")]
        if numbers:
            number = self.random.choice(numbers)
            self.add(partial(self.tasks.send_event, f"part {number}", number))

    def end_delays(self):
        """Only its event may end the delay of a run that waits."""
        with suppress(AyderError):
            if jobs := [job for job in self.queue.list_jobs() if (job.ends_in or 0) < DAY / 2]:
                self.queue.run_now(*jobs)

    def redrive(self):
        if self.is_safe:
            for reason in dead_reasons(self.tasks):
                assert not re.search("differs|already run|leaves out", reason), "a safe change has ended the run"
        return self.queue.redrive()

    def settle(self):
        self.is_calm = True
        self.running_releases = [self.newest]
        for number in range(PARTS):
            self.tasks.send_event(f"part {number}", number)
        for _ in range(8):
            self.run_until_idle()
            if self.is_forced or any(redrives.REFUSED in reason for reason in dead_reasons(self.tasks)):
                self.is_forced = True
                redrives.force(self.tasks.store, steps_prefix(JobId.parse(self.result.id).result_key))
            if not self.redrive():
                return
        raise AssertionError("no redrive completes the order")

    def check(self):
        assert self.violations == []
        assert self.result.state() == "succeeded"
        assert all(len(outcomes) == 1 for outcomes in self.waits.values())
        for number, kind in enumerate(self.kinds):
            assert kind == "unread" or {("pay", number), ("fallback", number)} & self.successes.keys()


class LongOrderWorld(OrderWorld):
    def __init__(self, client, seed, log, node):
        super().__init__(client, seed, log)
        self.node = node
        self.weeks = 0
        self.was_dead_during_a_skip = False

    def actions(self):
        return super().actions() | {self.skip_weeks: 1.5}

    def skip_weeks(self):
        weeks = self.random.randint(1, 6)
        if self.weeks + weeks > 43 or not self.successes:
            return
        self.weeks += weeks
        if self.expires is None:  # the earlier release goes on running, and a rollback returns to it
            self.expires = 330 * DAY
            self.newest = Release(self, self.newest.changes)
            self.running_releases = [self.running_releases[-1], self.newest]

        self.kill_all()  # no process is suspended for weeks
        self.deliver_each_workflow()
        self.was_dead_during_a_skip |= bool(dead_reasons(self.tasks))
        self.node.skip(weeks * 7 * DAY)

    def kill_all(self):
        self.actors += self.frozen
        self.frozen.clear()
        for actor in list(self.actors):
            actor.is_killed = True
            self.advance(actor)

    def deliver_each_workflow(self):
        """That happens at least daily. The steps are left for later, so that the order does not end.

        An outer workflow comes last, as it would if an inner one ended and woke it.
        """
        end_delays(self.tasks)
        store = self.newest.tasks.store
        depths = {"order": 0, "inner": 1}
        for job in sorted(self.receive(store, limit=100), key=lambda job: -depths.get(job.task_name, 2)):
            if job.definition.is_workflow:
                self.process(store, job)
            else:
                job.release()
                self.queue._session.backend.run(job.end(None))

    def redrive(self):
        store = self.tasks.store
        for run in examine(store, list_jobs(store, "default", "dead")):
            if run.has_expired:
                assert self.was_dead_during_a_skip, "a live run has lost results"
                if self.is_forced or self.is_calm or self.random.random() < 0.5:
                    self.is_forced = True
                    self.waits.clear()
                    redrives.allow_repetition(store, run.prefix)
        return super().redrive()


@pytest.fixture(scope="module")
def node_that_skips(tmp_path_factory):
    with skipping_node(tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(3), REPEATS_A_WAIT, *map(in_soak, range(3, 100))])
def test_the_model_with_skipped_weeks(node_that_skips, monkeypatch, caplog, seed):
    node_that_skips.share_clock(monkeypatch)
    run_model(node_that_skips, monkeypatch, partial(LongOrderWorld, seed=seed, log=caplog, node=node_that_skips), steps=900)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(6), REDRIVES_AFTER_A_REFUND, *map(in_soak, range(9, 200))])
def test_the_model(ayder_node, monkeypatch, caplog, seed):
    run_model(ayder_node, monkeypatch, partial(OrderWorld, seed=seed, log=caplog), steps=900)
