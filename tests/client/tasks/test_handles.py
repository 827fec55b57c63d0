"""A handle from ``tasks.result(id)`` acts only on the job that has the whole id."""

import pytest

from tests.client.tasks.workers import drain


@pytest.fixture
def divide(tasks):
    task = tasks.task(retry_on=())(lambda number: tasks.set_progress(1) or 1 / number)
    tasks.deploy()
    return task


@pytest.mark.parametrize("wrong_part", ["random", "empty", "of another job"])
@pytest.mark.parametrize(("delay", "number", "state"), [(1000, 1, "delayed"), (0, 0, "dead"), (0, 1, "succeeded")])
def test_a_wrong_id_is_finished(tasks, divide, wrong_part, delay, number, state):
    result, other = divide.using(delay=delay).enqueue(number), divide.enqueue(1)
    drain(tasks)
    last_part = {"random": "0" * 24, "empty": "", "of another job": other.id.rpartition(":")[2]}[wrong_part]
    wrong = tasks.result(f"default:0:0:{last_part}")
    assert not wrong.cancel(running=True)
    assert wrong.state() == "finished"
    assert wrong.progress() is None
    assert tasks.result(result.id).state() == state


def test_the_record_is_read_once(tasks, divide, requests):
    handle = tasks.result(divide.enqueue(1).id)
    handle.state()
    requests.sent.clear()
    handle.state()
    assert len(requests.sent) == 1


def test_a_result_outlasts_its_record(tasks, divide):
    result = divide.using(key="ann").enqueue(2)
    drain(tasks)
    tasks.client.erase("ann", [tasks.queue().topic])
    assert tasks.result(result.id).get(0) == 0.5


def test_a_job_that_was_never_sent_cannot_be_cancelled(tasks, divide):
    assert not tasks.result("default:0:99:id").cancel()
