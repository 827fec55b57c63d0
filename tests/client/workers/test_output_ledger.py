"""Workers whose handlers produce are killed at random, and every finished job has its output."""

import os
import subprocess
import sys
from random import Random

import pytest

from tests.client import output_handlers
from tests.client.job_queues import dead, queue_of
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

JOBS = 80
KILLS = 3


@pytest.mark.parametrize("mode", ["threads", "processes", "blocks", "worker"])
def test_every_finished_job_has_its_output_after_each_kill(ayder, ayder_node, mode):
    draw = Random(mode)
    queue = queue_of(ayder, map(str, range(JOBS)), max_attempts=KILLS + 2, dead_letter=f"{mode}.dead", backoff=[0])
    output = ayder.topic(f"{queue.topic}.out")
    output.create(1)
    command = [sys.executable, output_handlers.__file__, queue.topic, mode]

    def finished():
        return set(range(JOBS)) - {job.offset for job in queue.list_jobs()}

    for target in [*sorted(draw.sample(range(1, JOBS // 2), KILLS)), JOBS]:
        wanted = min(JOBS, max(target, len(finished()) + 1))
        with subprocess.Popen(command, env=os.environ | {"AYDER_URL": ayder_node.url}) as worker:
            try:
                wait_for(lambda: len(finished()) >= wanted)  # noqa: B023
            finally:
                worker.kill()
        expected = {f"{number}.{part}" for number in finished() for part in (1, 2)}
        assert expected - {record.text for record in output.read()} == set()
    assert dead(queue) == {}
