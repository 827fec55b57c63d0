"""What tasks keep in the KV store, and how they behave when it is full."""

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from ayder.broker.writing.disk_admission import DiskAdmission
from ayder.client import Client, Forbidden, NotFound, Unavailable
from ayder.client.requests.plans import Pause
from ayder.client.tasks import Tasks, current_job
from ayder.client.testing import running_node
from tests.client.renewals import renew_every
from tests.client.tasks.workers import dead_reasons, drain
from tests.support.erasure import KEY, VALUE, holding
from tests.support.waiting import wait_for

FULL = Unavailable("the store is full", code="kv_full")


@pytest.fixture
def calls():
    return []


@pytest.fixture
def note(tasks, calls):
    task = tasks.task(name="note")(lambda value: calls.append(value) or value)
    tasks.deploy()
    return task


def claims(tasks):
    return list(tasks.client.kv(f"{tasks.name}.names").items())


def ack_in_transaction(tasks):
    with tasks.client.transaction() as changes:
        changes.ack(current_job())


@pytest.mark.sampled
@pytest.mark.parametrize("declare", [Tasks.task, Tasks.workflow])
@pytest.mark.parametrize(
    ("act", "options", "remaining"),
    [
        (lambda tasks: None, {}, 0),
        (lambda tasks: None, {"keep_result": 0}, 0),
        (lambda tasks: 1 / 0, {"max_attempts": 1}, 0),
        (lambda tasks: None, {"expires": 1}, 0),
        (lambda tasks: 1 / 0, {"backoff": [1000]}, 1),
        (lambda tasks: current_job().release(1000), {}, 1),
    ],
    ids=["result", "no result", "dead", "expired", "retrying", "released"],
)
def test_a_unique_claim_lasts_as_long_as_its_job(tasks, note, monkeypatch, declare, act, options, remaining):
    declare(tasks, lambda: act(tasks), **options).using(unique="a").enqueue()
    monkeypatch.setattr(time, "time", lambda now=time.time: now() + 60)
    drain(tasks)
    assert len(claims(tasks)) == remaining


def test_a_job_that_acknowledges_itself_loses_its_claim(tasks, note):
    tasks.task(lambda: ack_in_transaction(tasks)).using(unique="a").enqueue()
    drain(tasks)
    assert claims(tasks) == []


@pytest.mark.slow
def test_a_repeated_acknowledgement_still_frees_the_name_and_wakes_the_workflow(tasks, note, requests):
    note.using(unique="a").enqueue(1)
    result = tasks.workflow(lambda: note.enqueue(2).get()).enqueue()
    requests.before(b'"ack"', lambda: None, times=2, is_applied=True)
    drain(tasks)
    assert claims(tasks) == []
    assert result.get(0) == 2


def test_a_sender_that_is_slower_than_the_worker_leaves_no_claim(tasks, note, requests, calls):
    requests.before(b"PUT /kv", lambda: drain(tasks))
    note.using(unique="a").enqueue(1)
    assert calls == [1]
    assert claims(tasks) == []


def test_a_worker_does_not_delete_the_claim_of_the_next_job(tasks, note, requests):
    note.using(unique="a").enqueue(1)
    requests.before(b"DELETE /kv", lambda: note.using(unique="a", delay=1000).enqueue(2))
    drain(tasks)
    assert len(claims(tasks)) == 1


@pytest.mark.parametrize("is_simultaneous", [False, True])
def test_a_later_debounced_call_does_not_shorten_the_claim(tasks, note, requests, is_simultaneous):
    def next_month():
        note.using(debounce="a", delay=timedelta(days=30)).enqueue(1)

    requests.before(b"/transaction", next_month) if is_simultaneous else next_month()
    today = note.using(debounce="a").enqueue(2)
    drain(tasks)
    (claim,) = claims(tasks)
    assert claim.expires_at > datetime.now(UTC) + timedelta(days=36)
    assert today.id.endswith(f":{claim.text}")


def test_a_debounced_name_that_keeps_changing_does_not_starve_a_sender(tasks, note, requests, calls):
    note.using(debounce="a").enqueue(1)
    (claim,) = claims(tasks)
    requests.before(b'"produce"', lambda: tasks.client.kv(f"{tasks.name}.names").put(claim.key, "other"), times=1000)
    note.using(debounce="a").enqueue(2)
    drain(tasks)
    assert calls == [2]


@pytest.mark.sampled
@pytest.mark.parametrize(("code", "state"), [("kv_full", "finished"), ("storage_full", "finished"), ("no_quorum", "leased")])
def test_only_a_lack_of_space_drops_a_result(tasks, note, requests, caplog, code, state):
    result = note.enqueue(1)
    requests.fail(b"/transaction", Unavailable("refused", code=code))
    drain(tasks)
    assert result.state() == state
    assert ("without its result" in caplog.text) == (state == "finished")


@pytest.mark.slow
def test_a_result_waits_for_space_on_a_full_disk(tasks, note, requests, calls, monkeypatch):
    monkeypatch.setattr("ayder.client.tasks.reporting.SPACE_RETRY_S", 0.01)
    result = note.enqueue(1)
    full = DiskAdmission(0).error(is_own_disk_full=True)
    requests.fail(b"/transaction", Unavailable("refused", code=full.code.wire, details=full.details), times=3)
    drain(tasks)
    assert result.state() == "succeeded"
    assert calls == [1]


def test_on_a_full_store_only_the_jobs_that_have_their_names_run(tasks, note, requests, calls, caplog):
    note.using(unique="claimed").enqueue(1)
    requests.fail(b"PUT /kv", FULL)
    note.using(unique="unclaimed").enqueue(2)
    drain(tasks)
    assert calls == [1]
    assert [job.attempt for job in tasks.queue().list_jobs()] == [0]
    assert "its name could not be claimed: the store is full" in caplog.text


@pytest.mark.parametrize("kind", ["unique", "debounce"])
def test_a_job_waits_while_the_workers_token_may_not_claim_its_name(tasks, note, requests, calls, caplog, kind):
    note.using(**{kind: "name"}).enqueue(1)
    requests.fail(b" /kv", Forbidden("no scope"))
    drain(tasks)
    assert calls == []
    assert [job.attempt for job in tasks.queue().list_jobs()] == [0]
    assert "its name could not be claimed: no scope" in caplog.text


def test_a_unique_job_does_not_run_if_an_outage_keeps_it_from_renewing_its_claim(tasks, note, requests, calls):
    note.using(unique="claimed").enqueue(1)
    requests.fail(b"PUT /kv", Unavailable("refused", code="no_quorum"))
    drain(tasks)
    assert calls == []


@pytest.mark.slow
def test_a_step_waits_for_space_no_longer_than_its_workflow_lasts(tasks, note, requests, calls):
    step = {"task": "note", "args": [1], "id": "step", "step_of": {"job": "default:0:99:flow", "keep": 1, "wake": False}}
    tasks.client.topic(tasks.queue().topic).send(step)
    requests.fail(b'"ack"', FULL, times=10)
    drain(tasks, lease=600)
    assert calls == [1]
    assert tasks.queue().get_job((0, 0)).state == "leased"


def test_a_step_that_waits_for_space_in_a_stopping_worker_uses_no_attempt(tasks, requests, monkeypatch):
    monkeypatch.setattr("ayder.client.tasks.worker.TaskPool._is_grace_over", lambda _pool: True)
    attempts = []
    step = tasks.task(name="step", max_attempts=1)(lambda: attempts.append(current_job().attempt))
    workflow = tasks.workflow(lambda: step.enqueue().get())
    tasks.deploy()
    result = workflow.enqueue()
    requests.fail(b'"ack"', FULL, times=1)
    drain(tasks, lease=600)
    assert attempts == [1, 1]
    assert result.state() == "succeeded"


def test_erasing_in_an_application_that_is_not_deployed_is_an_error(tasks):
    with pytest.raises(NotFound, match="nothing was erased"):
        tasks.erase("ann")


def test_a_step_waits_for_space_and_renews_its_lease(tasks, note, requests, calls, monkeypatch):
    def renewals():
        return sum(b"/extend" in request for request in requests.sent)

    def pause_until_renewed(_seconds):
        before = renewals()
        wait_for(lambda: renewals() > before, "the lease was not renewed")
        return Pause(0)

    renew_every(monkeypatch, 0.01)
    monkeypatch.setattr("ayder.client.tasks.reporting.Pause", pause_until_renewed)
    result = tasks.workflow(lambda: note.enqueue(1).get()).enqueue()
    requests.fail(b'"ack"', FULL, times=3)
    drain(tasks)
    assert result.get(0) == 1
    assert calls == [1]
    assert renewals() >= 3


@pytest.mark.slow
def test_a_store_that_is_really_full_repeats_no_task(caplog, calls):
    with running_node(kv__map_bytes=16 << 20, kv__history_bytes=1 << 20) as node, Client(node.url, token=node.token) as client:
        tasks = Tasks("full", client, fair_queues=["fair"])
        ballast = []

        def stays_full():
            """Changes count twice while they are flushed, so a refusal counts only if the values alone fill the store."""
            try:
                client.api("PUT", f"/kv/ballast/{len(ballast)}", b"x" * 900_000)
            except Unavailable:
                return len(ballast) >= 16
            return ballast.append(len(ballast))

        @tasks.task
        def work(name):
            calls.append(name)
            wait_for(stays_full, "the store does not fill up")
            tasks.set_progress(1)
            return name

        workflow = tasks.workflow(lambda: work.enqueue("step").get())
        tasks.deploy()
        result = workflow.enqueue()
        with ThreadPoolExecutor(1) as thread:
            worker = thread.submit(drain, tasks, "default")
            try:
                wait_for(lambda: "keeps its lease" in caplog.text, "the step does not wait")
                plain = work.using(queue="fair").enqueue("plain")
                drain(tasks, "fair")
            finally:
                for name in ballast:
                    client.api("DELETE", f"/kv/ballast/{name}")
            worker.result()
        wait_for(lambda: drain(tasks) or result.state() == "succeeded", "the workflow does not end")
        assert calls == ["step", "plain"]
        assert plain.state() == "finished"
        assert dead_reasons(tasks) == []


@pytest.mark.slow
def test_no_file_has_the_data_of_an_erased_workflow():
    with running_node() as node, Client(node.url, token=node.token) as client:
        tasks = Tasks("erased", client)
        handler = tasks.task(name="handler")(lambda *failure: failure)
        echo = tasks.task(name="echo")(lambda value: tasks.set_progress(value) or value)
        fail = tasks.task(name="fail", max_attempts=2, backoff=[0], on_failure=handler)(lambda value: {}[value])
        last_steps = {"succeeds": echo, "dies": fail, "waits": echo.using(delay=1000)}
        inner = tasks.workflow(name="inner")(lambda value, how: last_steps[how].enqueue(echo.enqueue(value).get()).get())
        outer = tasks.workflow(name="outer", on_failure=handler)(lambda value, how: inner.enqueue(value, how).get())
        tasks.deploy()
        for how in last_steps:
            outer.using(key=KEY).enqueue(VALUE.decode(), how)
        drain(tasks, statistics=True)
        assert holding(node._directory, VALUE)

        tasks.erase(KEY).wait(timeout=240)
        node.kill()
        assert holding(node._directory, KEY, VALUE) == []


@pytest.mark.slow
def test_deploy_creates_dead_letter_topics_if_the_node_does_not():
    with running_node(topics__auto_create=False) as node, Client(node.url) as client:
        tasks = Tasks("strict", client, fair_queues={"fair": 4})
        fail = tasks.task(lambda: 1 / 0, name="fail", max_attempts=1)
        tasks.deploy()
        tasks.deploy()
        results = [fail.using(priority=15).enqueue(), fail.using(queue="fair", tenant="ann").enqueue()]
        drain(tasks)
        assert [result.state() for result in results] == ["dead", "dead"]
        assert tasks.queue().redrive() == tasks.queue("fair").redrive() == 1
