"""A handle from ``tasks.result(id)`` acts only on the job that has the whole id."""

import asyncio

import pytest

from ayder.client import Unavailable
from tests.client.tasks.workers import drain


@pytest.fixture
def divide(tasks):
    task = tasks.task(retry_on=())(lambda number: tasks.set_progress(1) or 1 / number)
    tasks.deploy()
    return task


@pytest.mark.sampled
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


def test_awaiting_a_result_times_out(divide):
    result = divide.enqueue(1)
    with pytest.raises(TimeoutError, match="it is waiting"):
        asyncio.run(asyncio.wait_for(result.aget(0.01), 30))


def test_a_running_job_is_cancelled_only_on_request(tasks, divide):
    handle = tasks.result(divide.enqueue(1).id)
    tasks.client.api("POST", f"{tasks.queue().path}/receive")
    assert not handle.cancel()
    assert handle.cancel(running=True)
    assert handle.state() == "finished"


def test_cancelling_during_an_outage_raises_its_error(divide, requests):
    result = divide.enqueue(1)
    requests.fail(b"/cancel", Unavailable("no leader"))
    with pytest.raises(Unavailable):
        result.cancel()


def test_jobs_that_have_replaced_each_other_are_finished(tasks, divide, requests):
    first, second = divide.enqueue(1), divide.enqueue(2)
    for result, other in [(first, second), (second, first)]:
        result.cancel()
        tasks.client.kv(f"{tasks.name}.results").put(result.id.rpartition(":")[2], {"state": "replaced", "by": other.id})
    requests.fail(b"GET", AssertionError("the handle follows the cycle"), skip=20)
    assert first.state() == "finished"
