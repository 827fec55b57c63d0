"""A workflow that release 0.8.0 left unfinished continues. The fixture has its records and keys, and must never change."""

import json
from pathlib import Path

import pytest

from ayder.client.tasks import TaskFailed
from tests.client.tasks.workers import drain

FIXTURE = Path(__file__).with_name("workflow-version-1.json")


def declare(tasks, calls):
    @tasks.task(name="invert", retry_on=())
    def invert(number):
        calls.append(number)
        return 1 / number

    @tasks.workflow(name="flow")
    def flow():
        half = invert.enqueue(2).get()
        try:
            return invert.enqueue(number=0).get()
        except TaskFailed as error:
            return [invert.using(delay=1000).enqueue(half).get(), error.reason]

    tasks.deploy()
    return flow


@pytest.mark.slow
def test_version_1_continues(tasks):
    calls = []
    declare(tasks, calls)
    stored = json.loads(FIXTURE.read_text())
    tasks.client.topic(tasks.queue().topic).send_batch(stored["records"])
    tasks.queue().cancel((0, 1), (0, 2))  # these steps had ended
    for key, value in stored["keys"].items():
        tasks.client.kv(f"{tasks.name}.results").put(key, value)

    drain(tasks)
    assert calls == [0.5]
    assert tasks.result(stored["id"]).get(0) == [2, "invert: ZeroDivisionError: division by zero"]
