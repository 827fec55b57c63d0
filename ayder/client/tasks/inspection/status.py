"""Collects the status of an application as a JSON document. ``report.py`` and ``prometheus.py`` format it."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ayder.client.errors import AyderError, Forbidden
from ayder.client.tasks.inspection.discovery import deployed_queues, periodic_schedules
from ayder.client.tasks.inspection.jobs import PAGE, Document
from ayder.client.tasks.inspection.periodic_runs import current_run, is_periodic_run
from ayder.client.tasks.inspection.problems import PARTS_BY_TASK, RETAINING, find_problems
from ayder.client.tasks.inspection.samples import Sample, read_samples
from ayder.client.tasks.statistics.stored import Figures, Statistics, percentile_ms, read_statistics
from ayder.client.tasks.store import Store

_BACKLOG_STATES = ("waiting", "retrying", "delayed")
_READY_TIMEOUT_S = 5


def read_status(store: Store, task: str | None = None) -> Document:
    """Return the status of an application, or the part that concerns one task. Raises ``NotFound`` if it is not deployed."""
    schedules = periodic_schedules(store)  # before the jobs, so that no later occurrence counts against a run that has ended
    queues = []
    samples = []
    for name in deployed_queues(store):
        info = store.client.api("GET", store.queue(name).path, parameters={"states": 1, "limit": PAGE}).json()
        queues.append(_queue(name, info))
        samples += read_samples(store, name, info, task)
    try:
        statistics = read_statistics(store)
        has_statistics = True
    except Forbidden:
        statistics = Statistics()
        has_statistics = False

    jobs = [job for sample in samples for job in sample.jobs]
    status: Document = {
        "application": store.name,
        "has_statistics": has_statistics,
        "tasks": _tasks(statistics, jobs),
        "queues": queues,
        "backlog": _backlog(samples),
        "periodic": list(_periodic(store, schedules, statistics, jobs)),
        "dead_jobs": _dead_groups([sample for sample in samples if sample.state == "dead"]),
        "workers": [{"worker": name, **worker._asdict()} for name, worker in statistics.workers.items()],
    }
    status["notes"] = [*_notes(status), *(_partial_note(store, sample) for sample in samples if sample.is_partial)]
    status["problems"] = find_problems(status, samples, _node_warnings(store), time.time() * 1000)
    if task is not None:
        for part in (*PARTS_BY_TASK, "problems"):
            status[part] = [item for item in status[part] if item.get("task", task) == task]
        if not any(status[part] for part in PARTS_BY_TASK):
            status["notes"].append(f"nothing is recorded for a task named {task}")
    return status


def _node_warnings(store: Store) -> list[str]:
    """A follower's warnings include the leader's. A proxy may hide ``/ready``, which must not cost the rest of the status."""
    try:
        return list(store.client.api("GET", "/ready", timeout=_READY_TIMEOUT_S).json()["warnings"])
    except (AyderError, ValueError, LookupError):
        return []


def _queue(name: str, fields: Mapping[str, Any]) -> Document:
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


def _tasks(statistics: Statistics, jobs: Sequence[Document]) -> list[Document]:
    running_ms: dict[str, int] = {}
    for job in jobs:
        if job["task"] is not None and "running_ms" in job:
            running_ms[job["task"]] = max(running_ms.get(job["task"], 0), job["running_ms"])

    tasks = []
    for name in sorted({*statistics.tasks, *running_ms}):
        figures = statistics.tasks.get(name, Figures())
        task = {"task": name, **figures.to_json(), "running_ms": running_ms.get(name)}
        task |= {"skipped": figures.skipped, "postponed": figures.postponed}
        task["last_postponed_ms"] = figures.last_postponed_ms or None
        for measure in ("duration", "wait"):
            histogram = task.pop(measure)
            task |= {f"{measure}_p{percent}_ms": percentile_ms(histogram, percent) for percent in (50, 95)}
        tasks.append(task)
    return tasks


def _backlog(samples: Sequence[Sample]) -> list[Document]:
    """Count the unfinished jobs that no worker holds, by queue, task and state. The most waiting jobs come first."""
    groups: list[Document] = [
        {"queue": sample.queue, "task": task, "state": state, "count": count, "is_partial": sample.is_partial}
        for sample in samples
        for (task, state), count in Counter((job["task"], job["state"]) for job in sample.jobs).items()
        if state in _BACKLOG_STATES
    ]
    return sorted(groups, key=lambda group: (_BACKLOG_STATES.index(group["state"]), -group["count"]))


def _periodic(
    store: Store, schedules: Mapping[str, Mapping[str, Any]], statistics: Statistics, jobs: Sequence[Document]
) -> Iterator[Document]:
    runs = [job for job in jobs if is_periodic_run(job)]
    for task, schedule in schedules.items():
        last_run = statistics.last_runs.get(task)
        yield {
            "task": task,
            "last_run": last_run and last_run._asdict(),
            "current_run": current_run(store, schedule, [job for job in runs if job["task"] == task]),
            "next_at_ms": schedule["next_at_ms"],
            "problem": schedule["problem"],
        }


def _dead_groups(samples: Sequence[Sample]) -> list[Document]:
    """Group the dead jobs by task and by the start of the reason, which is the exception's type if there was one."""
    groups: dict[tuple[str | None, str], list[Document]] = {}
    for sample in samples:
        for job in sample.jobs:
            cause = (job["reason"] or "").partition(":")[0]
            groups.setdefault((job["task"], cause), []).append(job)

    is_partial = any(sample.is_partial for sample in samples)  # a task can have jobs in any queue
    summaries = []
    for (task, _), jobs in sorted(groups.items(), key=lambda group: len(group[1]), reverse=True):
        newest = max(jobs, key=lambda job: (job["timestamp_ms"], job["offset"]))
        example = {"job": newest["job"], "reason": newest["reason"]}
        summaries.append({"task": task, "count": len(jobs), "is_partial": is_partial, **example})
    return summaries


def _notes(status: Document) -> Iterator[str]:
    if not status["has_statistics"]:
        yield f"statistics and workers are missing, because the token lacks kv:{status['application']}.*"
    for queue in status["queues"]:
        for problem in queue["problems"]:
            if problem["kind"] == RETAINING:
                yield f"queue {queue['queue']}: {problem['message']}"


def _partial_note(store: Store, sample: Sample) -> str:
    jobs = f"the {sample.state} jobs of queue {sample.queue}"
    if sample.is_forbidden:
        return f"{jobs} were not examined, because the token lacks read:{store.name}.*"
    return f"only {sample.examined:,} of {jobs} were examined"
