"""10,000 Celery tasks behind round-robin nginx, while the leader and a worker are killed."""

import base64
import contextlib
import json
import sys
from collections import Counter

import pytest

from tests.support.waiting import wait_for
from tests.system.sqs.deployments import deployed, kill

TASKS = 10_000
APP = "tests.system.sqs.celery_app"
WORKER = (sys.executable, "-m", "celery", "-A", APP, "worker", "-c", "2", "-Q", "celery,ordered.fifo")


def stored_tasks(cluster, topic):
    """Return the argument of every task in a topic, read through the native API."""
    found = []
    while page := cluster.call("GET", f"/broker/topics/{topic}/0/records?offset={len(found)}&limit=1000").json["messages"]:
        for record in page:
            envelope = json.loads(base64.b64decode(record["value"]))
            found.append(json.loads(base64.b64decode(envelope["body"]))[0][0])
    return found


@pytest.mark.soak
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("kind", ["serve-nginx", "hypercorn-nginx"])
def test_every_accepted_task_is_stored_once_and_runs_in_its_groups_order(tmp_path, kind):
    with deployed(tmp_path, kind, stable_leader=False) as deployment, contextlib.ExitStack() as programs:
        cluster = deployment.cluster

        def lines(name):
            return deployment.text(name).splitlines()

        workers = [programs.enter_context(deployment.program(f"worker-{number}.log", *WORKER)) for number in range(2)]
        producer = programs.enter_context(deployment.program("producer.log", sys.executable, "-m", APP, "load", str(TASKS)))
        for accepted in (TASKS // 4, TASKS // 2):
            wait_for(lambda: len(lines("accepted.log")) >= accepted or producer.poll() is not None, "too few sends", 900)  # noqa: B023
            leader = cluster.wait_leader()
            cluster.kill(leader)
            cluster.wait_leader()
            cluster.start(leader)
        assert lines("ran.log"), "the worker must be killed while it is working"
        assert [worker.poll() for worker in workers] == [None, None], "a failover stopped a worker"
        kill(workers[0])
        programs.enter_context(deployment.program("worker-2.log", *WORKER))

        assert producer.wait(900) == 0
        accepted = lines("accepted.log")
        assert len(set(accepted)) == TASKS
        assert Counter(stored_tasks(cluster, "celery") + stored_tasks(cluster, "ordered.fifo")) == Counter(accepted)
        wait_for(lambda: set(lines("ran.log")) == set(accepted), "some tasks never ran", 900)

        # Delivery is at least once, so the order is that of each task's first run.
        by_group = {}
        for queue, group, number in map(str.split, dict.fromkeys(lines("ran.log"))):
            if queue == "fifo":
                by_group.setdefault(group, []).append(int(number))
        assert by_group and all(numbers == sorted(numbers) for numbers in by_group.values())
