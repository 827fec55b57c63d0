"""What a ``Recorder`` stores, compared with plain lists of the attempts that it was given."""

import json
import math
import random
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from ayder.client import Conflict, Forbidden, OutcomeUnknown, Unavailable
from ayder.client.kv import Keys
from ayder.client.requests.retry_policy import RetryPolicy
from ayder.client.tasks.statistics import Recorder, read_statistics, stored
from tests.client.tasks.workers import drain

HOUR_S = 3600
NOON = 1_798_632_000
REPORT_KEY = "v1/hour/1798632000864"


class Clock:
    def __init__(self, now=NOON):
        self.now = now

    def __call__(self):
        return self.now


@pytest.fixture
def store(tasks, monkeypatch):
    monkeypatch.setattr("ayder.client.tasks.statistics.recorder.STOP_TIMEOUT_S", 60)  # for a busy machine
    for name in ("charge", "report"):
        tasks.task(name=name)(lambda: None)
    return tasks.store


@pytest.fixture
def keys(store):
    return store.client.kv(f"{store.name}.statistics")


def recorder_of(store, clock=None):
    return Recorder(store, ["default"], 4, clock=clock or Clock())


def read(store, now=NOON):
    return read_statistics(store, clock=Clock(now))


def succeed(recorder, task="charge"):
    recorder.record(task, "default", "succeeded", 0.1, 0.1)


def end_periodic_run(recorder, outcome):
    recorder.record("report", "default", outcome, 0, 0, None if outcome == "succeeded" else "KeyError", is_periodic=True)


@pytest.mark.parametrize("percent", [50, 95])
@pytest.mark.parametrize("count", [1, 2, 19, 20, 21, 1000])
def test_percentiles_are_within_a_tenth(percent, count):
    rng = random.Random(count)
    times = sorted(10 ** rng.uniform(-1, 6) for _ in range(count))
    exact_s = times[math.ceil(count * percent / 100) - 1]
    assert stored.percentile_ms(Counter(map(stored.bucket_of, times)), percent) == pytest.approx(exact_s * 1000, rel=0.1)


@pytest.mark.parametrize(("seconds", "bucket"), [(-5, 0), (0, 0), (math.nan, 0), (1.024, 40), (1e30, 128), (math.inf, 128)])
def test_any_time_has_a_bucket(seconds, bucket):
    assert stored.bucket_of(seconds) == bucket


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_each_attempt_counts_once_despite_lost_requests_and_responses(store, monkeypatch, seed):
    rng, clock, execute = random.Random(seed), Clock(), RetryPolicy.execute
    faults = [None] * 9 + ["refused", "request", "response"]

    def unreliable_execute(policy, call):
        fault = rng.choice(faults)
        if fault is None:
            return (yield from execute(policy, call))
        if fault == "response":
            yield from execute(policy, call)
        raise Unavailable("down") if fault == "refused" else OutcomeUnknown("lost")

    recorders = [recorder_of(store, clock) for _ in range(3)]
    attempts = []
    monkeypatch.setattr(RetryPolicy, "execute", unreliable_execute)
    for number in range(60):
        clock.now += rng.choice([10, 600])
        outcome = rng.choice(stored.OUTCOMES)
        attempts.append((outcome, clock.now * 1000, f"Error{number}"))
        rng.choice(recorders).record("report", "default", outcome, 1, 2, f"Error{number}", is_periodic=True)
        rng.choice(recorders).write_if_due(clock.now)
    faults = [None]
    for recorder in recorders:
        recorder.write_if_due(clock.now + 60)

    statistics = read(store)
    figures = statistics.tasks["report"]
    failures = [attempt for attempt in attempts if attempt[0] != "succeeded"]
    assert figures.outcomes == Counter(outcome for outcome, _, _ in attempts)
    assert figures.duration.total() == len(attempts)
    assert (figures.last_failure_ms, figures.last_exception) == failures[-1][1:]
    assert figures.last_success_ms == max(at_ms for outcome, at_ms, _ in attempts if outcome == "succeeded")
    assert statistics.last_runs["report"] == [attempt for attempt in attempts if attempt[0] != "retried"][-1]


@pytest.mark.slow
def test_workers_that_come_and_go_leave_one_key(store, keys):
    with ExitStack() as stack:
        for _ in range(12):
            succeed(stack.enter_context(recorder_of(store)))
    assert [entry.key for entry in keys.items()] == [stored.hour_key(NOON * 1000, "charge")]
    assert read(store).tasks["charge"].outcomes == {"succeeded": 12}


@pytest.mark.slow
def test_writes_follow_time_and_not_jobs(store, keys):
    recorder = recorder_of(store)
    revision = keys.put("start", "")
    for job in range(3000):
        succeed(recorder)
        recorder.write_if_due(job / 100)
    changes = store.client.api("GET", f"/kv/{keys.namespace}?watch=1&since={revision}").json()["changes"]
    assert Counter(change["key"].split("/")[1] for change in changes) == {"hour": 3, "worker": 2}


def test_lifetimes(store, keys):
    recorder = recorder_of(store, Clock(NOON + HOUR_S / 2))
    end_periodic_run(recorder, "dead")
    recorder.write_if_due(0)
    hour, last_run, worker = keys.items()
    assert hour.expires_at.timestamp() - time.time() == pytest.approx(24.5 * HOUR_S, abs=60)
    assert last_run.expires_at is None
    assert worker.expires_at.timestamp() - time.time() < 70


def test_figures_that_are_over_a_day_old_are_not_written(store, keys):
    clock = Clock()
    recorder = recorder_of(store, clock)
    succeed(recorder)
    clock.now += 26 * HOUR_S
    recorder.write_if_due(0)
    assert list(keys.items("v1/hour/")) == []


def test_names_that_senders_invent_are_not_stored(store, keys):
    recorder = recorder_of(store)
    for number in range(100):
        recorder.record(f"invented{number}", "default", "dead", None, None, None, is_periodic=True)
    recorder.write_if_due(0)
    assert "invented" not in repr(list(keys.items()))
    assert read(store).tasks["(unknown)"].outcomes == {"dead": 100}


def test_a_key_has_a_limited_number_of_tasks(store, monkeypatch):
    monkeypatch.setattr(stored, "MAX_TASKS", 1)
    monkeypatch.setattr(stored, "KEYS_PER_HOUR", 1)
    recorder = recorder_of(store)
    succeed(recorder, "charge")
    succeed(recorder, "report")
    recorder.write_if_due(0)
    assert list(read(store).tasks) == ["charge", "(other)"]


def test_a_clock_that_is_ahead_does_not_hide_later_periodic_runs(store):
    for now, outcome in [(NOON + 1000 * HOUR_S, "succeeded"), (NOON, "dead")]:
        recorder = recorder_of(store, Clock(now))
        end_periodic_run(recorder, outcome)
        recorder.write_if_due(0)
    assert read(store).last_runs["report"].outcome == "dead"


@pytest.mark.parametrize("value", [b"\xff", "[]", '{"tasks":{"report":{"queues":7}},"outcome":1,"queues":"x"}'])
def test_malformed_values_are_skipped_and_replaced(store, keys, value):
    for key in (REPORT_KEY, "v1/periodic/report", "v1/worker/w"):
        keys.put(key, value)
    assert read(store) == stored.Statistics()

    recorder = recorder_of(store)
    end_periodic_run(recorder, "dead")
    recorder.write_if_due(0)
    assert read(store).tasks["report"].outcomes == {"dead": 1}


def test_a_missing_scope_is_reported_once_and_can_be_granted_later(store, monkeypatch, caplog):
    def forbidden(*_args, **_options):
        raise Forbidden("no scope", status=403)

    recorder = recorder_of(store)
    with monkeypatch.context() as patch:
        patch.setattr(Keys, "put", forbidden)
        for hour in range(3):
            succeed(recorder)
            recorder.write_if_due(hour * HOUR_S)
    recorder.write_if_due(3 * HOUR_S)
    assert caplog.text.count(f"kv:{store.name}.*") == 1
    assert f"{store.name}.statistics" in caplog.text
    assert read(store).tasks["charge"].outcomes == {"succeeded": 3}


def test_figures_that_keep_conflicting_are_left_for_the_next_write(store, requests, monkeypatch):
    monkeypatch.setattr("ayder.client.tasks.statistics.writer._MAX_CONFLICT_PAUSE_S", 0)
    requests.fail(b"v1/hour/", Conflict("another worker was first"), times=25)
    recorder = recorder_of(store)
    succeed(recorder)
    recorder.write_if_due(0)
    assert read(store).tasks == {}
    recorder.write_if_due(HOUR_S)
    assert read(store).tasks["charge"].outcomes == {"succeeded": 1}


def test_a_job_that_dies_without_running_has_no_duration(tasks, store):
    tasks.deploy()
    tasks.client.topic(tasks.queue().topic).send("not a task")
    drain(tasks, statistics=True)
    (figures,) = read_statistics(store).tasks.values()
    assert figures.outcomes == {"dead": 1}
    assert not figures.duration


@pytest.mark.slow
@pytest.mark.parametrize(("action", "outcome"), [("enqueue", "dead"), ("redrive", "succeeded"), ("run now", "succeeded")])
def test_only_the_jobs_of_its_schedule_change_the_last_run_of_a_periodic_task(tasks, store, action, outcome):
    divisors = [0, 1]
    sync = tasks.task(name="sync", cron="0 3 29 2 *", max_attempts=1)(lambda: 1 / divisors.pop(0))
    schedule = tasks.client.schedule(f"{tasks.name}.periodic.sync")
    actions = {"enqueue": sync.enqueue, "redrive": tasks.queue().redrive, "run now": schedule.run}
    tasks.deploy()
    schedule.run()
    drain(tasks, statistics=True)

    actions[action]()
    drain(tasks, statistics=True)
    assert divisors == []
    assert read_statistics(store).last_runs["sync"].outcome == outcome


VERSION_1 = {
    "v1/hour/1798632000000": (
        '{"tasks":{"report":{"queues":["default"],"is_workflow":false,'
        '"succeeded":1,"retried":0,"dead":1,"duration":{"27":1,"0":1},'
        '"wait":{"27":1,"0":1},"last_success_ms":1798632000000,"last_failure_ms":1798632000000,"last_exception":"KeyError"}}}'
    ),
    "v1/periodic/report": '{"outcome":"dead","at_ms":1798632000000,"exception":"KeyError"}',
    "v1/worker/web-1": '{"queues":["default"],"slots":4,"tasks":["charge","report"],"started_ms":1798632000000}',
}
"""As release 0.8.0 stores it. Do not change it."""


def test_version_1_is_written(store, keys):
    recorder = recorder_of(store)
    succeed(recorder, "report")
    end_periodic_run(recorder, "dead")
    recorder.write_if_due(0)
    assert [entry.json() for entry in keys.items()] == [json.loads(value) for value in VERSION_1.values()]


def test_version_1_is_read(store, keys):
    for key, value in VERSION_1.items():
        keys.put(key, value)
    statistics = read(store)
    assert stored.percentile_ms(statistics.tasks["report"].duration, 95) == 108
    assert statistics.last_runs == {"report": ("dead", NOON * 1000, "KeyError")}
    assert statistics.workers == {"web-1": (["default"], 4, ["charge", "report"], NOON * 1000)}


@pytest.mark.parametrize("key", [f"v1/hour/{NOON}000", REPORT_KEY])
def test_an_old_hour_is_ignored_even_if_it_has_not_expired(store, keys, key):
    keys.put(key, VERSION_1[f"v1/hour/{NOON}000"])
    assert list(read(store, NOON + 25 * HOUR_S - 1).tasks) == ["report"]
    assert list(read(store, NOON + 25 * HOUR_S).tasks) == []


@pytest.mark.parametrize(("valid", "invalid"), [('"dead":1', '"dead":-1'), ('"27"', '"9999"')], ids=["count", "bucket"])
def test_an_hour_with_a_number_out_of_range_is_skipped(store, keys, valid, invalid):
    key = f"v1/hour/{NOON}000"
    keys.put(key, VERSION_1[key].replace(valid, invalid))
    assert read(store).tasks == {}


NOT_RUN = (
    '{"tasks":{"report":{"queues":["default"],"is_workflow":false,"succeeded":0,"retried":0,"dead":0,"duration":{},"wait":{},'
    '"last_success_ms":null,"last_failure_ms":null,"last_exception":null,'
    '"skipped":{"expired":2},"postponed":{"bad_arguments":2},"last_postponed_ms":1798632000000}}}'
)
"""As release 0.9.0 stores it. Do not change it."""


def test_jobs_that_were_not_run_are_added_up(store, keys):
    for recorder in (recorder_of(store), recorder_of(store)):
        recorder.record_not_run("report", "default", "expired", is_postponed=False)
        recorder.record_not_run("report", "default", "bad_arguments", is_postponed=True)
        recorder.write_if_due(0)
    assert keys.get(REPORT_KEY).text == NOT_RUN


@pytest.mark.slow
def test_a_worker_writes_only_the_tasks_that_it_has_run(tasks, store, requests):
    names = [tasks.task(name=f"job{number}")(lambda: None).name for number in range(300)]
    recorder = recorder_of(store)
    for name in names:
        succeed(recorder, name)
    recorder.write_if_due(0)
    assert sum(b"/transaction" in request for request in requests.sent) == 3

    requests.sent.clear()
    for name in names[:2]:
        succeed(recorder, name)
    recorder.write_if_due(10)
    assert sum(map(len, requests.sent)) < 2000
    assert {name: figures.outcomes["succeeded"] for name, figures in read(store).tasks.items()} == Counter(names + names[:2])


def test_a_worker_that_loses_a_race_overwrites_nothing(store, requests, monkeypatch):
    monkeypatch.setattr("ayder.client.tasks.statistics.writer._MAX_CONFLICT_PAUSE_S", 0)
    slow, fast = recorder_of(store), recorder_of(store)
    succeed(slow, "charge")
    succeed(slow, "report")
    succeed(fast, "report")
    requests.before(b"/transaction", lambda: fast.write_if_due(0))
    slow.write_if_due(0)
    assert {name: figures.outcomes["succeeded"] for name, figures in read(store).tasks.items()} == {"charge": 1, "report": 2}
