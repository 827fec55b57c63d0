"""Enqueuing tasks, and running them in threads."""

import asyncio
import math
import pickle
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import MagicMock

import anyio
import pytest
import trio

from ayder.client import AsyncClient, Client, Conflict, Refused
from ayder.client.tasks import TaskFailed, Tasks, current_job, erasing
from ayder.client.tasks.worker import WorkerOptions, run_worker
from tests.client.tasks.workers import dead_reasons, drain
from tests.support.waiting import HANG_S, wait_for

DAY_S = 86_400


@pytest.fixture
def calls():
    return []


@pytest.fixture
def echo(tasks, calls):
    @tasks.task(name="echo")
    def echo(value=None):
        calls.append(value)
        return value

    tasks.deploy()
    return echo


@pytest.fixture
def topic(tasks, echo):
    return tasks.client.topic(tasks.queue().topic)


def failure_of(result):
    with pytest.raises(TaskFailed) as raised:
        result.get(0)
    assert result.state() == raised.value.state
    return raised.value


# -- the format and results --
@pytest.mark.slow
def test_a_job_is_plain_json_and_its_result_can_be_read_by_id(tasks, echo, topic):
    result = echo.using(key="ann", priority=3).enqueue(value={"é": [1, None, "\udc80"]})
    (record,) = topic.read()
    assert (record.key, record.partition) == (b"ann", 3)
    assert record.json() == {"task": "echo", "args": [], "kwargs": {"value": {"é": [1, None, "\udc80"]}}, "id": result.id[12:]}
    assert result.id.startswith("default:3:0:")
    with pytest.raises(TimeoutError, match="waiting"):
        result.get(0.02)

    drain(tasks)
    assert tasks.result(result.id).get() == {"é": [1, None, "\udc80"]}
    assert result.state() == "succeeded"
    (entry,) = tasks.client.kv(f"{tasks.name}.results").items()
    assert timedelta(minutes=50) < entry.expires_at - datetime.now(UTC) <= timedelta(minutes=61)


def test_a_task_is_still_a_function(tasks):
    @tasks.task
    def add(self, b):
        """Adds."""
        return self + b

    assert (add(self=1, b=2), add.name, add.__name__, add.__doc__) == (3, f"{__name__}.add", "add", "Adds.")
    with pytest.raises(LookupError, match="only in a task"):
        current_job()


@pytest.mark.sampled
@pytest.mark.parametrize("value", [{1}, b"x", datetime.now(UTC), math.nan, [{"a": {1: 2}}], {None: 1}])
def test_arguments_that_json_would_change_are_rejected(echo, topic, value):
    with pytest.raises(TypeError):
        echo.enqueue(value)
    with pytest.raises(TypeError, match="do not fit"):
        echo.enqueue(1, 2)
    assert list(topic.read()) == []


@pytest.mark.sampled
@pytest.mark.parametrize(
    "options",
    [
        {"priority": 16}, {"priority": True}, {"queue": "a.dead"}, {"max_attempts": 0}, {"backoff": 5}, {"backoff": [-1]},
        {"retry_on": "Error"}, {"timeout": 0}, {"keep_result": -1}, {"every": 1, "cron": "* * * * *"}, {"time_zone": "UTC"},
        {"every": 60}, {"name": ""}, {"name": "echo"}, {"retries": 3}, {"expires": 0}, {"jitter": 2}, {"soft_timeout": 0},
        {"soft_timeout": 5, "timeout": 5}, {"on_failure": print},
    ],
    ids=str,
)  # fmt: skip
def test_invalid_declarations_are_rejected(tasks, echo, options):
    with pytest.raises((TypeError, ValueError)):
        tasks.task(**options)(lambda required: None)
    assert list(tasks.store.definitions) == ["echo"]


@pytest.mark.parametrize("options", [{"unique": "a", "debounce": "a"}, {"unique": 7}, {"unique": ""}, {"delay": -1}, {"key": 0}])
def test_invalid_options_are_rejected(echo, options):
    with pytest.raises((TypeError, ValueError)):
        echo.using(**options)


def test_an_async_client_is_rejected():
    with pytest.raises(TypeError, match="blocking Client"):
        Tasks("a", AsyncClient())


@pytest.mark.parametrize("options", [{}, {"unique": "a"}, {"debounce": "a"}], ids=str)
def test_enqueue_creates_nothing(tasks, echo, options):
    with pytest.raises(Refused) as raised:
        echo.using(queue="other", **options).enqueue()
    assert str(raised.value).startswith(f"{tasks.name}.other is not deployed")
    assert f"{tasks.name}.other" not in tasks.client.topics()
    assert list(tasks.client.kv(f"{tasks.name}.names").items()) == []


def test_priorities_delays_and_cancellation(tasks, echo, calls):
    echo.enqueue("low")
    echo.using(priority=15).enqueue("high")
    delayed = echo.using(delay=timedelta(hours=1)).enqueue("delayed")
    cancelled = echo.enqueue("cancelled")
    assert (cancelled.cancel(), cancelled.cancel()) == (True, False)
    drain(tasks)
    assert calls == ["high", "low"]
    assert delayed.state() == "delayed"
    assert failure_of(cancelled).state == "finished"


def test_without_an_id_or_with_keep_result_0_nothing_is_stored(tasks, topic, calls):
    topic.send({"task": "echo", "args": None, "from": "curl"})
    result = tasks.task(name="quiet", keep_result=0)(lambda: {"not", "json"}).enqueue()
    drain(tasks)
    assert (calls, result.state(), dead_reasons(tasks)) == ([None], "finished", [])
    assert list(tasks.client.kv(f"{tasks.name}.results").items()) == []


@pytest.mark.parametrize("make", [lambda: {1}, lambda: math.inf, lambda: "x" * 2**20], ids=["set", "inf", "large"])
def test_a_result_that_cannot_be_stored_makes_the_job_dead_at_once(tasks, echo, make):
    result = tasks.task(make).enqueue()
    drain(tasks)
    assert "has run, but its result cannot be stored" in failure_of(result).reason
    assert [job.attempt for job in tasks.queue().list_jobs("dead")] == [1]


# -- failures --
@pytest.mark.slow
def test_each_task_has_its_own_backoff_and_attempts_and_can_be_redriven(tasks, echo):
    errors = [ConnectionError("third"), ExceptionGroup("second", [ConnectionError()]), ConnectionError("first")]

    @tasks.task(max_attempts=3, backoff=[1000, 2000], retry_on=ConnectionError)
    def flaky():
        if errors:
            raise errors.pop()
        return current_job().attempt

    result, queue = flaky.enqueue(), tasks.queue()
    for backoff in (1000, 2000):
        drain(tasks)
        (job,) = queue.list_jobs()
        assert result.state() == "retrying"
        assert backoff - 500 < job.ends_in <= backoff
        queue.run_now(job)
    drain(tasks)
    failure = pickle.loads(pickle.dumps(failure_of(result)))
    assert (failure.state, failure.reason) == ("dead", "ConnectionError: third")

    queue.redrive()
    assert result.state() == "finished"
    drain(tasks)
    assert result.get() == 1


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("act", "state", "attempt", "ends_in"),
    [
        (lambda job: job.retry(), "retrying", 1, 1000),
        (lambda job: job.retry(after=3000), "retrying", 1, 3000),
        (lambda job: job.retry(after=0), "dead", 2, 0),
        (lambda job: job.release(3000), "delayed", 0, 3000),
        (lambda job: job.dead_letter("no"), "dead", 1, 0),
    ],
)
@pytest.mark.parametrize("raises", [False, True])
def test_a_task_can_choose_its_outcome(tasks, echo, act, state, attempt, ends_in, raises):
    @tasks.task(max_attempts=2, backoff=[1000], retry_on=())
    def choose():
        act(current_job())
        if raises:
            raise KeyError

    choose.enqueue()
    drain(tasks)
    job = tasks.queue().get_job((0, 0))
    assert (job.state, job.attempt, round(job.ends_in, -3)) == (state, attempt, ends_in)
    assert list(tasks.client.kv(f"{tasks.name}.results").items()) == []


def test_a_task_can_hold_its_queue_without_using_an_attempt(tasks, echo):
    attempts = []

    @tasks.task(max_attempts=1)
    def throttled():
        job = current_job()
        attempts.append(job.attempt)
        if len(attempts) > 1:
            return None
        job.queue.hold(3600)
        assert job.queue.info()["held_ms"] > 0
        job.queue.resume()
        return job.release()

    result = throttled.enqueue()
    drain(tasks)
    assert (result.state(), attempts) == ("succeeded", [1, 1])


def test_a_delivery_beyond_max_attempts_does_not_run(tasks, echo, calls):
    result = tasks.task(name="once", max_attempts=1)(lambda: calls.append(1)).enqueue()
    tasks.client.api("POST", f"{tasks.queue().path}/receive?lease_ms=1")  # a worker that dies
    wait_for(lambda: result.state() != "leased", "the lease did not expire")
    drain(tasks)
    assert "attempts are used up" in failure_of(result).reason
    assert calls == []


MALFORMED = [
    (b"", "not JSON"),
    (b"\xff", "not JSON"),
    (b"[" * 100_000, "not JSON"),
    (b"[]", "not a JSON object"),
    (b"{}", '"task" is missing'),
    ({"task": 1}, '"task" must be a string'),
    ({"task": "echo", "args": "ab"}, '"args" must be an array'),
    ({"task": "echo", "kwargs": []}, '"kwargs" must be an object'),
    ({"task": "echo", "id": 5}, '"id" must be a string'),
    ({"task": "echo", "id": "x" * 129}, '"id" must be up to 128'),
    ({"task": "echo", "id": "\n"}, "printable"),
    ({"task": "echo", "unique": "a", "debounce": "a"}, "cannot be combined"),
]


def test_a_malformed_record_is_dead_at_once(tasks, topic, calls):
    topic.send_batch([value for value, _ in MALFORMED])
    drain(tasks)
    assert calls == []
    for reason, (_, cause) in zip(dead_reasons(tasks), MALFORMED, strict=True):
        assert reason.startswith("not a task: ")
        assert cause in reason


@pytest.mark.sampled
@pytest.mark.parametrize("message", [{"task": "os.getpid"}, {"task": "echo", "kwargs": {"new": 1}}], ids=["name", "arguments"])
@pytest.mark.parametrize(
    ("age", "delay", "postponement"),
    [(1000, None, 100), (DAY_S - 1000, None, 300), (9 * DAY_S, "at", 100), (DAY_S + 1000, None, None)],
)
def test_an_unknown_task_waits_a_day_for_a_newer_worker(tasks, topic, caplog, message, age, delay, postponement):
    due = delay and datetime.now(UTC) - timedelta(seconds=1000)
    topic.send(message, timestamp_ms=round((time.time() - age) * 1000), delay=due)
    drain(tasks)
    job = tasks.queue().get_job((0, 0))
    assert f"unknown task: {message['task']}" in caplog.text
    if postponement is None:
        assert job.state == "dead" and job.reason.startswith(f"unknown task: {message['task']}")
    else:
        assert (job.state, job.attempt, round(job.ends_in, -2)) == ("delayed", 0, postponement)


@pytest.mark.slow
def test_a_newer_worker_runs_what_an_older_one_has_released(tasks, topic):
    newer = Tasks(tasks.name, tasks.client)
    result = newer.task(name="new")(lambda: current_job().attempt).enqueue()
    drain(tasks)
    wait_for(lambda: drain(newer) or result.state() == "succeeded", "the job did not run")
    assert result.get() == 1


# -- unique and debounced jobs --
@pytest.mark.sampled
@pytest.mark.parametrize("ending", ["success", "cancel", "dead", "purge", "deleted topic"])
def test_a_unique_name_is_free_however_its_job_ends(tasks, echo, topic, ending):
    """Other systems keep a lock that some of these endings forget to release."""
    unique = echo.using(unique="a")
    first = unique.enqueue(1)
    assert unique.enqueue(2).id == first.id
    assert echo.using(unique="b").enqueue(3).id != first.id

    if ending == "success":
        drain(tasks)
    elif ending == "cancel":
        first.cancel()
    elif ending == "dead":
        with next(tasks.queue().jobs(follow=False)) as job:
            job.dead_letter()
    elif ending == "purge":
        tasks.client.api("POST", f"{tasks.queue().path}/purge")
    else:
        topic.delete()
        tasks.deploy()
    second = unique.enqueue(4)
    drain(tasks)
    assert second.get() == 4


def test_a_duplicate_from_curl_does_not_run_and_its_handle_follows_the_winner(tasks, echo, topic, calls):
    echo.using(unique="a", delay=1000).enqueue("first")
    topic.send({"task": "echo", "args": ["second"], "unique": "a", "id": "mine"})
    drain(tasks)
    loser = tasks.result("default:0:1:mine")
    assert loser.state() == "delayed"
    tasks.queue().run_now((0, 0))
    drain(tasks)
    assert (loser.get(), calls) == ("first", ["first"])


def test_only_the_latest_debounced_job_runs(tasks, echo, calls):
    *earlier, latest = [echo.using(debounce="a").enqueue(number) for number in range(3)]
    other = echo.using(debounce="b").enqueue("other")
    drain(tasks)
    assert (latest.get(), other.get(), calls) == (2, "other", [2, "other"])
    assert [failure_of(result).state for result in earlier] == ["replaced", "replaced"]


def test_a_debounced_call_during_a_run_gets_another_run(tasks, echo, calls):
    @tasks.task
    def index(version):
        calls.append(version)
        if version == 1:
            index.using(debounce="a").enqueue(2)

    index.using(debounce="a").enqueue(1)
    drain(tasks)
    assert calls == [1, 2]


# -- deployment --
def test_the_first_worker_also_deploys_the_schedules_of_other_queues(tasks):
    tasks.task(name="mail")(lambda: None)
    tasks.task(name="report", queue="reports", cron="0 3 29 2 *")(lambda: None)
    drain(tasks, "default")
    assert tasks.client.schedule(f"{tasks.name}.periodic.report").get()["topic"] == f"{tasks.name}.reports"


def test_a_worker_without_tasks_names_the_likely_cause(tasks):
    with pytest.raises(ValueError, match="does its module import"):
        drain(tasks)


@pytest.mark.slow
def test_deploy_follows_the_code_but_a_worker_reverts_nothing(tasks, caplog, calls):
    def schedules():
        names = [name for name in tasks.client.schedules() if name.startswith(f"{tasks.name}.")]
        return {name.rpartition(".")[2]: tasks.client.schedule(name).get() for name in names}

    tasks.task(name="report", every=3600, priority=2)(lambda: calls.append("report"))
    tasks.task(name="old", cron="0 3 29 2 *", time_zone="Europe/Oslo")(lambda: None)
    drain(tasks)  # deploys
    drain(tasks)
    assert (schedules().keys(), "differs" in caplog.text) == ({"report", "old"}, False)
    assert schedules()["report"]["catch_up_ms"] == 0
    assert tasks.client.topic(tasks.queue().topic).info()["retention"]["keep_unfinished"]
    tasks.client.schedule(f"{tasks.name}.periodic.report").run()
    tasks.queue().limit(rate=1000)

    newer = Tasks(tasks.name, tasks.client)
    newer.task(name="report", every=7200)(lambda: None)
    newer.deploy("extra")
    drain(tasks)
    assert {name: schedule["every_ms"] for name, schedule in schedules().items()} == {"report": 7_200_000}
    assert (caplog.text.count("differs"), calls) == (2, ["report"])
    assert tasks.queue().info()["limits"]["rate"] == 1000
    assert tasks.queue("extra").info()["dead_letter"] == f"{tasks.name}.extra.dead"


def test_a_worker_completes_an_interrupted_deployment(tasks):
    tasks.task(lambda: None)
    tasks.client.topic(tasks.queue().topic).create(priorities=16)
    tasks.queue().limit(rate=1000)
    drain(tasks)
    assert tasks.queue().info()["max_attempts"] == 10_000


def test_deploy_keeps_a_retention_that_an_operator_has_shortened(tasks):
    tasks.task(lambda: None)
    tasks.deploy()
    topic = tasks.client.topic(tasks.queue().topic)
    topic.set_retention(ttl_ms=1000)
    tasks.deploy()
    assert topic.info()["retention"]["ttl_ms"] == 1000


def test_deploy_explains_a_topic_that_was_created_by_a_record(tasks):
    tasks.task(lambda: None)
    tasks.client.topic(tasks.queue().topic).send("early")
    with pytest.raises(Conflict, match="before `deploy`"):
        tasks.deploy()


@pytest.mark.slow
def test_if_one_queue_stops_all_do(tasks, echo):
    stop = tasks.task(queue="other")(lambda: sys.exit(3))
    tasks.deploy()
    stop.enqueue()
    with pytest.raises(SystemExit):
        run_worker(lambda: tasks.store, [], WorkerOptions(processes=False), signals=False)


# -- erasure --
@pytest.mark.slow
def test_a_task_can_erase_its_own_key(tasks):
    @tasks.task(retry_on=())
    def delete_account(user):
        tasks.erase(user, timeout=0)

    tasks.deploy()
    delete_account.using(key="ann").enqueue("ann")
    drain(tasks)
    assert list(tasks.queue().list_jobs("dead")) == []
    assert list(tasks.client.topic(tasks.queue().topic).read(skip_erased=True)) == []


@pytest.mark.slow
def test_erase_reaches_results_failures_and_running_jobs(tasks, echo, calls, monkeypatch):
    started, may_finish = threading.Event(), threading.Event()

    @tasks.task(retry_on=())
    def slow(secret):
        if not calls:
            raise KeyError(secret)
        started.set()
        assert may_finish.wait(HANG_S)
        return secret

    slow.using(key="ann").enqueue("secret")
    drain(tasks)
    finished = echo.using(key="ann", priority=4).enqueue("secret")
    kept = echo.using(key="bob").enqueue("kept")
    drain(tasks)
    assert finished.get() == "secret"
    tasks.queue().redrive()  # a read by key does not find the copy
    echo.using(key="ann", delay=1000).enqueue("secret")
    similar = echo.using(key="an", delay=1000).enqueue()

    with ThreadPoolExecutor(1) as thread:
        worker = thread.submit(drain, tasks)
        assert started.wait(HANG_S)
        with pytest.raises(TimeoutError, match="nothing was erased"):
            tasks.erase("ann", timeout=0)
        monkeypatch.setattr(erasing, "time", SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: may_finish.set()))
        monkeypatch.setattr(erasing, "MAX_STORED_KEYS", 2)
        tasks.erase("ann")
        assert may_finish.is_set()
        worker.result()

    assert similar.state() == "delayed"
    assert [entry.json()["value"] for entry in tasks.client.kv(f"{tasks.name}.results").items()] == [kept.get()]
    for name in (f"{tasks.name}.default", f"{tasks.name}.default.dead"):
        assert [record for record in tasks.client.topic(name).read() if b"secret" in record.value] == []
    assert [job for job in tasks.queue().list_jobs("dead") if "secret" in (job.reason or "")] == []


# -- async code --
@pytest.mark.slow
def test_async_tasks_share_a_loop_and_are_cancelled_at_their_timeout(tasks, echo, caplog):
    cancelled = threading.Event()

    @tasks.task
    async def loop_id():
        return id(asyncio.get_running_loop())

    @tasks.task(timeout=0.05, max_attempts=1)
    async def hang():
        try:
            await asyncio.sleep(600)
        finally:
            cancelled.set()

    hung = hang.enqueue()
    results = [loop_id.enqueue() for _ in range(4)]
    drain(tasks, concurrency=3)
    assert len({result.get() for result in results}) == 1
    assert "TimeoutError" in failure_of(hung).reason
    assert cancelled.wait(HANG_S)
    assert "cannot be stopped" not in caplog.text


@pytest.mark.slow
def test_an_async_task_that_outlasts_its_cancellation_is_reported(tasks, caplog, monkeypatch):
    monkeypatch.setattr("ayder.client.tasks.calls.CLEANUP_TIMEOUT_S", 0.01)
    may_end = threading.Event()

    @tasks.task(timeout=0.05, max_attempts=1)
    async def block():
        may_end.wait(HANG_S)

    tasks.deploy()
    block.enqueue()
    drain(tasks)
    may_end.set()
    assert "after it was cancelled" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("run", [lambda main: asyncio.run(main()), trio.run], ids=["asyncio", "trio"])
def test_an_async_application_enqueues_and_runs_tasks_in_its_own_loop(tasks, echo, ayder_node, run):
    @tasks.task
    async def thread_id():
        return threading.get_ident()

    async def main():
        cancelled = await echo.aenqueue(0)
        assert (await cancelled.acancel(), await cancelled.astate()) == (True, "finished")
        async with AsyncClient(ayder_node.url, token=ayder_node.token) as client, anyio.create_task_group() as group:
            group.start_soon(tasks.arun, client)
            assert await (await thread_id.using(unique="a").aenqueue()).aget() == threading.get_ident()
            assert await (await echo.aenqueue("blocking")).aget() == "blocking"
            await client.close()

    run(main)


def test_invalid_arguments_are_rejected_even_if_the_unique_name_is_taken(echo):
    unique = echo.using(unique="a")
    unique.enqueue(1)
    with pytest.raises(TypeError):
        unique.enqueue({1})


@pytest.mark.slow
def test_a_worker_in_an_event_loop_skips_unknown_and_replaced_jobs(tasks, echo, topic, calls, ayder_node, caplog):
    topic.send({"task": "unknown"}, priority=0)
    _, latest = [echo.using(debounce="a").enqueue(number) for number in (1, 2)]

    async def main():
        async with AsyncClient(ayder_node.url, token=ayder_node.token) as client:
            worker = asyncio.create_task(tasks.arun(client))
            await latest.aget(120)
        await worker

    asyncio.run(main())
    assert calls == [2]
    assert "failed in attempt" not in caplog.text


@pytest.mark.slow
def test_with_keep_result_0_a_replaced_job_stores_nothing(tasks):
    task = tasks.task(keep_result=0)(lambda: None).using(debounce="a")
    tasks.deploy()
    results = [task.enqueue(), task.enqueue()]
    drain(tasks)
    assert [result.state() for result in results] == ["finished", "finished"]


@pytest.mark.slow
def test_a_copy_of_a_unique_job_does_not_write_the_result_that_they_share(tasks, echo, topic):
    echo.using(unique="a", delay=1000).enqueue(1)
    (record,) = topic.read()
    topic.send(record.value, priority=0)
    drain(tasks)
    assert list(tasks.client.kv(f"{tasks.name}.results").items()) == []


def test_a_task_that_returns_a_generator_has_not_succeeded(tasks):
    task = tasks.task(keep_result=0, max_attempts=1)(lambda: (number for number in range(3)))
    tasks.deploy()
    result = task.enqueue()
    drain(tasks)
    assert result.state() == "dead"


def test_the_value_of_a_task_that_has_released_its_job_is_ignored(tasks):
    @tasks.task
    def postponed():
        current_job().release(1000)
        return object()

    tasks.deploy()
    result = postponed.enqueue()
    drain(tasks)
    assert result.state() == "delayed"


def test_a_duplicate_without_an_id_is_finished(tasks, echo, topic):
    echo.using(unique="a", delay=1000).enqueue(1)
    topic.send({"task": "echo", "args": [2], "unique": "a"}, priority=0)
    drain(tasks)
    assert tasks.queue().get_job((0, 1)).state == "finished"


@pytest.mark.parametrize("options", [{}, {"unique": "a"}, {"debounce": "a"}], ids=str)
def test_a_mock_can_replace_the_client(options):
    client = MagicMock(spec=Client)
    client.kv().get.return_value = None
    Tasks("shop", client).task(name="charge")(lambda order: None).using(**options).enqueue(7)
    (send,) = [call for call in client.mock_calls if call[0].endswith(".send")]
    assert b'"args":[7]' in send.args[-1]


@pytest.mark.parametrize("attribute", ["label", "tenant", "outcome", "started_at", "is_skipped", "error_type"])
def test_a_task_can_keep_attributes_of_its_own_on_its_job(tasks, attribute, caplog):
    @tasks.task(name="note", backoff=[0])
    def note():
        job = current_job()
        setattr(job, attribute, "mine")
        assert job.attempt == 2
        return getattr(job, attribute)

    tasks.deploy()
    result = note.enqueue()
    drain(tasks)
    assert result.get(0) == "mine"
    assert f"note (job 0:0 of topic {tasks.name}.default) failed" in caplog.text
