"""Workers that hold spare jobs are killed, lose responses and outlast their leader. Each kind has a queue of its own."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from ayder.client import Client
from ayder.client.testing import running_cluster
from tests.support.soak import short_and_long
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster import spare_worker
from tests.system.cluster.spare_worker import JOBS_PER_ROUND, KINDS

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


class Workers:
    """Keeps one worker of a kind running."""

    def __init__(self, client, urls, kind, directory):
        self.kind = kind
        self.kills = 0
        self.ledger = directory / kind
        self.ledger.touch()
        self.output = client.topic(f"{kind}.out")
        self.output.create(1)
        self.queue = client.queue("tasks.default" if kind == "tasks" else kind, "workers")
        self.topic = client.topic(self.queue.topic)
        if kind != "tasks":
            self.topic.create(1)
            self.queue.configure(max_attempts=5, dead_letter=f"{kind}.dead")
        self._environment = os.environ | {"AYDER_URL": ",".join(urls), "AYDER_TOKEN": "dev"}
        self._process = self._start()

    def _start(self):
        command = [sys.executable, "-m", spare_worker.__name__, self.kind, self.ledger]
        return subprocess.Popen(command, env=self._environment)

    def close(self):
        self._process.kill()
        self._process.wait()

    def events(self):
        *lines, _unfinished = self.ledger.read_text().split("\n")
        return [(event, list(map(int, numbers))) for event, *numbers in map(str.split, lines)]

    def has_started(self, number):
        self.restart_if_killed()
        return any(event == "started" and numbers[0] >= number for event, numbers in self.events())

    def has_finished(self):
        self.restart_if_killed()
        return not next(iter(self.queue.list_jobs()), None)

    def restart_if_killed(self):
        if self._process.poll() is not None:
            assert self._process.returncode == -signal.SIGKILL
            self.kills += 1
            self._process = self._start()

    def check(self, count):
        attempts = {}
        acked = set()
        in_spare_batches = {"spare": set(), "lost": set()}
        for event, numbers in self.events():
            if event == "started":
                number, attempt = numbers
                assert number not in acked, "a job ran after its acknowledgement"
                assert attempt > attempts.get(number, 0), "a job ran twice in one attempt"
                attempts[number] = attempt
            elif event == "acked":
                assert attempts.keys() >= set(numbers), "a job was acknowledged before it ran"
                acked.update(numbers)
            else:
                assert attempts.keys().isdisjoint(numbers), "a job that had run was spare"
                assert in_spare_batches["lost"].isdisjoint(numbers), "a job that had lost an attempt was spare"
                in_spare_batches[event].update(numbers)
        assert attempts.keys() == set(range(count))
        assert {record.json() for record in self.output.read()} == set(range(0, count, 3))
        assert not list(self.queue.list_jobs("dead"))
        assert in_spare_batches["spare"]


@pytest.mark.timeout(900)
@short_and_long("rounds", 1, 5)
def test_every_job_runs_and_has_its_output_and_none_runs_after_its_acknowledgement(tmp_path, rounds):
    with running_cluster() as cluster, Client(cluster.urls, token="dev", timeout=HANG_S) as client, ExitStack() as stack:
        tasks = spare_worker.application(client)
        tasks.deploy()
        kinds = []
        for kind in KINDS:
            kinds.append(Workers(client, cluster.urls, kind, tmp_path))
            stack.callback(kinds[-1].close)

        for first in range(0, rounds * JOBS_PER_ROUND, JOBS_PER_ROUND):
            jobs = [{"task": "job", "id": f"job-{number}"} for number in range(first, first + JOBS_PER_ROUND)]
            for workers in kinds:
                workers.topic.send_batch(jobs, partition=0)
            leader = cluster.leader()
            middle = first + JOBS_PER_ROUND // 2
            wait_for(lambda: any([workers.has_started(middle) for workers in kinds]), interval=0.01)  # noqa: B023, C419
            leader.kill()
            leader.start()
            wait_for(lambda: all([workers.has_finished() for workers in kinds]), interval=0.2)  # noqa: C419 - all must restart

        for workers in kinds:
            workers.check(rounds * JOBS_PER_ROUND)
        assert sum(workers.kills for workers in kinds) > 0
        assert any(event == "lost" for workers in kinds for event, _ in workers.events())
        assert len(list(client.kv(tasks.store.results_namespace).items())) == rounds * JOBS_PER_ROUND
