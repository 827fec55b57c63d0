"""The requests of a task and of a workflow's step, each of which is a round trip (``zones-and-regions.md``)."""

import pytest

from tests.client.tasks.workers import drain

STEP = ["kv", "transaction", "transaction", "release", "job", "receive", "transaction", "run-now", "receive"]


def kinds(requests):
    paths = [request.split()[1].decode() for request in requests.sent]
    return ["kv" if path.startswith("/kv/") else "job" if "/jobs/" in path else path.rpartition("/")[2] for path in paths]


@pytest.fixture
def echo(tasks, monkeypatch):
    monkeypatch.setattr("ayder.client.tasks.workflows.MIN_WAIT_S", 300)
    task = tasks.task(name="echo")(lambda value: value)
    tasks.deploy()
    return task


@pytest.mark.parametrize(("skip", "reads"), [(0, ["kv", "job"]), (1, ["kv", "kv"])], ids=["listed", "watched"])
def test_the_result_of_a_quick_task_takes_two_requests(tasks, echo, requests, skip, reads):
    result = echo.enqueue(1)
    requests.before(b"GET /kv/", lambda: drain(tasks), skip=skip)
    assert result.get() == 1
    assert [kind for kind in kinds(requests) if kind in ("kv", "job")] == reads


def test_a_step_of_a_chain(tasks, echo, requests):
    result = tasks.workflow(name="chain")(lambda: echo.enqueue(echo.enqueue(1).get()).get()).enqueue()
    drain(tasks)
    sent = kinds(requests)
    assert sent[sent.index("kv") :][: 2 * len(STEP)] == 2 * STEP
    assert result.get(0) == 1


def test_a_round_whose_outcomes_are_all_listed_reads_no_job(tasks, echo, requests):
    @tasks.workflow
    def pair():
        steps = [echo.using(queue="other").enqueue(number) for number in (1, 2)]
        return [step.get() for step in steps]

    tasks.deploy("other")
    result = pair.enqueue()
    drain(tasks, "default")
    drain(tasks, "other")
    requests.sent.clear()
    drain(tasks, "default")
    assert "job" not in kinds(requests)
    assert result.get(0) == [1, 2]
