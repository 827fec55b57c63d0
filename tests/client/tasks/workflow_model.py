"""The scheduler of ``model.py`` for workflows. It can also freeze a worker, and end delays early."""

from contextlib import suppress

from ayder.client import AyderError, Client, Job
from ayder.client.requests.following import Following
from ayder.client.requests.plans import StopSignal
from ayder.client.requests.retry_policy import RetryPolicy
from ayder.client.tasks import TaskFailed, WorkflowError
from ayder.client.tasks.execution import Executor
from ayder.client.tasks.worker import job_options
from ayder.client.workers.job_source import JobSource
from tests.client.tasks.model import LEASE_S, World, scheduled


class WorkflowWorld(World):
    def __init__(self, client, seed):
        super().__init__(client, seed)
        self.frozen = []

    def store_of_worker(self):
        return self.tasks.store

    def process_one_job(self):
        store = self.store_of_worker()
        for job in self.receive(store):
            self.process(store, job)

    def receive(self, store, limit=1):
        session = self.queue._session
        options = job_options(store, self.queue, LEASE_S, Following(session.policy, None, follow=False))
        jobs = []
        while len(jobs) < limit:
            source = JobSource(session, options, None)
            source.finalizer.detach()
            page = list(session.backend.run(source.next_page_until(StopSignal())) or ())
            if not page:
                break
            jobs += page
        return jobs

    def process(self, store, job):
        error = None
        try:
            job.task_outcome = Executor(store, tracebacks=False).run(Job(job))
        except (KeyError, TaskFailed, WorkflowError) as raised:
            error = raised
        self.queue._session.backend.run(job.end(error))

    def actions(self):
        """Return what the scheduler can do, with weights."""
        faults = {self.kill: 3, self.end_lease: 2, self.freeze: 10, self.thaw: 2}
        return {self.advance: 75, self.add_worker: 15, self.end_delays: 2, self.redrive: 2, **faults}

    def take_step(self):
        actions = self.actions()
        self.random.choices(list(actions), list(actions.values()))[0]()

    def freeze(self):
        """Stop a worker between two requests, for so long that others take over."""
        if holders := [actor for actor in self.actors if actor.receipts]:
            actor = self.random.choice(holders)
            self.actors.remove(actor)
            self.frozen.append(actor)
            self.nack(actor.receipts)

    def thaw(self):
        if self.frozen:
            self.actors.append(self.frozen.pop(self.random.randrange(len(self.frozen))))

    def end_delays(self):
        with suppress(AyderError):
            self.queue.run_now(*self.queue.list_jobs())

    def run_until_idle(self):
        for _ in range(5000):
            if not self.actors:
                jobs = list(self.queue.list_jobs())
                if not (jobs or self.frozen):
                    return
                if not jobs or self.random.random() < 0.2:
                    self.thaw()
                if all(job.ends_in for job in jobs):
                    self.end_delays()
                self.add_worker()
            self.advance()
        raise AssertionError(f"a workflow is stuck: {list(self.queue.list_jobs())}")


def run_model(node, monkeypatch, create_world, steps):
    monkeypatch.setattr(RetryPolicy, "execute", scheduled)
    with Client(node.url, token=node.token) as client:
        world = create_world(client)
        try:
            for _ in range(steps):
                world.take_step()
            world.settle()
            world.check()
        finally:
            for actor in world.actors + world.frozen:
                actor.is_killed = True
                if not actor.has_ended:
                    actor.step()
