"""The workers in bash, Go and plain Python need no optional parameter but their name, whatever fails around them."""

import itertools
import os
import random
import signal
import subprocess
import threading
from collections import Counter, defaultdict

import pytest

from ayder.client import Client
from tests.support.server import Server
from tests.support.soak import in_soak
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import Cluster
from tests.system.languages.ledger import Clock, Proxy, Workers, kind_of
from tests.system.languages.plain_workers import SOURCES, build

pytestmark = pytest.mark.slow

ORDERS = ("none", "key", "partition")
ROUND = {"plain": 31, "failing": 1, "crashing": 1, "flaky": 2, "lost": 2, "killed": 2, "failover": 1}
"""The number of jobs of each kind. Each of two partitions gets more than one response holds."""
MAX_ATTEMPTS = 8
"""Enough for a job that fails twice, and whose response is also lost to the proxy, to a kill and to elections."""
STARTS = {"plain": 1, "lost": 1, "failover": 1, "killed": 2, "flaky": 3}
"""How often a job of each kind must start. The other kinds never succeed."""


def draw_jobs(rounds, seed):
    """Return the value, key and partition of each job, in the order of sending."""
    draw = random.Random(seed)
    kinds = [kind for kind, count in ROUND.items() for _ in range(count * rounds)]
    draw.shuffle(kinds)
    kinds.insert(0, "lost")  # so that a lost response certainly has jobs behind it
    keys = [draw.randrange(8) for _ in kinds]
    return [(f"{kind}-{number}", f"key-{key}", key % 2) for number, (kind, key) in enumerate(zip(kinds, keys, strict=True))]


def overtakers(jobs, order, starts):
    """Return the pairs of jobs of which the later one started before the earlier one had run for the last time."""
    sequences = defaultdict(list)
    for value, key, partition in jobs:
        if value in starts:
            sequences[{"none": value, "key": key, "partition": partition}[order]].append(value)
    pairs = [pair for sequence in sequences.values() for pair in itertools.pairwise(sequence)]
    return [(earlier, later) for earlier, later in pairs if earlier in starts[starts.index(later) :]]


def ledger_cases():
    """CI has each language and each order once. The soak has every pair, with more jobs and workers."""
    for language, order in (("bash", "none"), ("go", "key"), ("python", "partition")):
        yield pytest.param(language, order, 1, 2, id=f"{language}-{order}")
    for language, order in itertools.product(SOURCES, ORDERS):
        yield in_soak(language, order, 3, 3, id=f"{language}-{order}-long")


@pytest.mark.chaos
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("language", "order", "rounds", "worker_count"), list(ledger_cases()))
def test_every_job_is_handled_in_order_or_dead_for_its_own_fault(tmp_path, language, order, rounds, worker_count):
    command = [*build(language, tmp_path, is_controlled=True), "jobs", "workers"]
    jobs = draw_jobs(rounds, f"{language} {order} {os.environ.get('TEST_SEED', '')}")
    clock = Clock(tmp_path / "clock")

    with Cluster(tmp_path, http__workers=0, logging__level="info") as cluster, Proxy(cluster, clock, worker_count) as proxy:
        cluster.startup_code = dict.fromkeys(cluster.names, clock.startup_code)
        cluster.start("n1")  # as a follower, this one redirects
        cluster.forwards = True
        cluster.start("n2", "n3")
        cluster.wait_founded()
        with Client([cluster.advertised_url(name) for name in cluster.names], token="dev", timeout=HANG_S) as client:
            topic = client.topic("jobs")
            topic.create(2)
            queue = client.queue("jobs", "workers")
            queue.configure(order=order, max_attempts=MAX_ATTEMPTS, dead_letter="dead")
            for value, key, partition in jobs:
                topic.send(value, key=key, partition=partition)

            workers = Workers(command, cluster, proxy)
            threading.Thread(target=proxy.serve_forever, args=(0.1,)).start()
            try:
                workers.run_until(lambda: not next(iter(queue.list_jobs()), None))
            finally:
                proxy.shutdown()
            dead = [record.text for record in client.topic("dead").read()]

    values = [value for value, _, _ in jobs]
    doomed = [value for value in values if kind_of(value) not in STARTS]
    starts = Counter(workers.starts)
    assert overtakers(jobs, order, workers.starts) == []
    assert sorted(dead) == sorted(doomed)
    assert starts.keys() == set(values)
    assert {value: count for value, count in starts.items() if count != STARTS.get(kind_of(value), count)} == {}
    assert proxy.parameters == {"worker", "receipts"}
    assert proxy.lost.keys() >= {"receive", "ack", "nack"}


@pytest.mark.parametrize("language", SOURCES)
def test_a_worker_prints_its_jobs_fails_an_empty_one_and_exits_at_a_permanent_error(tmp_path, language):
    command = [*build(language, tmp_path), "jobs", "workers"]
    values = ["", "tea", r'{"milk": "é \\ $HOME *"}']

    with Server(tmp_path / "node") as server, Client(server.start(), token="dev") as client:
        client.topic("jobs").send_batch(values, partition=0)
        queue = client.queue("jobs", "workers")
        queue.configure(max_attempts=2, backoff=[], dead_letter="dead")
        environment = os.environ | {"AYDER_URL": server.url, "AYDER_TOKEN": "dev"}
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, start_new_session=True) as worker:
            try:
                wait_for(lambda: not next(iter(queue.list_jobs()), None), interval=0.1)
            finally:
                os.killpg(worker.pid, signal.SIGKILL)
            assert sorted(worker.stdout.read().decode().splitlines()) == values[1:]
        assert [record.text for record in client.topic("dead").read()] == [""]

        refused = subprocess.run(
            command, env=environment | {"AYDER_TOKEN": "wrong"}, capture_output=True, timeout=HANG_S, check=False
        )
    assert refused.returncode == 1
    assert b"token" in refused.stderr
