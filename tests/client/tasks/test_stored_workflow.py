"""Runs that releases 0.8.0 and 0.9.0 left unfinished continue. Their fixtures must never change."""

import json
from pathlib import Path

import pytest

from ayder.client.tasks import TaskFailed, current_job
from tests.client.tasks.workers import drain

FIXTURE = Path(__file__).with_name("workflow-version-1.json")
FIXTURE_WITH_WAITS = Path(__file__).with_name("workflow-version-1-waits.json")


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


def declare_with_waits(tasks, calls, *, amount=2, down=(), version=2):
    """The fixture's run paid 1 and died at ``ship``. It was forced to pay 2, and now waits for ``delivered``."""

    @tasks.task(name="do", retry_on=())
    def do(what):
        if what in down:
            raise OSError(what)
        calls.append(what)

    def run(what):
        return (do.enqueue(what) if version == 2 else do.enqueue(what=what)).get()

    @tasks.workflow(name="flow", version=version)
    def flow():
        tasks.sleep(0)
        paid = tasks.wait_for_event("paid", timeout=3600)
        run(f"pay {amount}")
        try:
            run("ship")
        except TaskFailed:
            run("alert")
            raise
        values = [paid, tasks.wait_for_event("delivered", timeout=3600), tasks.wait_for_event("rated", timeout=0)]
        run("thank")
        return [values, tasks.version(), current_job().result_id]

    tasks.deploy()
    return flow


@pytest.mark.slow
def test_a_redriven_run_that_waits_continues(tasks):
    calls = []
    declare_with_waits(tasks, calls, version=3)
    stored = json.loads(FIXTURE_WITH_WAITS.read_text())
    tasks.client.topic(tasks.queue().topic).send_batch(stored["records"])
    tasks.queue().cancel(*[(0, offset) for offset in range(len(stored["records"])) if offset != stored["unfinished"]])
    for namespace in ("results", "names"):
        for key, value in stored[namespace].items():
            tasks.client.kv(f"{tasks.name}.{namespace}").put(key, value)
    with next(tasks.queue().jobs(follow=False)) as job:
        job.release(3600)  # only the stored registration can end this delay

    tasks.send_event("delivered", "Oslo")
    drain(tasks)
    assert calls == ["thank"]
    assert tasks.result(stored["id"]).get(0) == [[500, "Oslo", 5], 2, stored["id"]]
