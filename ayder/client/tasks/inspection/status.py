"""Collects the status of an application as a JSON document, and finds its problems. ``report.py`` formats it.

The number of requests follows the number of queues. Of the jobs in each state, only the first page is examined.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ayder.client.errors import Forbidden
from ayder.client.tasks.inspection.discovery import deployed_queues, periodic_schedules
from ayder.client.tasks.inspection.jobs import Document, sample_jobs
from ayder.client.tasks.statistics.stored import OUTCOMES, Figures, Statistics, percentile_ms, read_statistics
from ayder.client.tasks.store import Store

CHECKED_KINDS = ("no_worker", "periodic_dead", "periodic_unreadable")
"""The kinds of problem for which ``status --check`` fails."""
FAILING_SHARE = 0.1
"""The share of failed attempts at which a task is failing, even if its last one succeeded."""
IDLE_LAG_S = 5


def read_status(store: Store, task: str | None = None) -> Document:
    """Return the status of an application, or the part that concerns one task. Raises ``NotFound`` if it is not deployed."""
    notes = []
    queues = [_read_queue(store, name) for name in deployed_queues(store)]
    try:
        statistics, has_statistics = read_statistics(store), True
    except Forbidden:
        statistics, has_statistics = Statistics(), False
        notes.append(f"statistics and workers are missing, because the token lacks kv:{store.name}.*")

    jobs = [job for queue in queues for job in _read_jobs(store, queue, notes)]
    schedules = periodic_schedules(store)
    status: Document = {
        "application": store.name,
        "tasks": _tasks(statistics, jobs),
        "queues": queues,
        "periodic": [_periodic(name, schedule, statistics) for name, schedule in schedules.items()],
        "dead_jobs": _dead_groups(jobs),
        "workers": [{"worker": name, **worker._asdict()} for name, worker in statistics.workers.items()],
        "notes": notes,
    }
    status["problems"] = [
        *_queue_problems(queues, status["workers"]),
        *_periodic_problems(status["periodic"], has_statistics=has_statistics),
        *_failing_tasks(status),
        *_unknown_tasks(jobs, status["workers"]),
    ]
    if task is not None:
        for part in ("tasks", "periodic", "dead_jobs", "problems"):
            status[part] = [item for item in status[part] if item.get("task", task) == task]
        if not (status["tasks"] or status["periodic"] or status["dead_jobs"]):
            notes.append(f"nothing is recorded for a task named {task}")
    return status


def passes_check(status: Document) -> bool:
    return not any(problem["kind"] in CHECKED_KINDS for problem in status["problems"])


def _read_queue(store: Store, name: str) -> Document:
    fields = store.client.api("GET", store.queue(name).path, parameters={"states": 1, "limit": 1}).json()
    states = fields.get("states", {})
    # In a long backlog, the unchecked jobs count as waiting although they may be delayed.
    has_waiting_jobs = states.get("waiting", 0) > states.get("unchecked", 0)
    return {
        "queue": name,
        **{state: states.get(state) for state in ("waiting", "delayed", "leased", "retrying")},
        "dead": fields["dead_letters"],
        "has_due_jobs": bool(has_waiting_jobs or fields["due"] or fields["lag_seconds"]),
        **{field: fields.get(field) for field in ("lag_seconds", "paused", "limited", "recent_workers")},
        "problems": fields.get("problems", []),
    }


def _read_jobs(store: Store, queue: Document, notes: list[str]) -> Iterator[Document]:
    name = queue["queue"]
    for state in ("waiting", "delayed", "leased", "retrying", "dead"):
        if queue[state] == 0:
            continue
        try:
            jobs = sample_jobs(store, name, state)
        except Forbidden:
            notes.append(f"the {state} jobs of queue {name} were not examined, because the token lacks read:{store.name}.*")
            continue
        if not jobs.is_complete:
            notes.append(f"only {len(jobs.jobs):,} of the {state} jobs of queue {name} were examined")
        yield from jobs.jobs


def _tasks(statistics: Statistics, jobs: Sequence[Document]) -> list[Document]:
    running_ms: dict[str, int] = {}
    for job in jobs:
        if job["task"] is not None and "running_ms" in job:
            running_ms[job["task"]] = max(running_ms.get(job["task"], 0), job["running_ms"])

    tasks = []
    for name in sorted({*statistics.tasks, *running_ms}):
        figures = statistics.tasks.get(name, Figures())
        task = {"task": name, **figures.to_json(), "running_ms": running_ms.get(name)}
        for measure in ("duration", "wait"):
            histogram = task.pop(measure)
            task |= {f"{measure}_p{percent}_ms": percentile_ms(histogram, percent) for percent in (50, 95)}
        tasks.append(task)
    return tasks


def _periodic(task: str, schedule: Mapping[str, Any], statistics: Statistics) -> Document:
    run = statistics.last_runs.get(task)
    return {"task": task, "last_run": run and run._asdict(), "next_at_ms": schedule["next_at_ms"], "problem": schedule["problem"]}


def _dead_groups(jobs: Sequence[Document]) -> list[Document]:
    """Group the dead jobs by task and by the start of the reason, which is the exception's type if there was one."""
    groups: dict[tuple[str | None, str], list[Document]] = {}
    for job in jobs:
        if job["state"] == "dead":
            cause = (job.get("reason") or "").partition(":")[0]
            groups.setdefault((job["task"], cause), []).append(job)

    summaries = []
    for members in sorted(groups.values(), key=len, reverse=True):
        example = members[-1]
        summaries.append({"task": example["task"], "count": len(members), "job": example["job"], "reason": example.get("reason")})
    return summaries


def _queue_problems(queues: Sequence[Document], workers: Sequence[Document]) -> Iterator[Document]:
    for queue in queues:
        name = queue["queue"]
        for problem in queue["problems"]:
            yield {"kind": problem["kind"], "queue": name, "message": f"queue {name}: {problem['message']}"}
        if queue["paused"] or not queue["has_due_jobs"]:
            continue

        has_live_worker = any(name in worker["queues"] for worker in workers)
        is_idle = not queue["leased"] and not queue["limited"] and queue["lag_seconds"] >= IDLE_LAG_S
        if not queue["recent_workers"]:
            yield {"kind": "no_worker", "queue": name, "message": f"queue {name} has due jobs, but no worker"}
        elif is_idle and not has_live_worker:
            message = f"queue {name} has due jobs, and its workers seem to have stopped in the last 5 minutes"
            yield {"kind": "worker_stopped", "queue": name, "message": message}


def _periodic_problems(periodic: Sequence[Document], *, has_statistics: bool) -> Iterator[Document]:
    if periodic and not has_statistics:
        yield {"kind": "periodic_unreadable", "message": "this token cannot see whether the periodic tasks succeed"}
    for item in periodic:
        task, run = item["task"], item["last_run"]
        if _has_died(item):
            cause = f" with {run['exception']}" if run["exception"] else ""
            yield {"kind": "periodic_dead", "task": task, "message": f"periodic task {task} died{cause} in its last run"}
        if item["problem"]:
            yield {"kind": "cannot_fire", "task": task, "message": f"periodic task {task} cannot fire: {item['problem']}"}


def _has_died(periodic: Document) -> bool:
    return periodic["last_run"] is not None and periodic["last_run"]["outcome"] == "dead"


def _failing_tasks(status: Document) -> Iterator[Document]:
    reported = {item["task"] for item in status["periodic"] if _has_died(item)}
    for task in status["tasks"]:
        name = task["task"]
        attempts = sum(task[outcome] for outcome in OUTCOMES)
        failures = attempts - task["succeeded"]
        last_has_failed = (task["last_failure_ms"] or 0) > (task["last_success_ms"] or 0)
        fails_often = failures > 0 and failures >= attempts * FAILING_SHARE
        if name not in reported and (last_has_failed or fails_often):
            reported.add(name)
            message = _failing_message(task, failures, attempts)
            yield {"kind": "failing", "task": name, "message": message}

    for name in dict.fromkeys(group["task"] for group in status["dead_jobs"]):
        if name not in reported:
            message = "some dead jobs name no task" if name is None else f"task {name} has dead jobs"
            yield {"kind": "dead_jobs", "task": name, "message": message}


def _failing_message(task: Document, failures: int, attempts: int) -> str:
    name, exception = task["task"], task["last_exception"]
    share = f"failed in {failures:,} of {_counted(attempts, 'attempt')}"
    has_recovered = (task["last_success_ms"] or 0) > (task["last_failure_ms"] or 0)
    if has_recovered:
        return f"task {name} succeeded in its last attempt, but {share}" + (f" ({exception})" if exception else "")
    return f"task {name} {share}" + (f", most recently with {exception}" if exception else "")


def _unknown_tasks(jobs: Sequence[Document], workers: Sequence[Document]) -> Iterator[Document]:
    counts = Counter((job["queue"], job["task"]) for job in jobs if job["state"] != "dead" and job["task"] is not None)
    for (queue, task), count in counts.most_common():
        its_workers = [worker for worker in workers if queue in worker["queues"]]
        if its_workers and not any(task in worker["tasks"] for worker in its_workers):
            message = f"no worker knows task {task}, which has {_counted(count, 'job')} in queue {queue}"
            yield {"kind": "unknown_task", "task": task, "queue": queue, "message": message}


def _counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
