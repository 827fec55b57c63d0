"""Decides what is a problem in the status of an application.

The console's ``task_problems.js`` has the same rules. When you change one, change both, and add a row to the table of incidents
in ``tests/system/console/task_incidents.py``, which runs through both.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from ayder.client.tasks.inspection.jobs import Document
from ayder.client.tasks.inspection.samples import Sample
from ayder.client.tasks.statistics.stored import OUTCOMES, UNKNOWN_TASKS

CHECKED_KINDS = ("no_worker", "periodic_dead", "periodic_unreadable")
"""The kinds of problem for which ``status --check`` fails."""
PARTS_BY_TASK = ("tasks", "backlog", "periodic", "dead_jobs")
FAILING_SHARE = 0.1
"""The share of failed attempts at which a task is failing, even if its last one succeeded."""
IDLE_LAG_S = 5
STALLED_MS = 600_000
"""For how long no slot may become free while a job waits, or twice the usual duration of the queue's tasks if that is longer."""
OVERRUN_OCCURRENCES = 10
RECENTLY_POSTPONED_MS = 600_000
"""Twice the longest postponement, so that a job which still cannot run is postponed again within it."""
RETAINING = "retaining"
"""A node's warning that is no problem here, because any long delay or wait for an event causes it."""
NO_SPACE_WARNINGS = ("the KV store is full", "KV puts can only reuse", "the disk is full")
"""Parts of the warnings of ``/ready`` while results cannot be stored. Nor can statistics, so those do not show it."""


def find_problems(status: Document, samples: Sequence[Sample], node_warnings: Sequence[str], now_ms: float) -> list[Document]:
    """Return each problem's ``kind`` and ``message``, with its ``queue`` or ``task`` if it has one."""
    unfinished = [sample for sample in samples if sample.state != "dead"]
    unknown_tasks = list(_unknown_tasks(unfinished, status["workers"]))
    return [
        *_lack_of_space(node_warnings),
        *_queue_problems(status["queues"], status["workers"]),
        *_stalled_queues(status["queues"], status["tasks"]),
        *_unreadable_parts(status, samples),
        *_periodic_problems(status["periodic"]),
        *_failing_tasks(status),
        *_expiring_tasks(status["tasks"]),
        *_postponed_tasks(status, unfinished, now_ms, has_unknown_tasks=bool(unknown_tasks)),
        *unknown_tasks,
    ]


def passes_check(statuses: Sequence[Document], task: str | None, *, strict: bool) -> bool:
    kinds = {problem["kind"] for status in statuses for problem in status["problems"]}
    if strict:
        # Neither a misspelt task nor a token that sees no application may pass forever.
        has_subject = any(task is None or _knows_task(status, task) for status in statuses)
        return has_subject and not kinds
    return kinds.isdisjoint(CHECKED_KINDS)


def _knows_task(status: Document, task: str) -> bool:
    is_recorded = any(item["task"] == task for part in PARTS_BY_TASK for item in status[part])
    return is_recorded or any(task in worker["tasks"] for worker in status["workers"])


def _lack_of_space(node_warnings: Sequence[str]) -> Iterator[Document]:
    warnings = [warning for warning in node_warnings if any(part in warning for part in NO_SPACE_WARNINGS)]
    if warnings:
        yield {"kind": "no_space", "message": f"workflows wait, and results are not stored: {warnings[0]}"}


def _stalled_queues(queues: Sequence[Document], tasks: Sequence[Document]) -> Iterator[Document]:
    """A worker asks for a job as soon as it has a free slot. A node lists one that has not asked only while it holds a job."""
    for queue in queues:
        name = queue["queue"]
        if queue["paused"] or queue["limited"] or not queue["recent_workers"]:
            continue
        its_tasks = [task for task in tasks if name in task["queues"] and not task["is_workflow"]]
        usual_ms = max((task["duration_p95_ms"] or 0 for task in its_tasks), default=0)
        busy_ms = min(worker["polled_ms_ago"] for worker in queue["recent_workers"])
        if busy_ms >= max(STALLED_MS, 2 * usual_ms) and queue["lag_seconds"] * 1000 >= STALLED_MS:
            message = f"queue {name} has due jobs, but no slot has become free for {busy_ms // 60_000:,} minutes"
            yield {"kind": "stalled", "queue": name, "message": message}


def _queue_problems(queues: Sequence[Document], workers: Sequence[Document]) -> Iterator[Document]:
    for queue in queues:
        name = queue["queue"]
        for problem in queue["problems"]:
            if problem["kind"] != RETAINING:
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


def _unreadable_parts(status: Document, samples: Sequence[Sample]) -> Iterator[Document]:
    if status["periodic"] and not status["has_statistics"]:
        yield {"kind": "periodic_unreadable", "message": "this token cannot see whether the periodic tasks succeed"}
    elif not status["has_statistics"] or any(sample.is_forbidden for sample in samples):
        yield {"kind": "unreadable", "message": "this token cannot see every problem"}


def _periodic_problems(periodic: Sequence[Document]) -> Iterator[Document]:
    for item in periodic:
        task = item["task"]
        run = item["last_run"]
        if _has_died(item):
            cause = f" with {run['exception']}" if run["exception"] else ""
            yield {"kind": "periodic_dead", "task": task, "message": f"periodic task {task} died{cause} in its last run"}
        if item["problem"]:
            yield {"kind": "cannot_fire", "task": task, "message": f"periodic task {task} cannot fire: {item['problem']}"}

        current = item["current_run"]
        if current and current["occurrences_since"] >= OVERRUN_OCCURRENCES:
            occurrences = f"at least {current['occurrences_since']:,} more occurrences"
            message = f"periodic task {task} has not finished job {current['job']} after {occurrences}"
            yield {"kind": "periodic_overrun", "task": task, "message": message}


def _has_died(periodic: Document) -> bool:
    return periodic["last_run"] is not None and periodic["last_run"]["outcome"] == "dead"


def _failing_tasks(status: Document) -> Iterator[Document]:
    reported = {item["task"] for item in status["periodic"] if _has_died(item)}
    for task in status["tasks"]:
        name = task["task"]
        attempts = sum(task[outcome] for outcome in OUTCOMES)
        failures = attempts - task["succeeded"]
        last_has_failed = (task["last_failure_ms"] or 0) > (task["last_success_ms"] or 0)
        fails_often = failures > 0 and failures / attempts >= FAILING_SHARE
        if name not in reported and (last_has_failed or fails_often):
            reported.add(name)
            message = _failing_message(task, failures, attempts)
            yield {"kind": "failing", "task": name, "message": message}

    for name in dict.fromkeys(group["task"] for group in status["dead_jobs"]):
        if name not in reported:
            message = "some dead jobs name no task" if name is None else f"task {name} has dead jobs"
            yield {"kind": "dead_jobs", "task": name, "message": message}


def _failing_message(task: Document, failures: int, attempts: int) -> str:
    name = task["task"]
    exception = task["last_exception"]
    share = f"failed in {failures:,} of {_counted(attempts, 'attempt')}"
    has_recovered = (task["last_success_ms"] or 0) > (task["last_failure_ms"] or 0)
    if has_recovered:
        return f"task {name} succeeded in its last attempt, but {share}" + (f" ({exception})" if exception else "")
    return f"task {name} {share}" + (f", most recently with {exception}" if exception else "")


def _expiring_tasks(tasks: Sequence[Document]) -> Iterator[Document]:
    for task in tasks:
        expired = task["skipped"].get("expired", 0)
        ended = expired + task["succeeded"] + task["dead"]
        expires_often = expired > 0 and expired / ended >= FAILING_SHARE
        if expires_often and not task["is_workflow"]:  # a workflow that expires is dead, and so is reported already
            message = f"task {task['task']} had {expired:,} of {_counted(ended, 'job')} expire without running"
            yield {"kind": "expiring", "task": task["task"], "message": message}


def _postponed_tasks(
    status: Document, unfinished: Sequence[Sample], now_ms: float, *, has_unknown_tasks: bool
) -> Iterator[Document]:
    """A recent postponement is a problem, unless the samples show that its job has ended since."""
    tasks_with_jobs = {job["task"] for sample in unfinished for job in sample.jobs}
    known_tasks = {task["task"] for task in status["tasks"] if task["queues"]}
    known_tasks.update(task for worker in status["workers"] for task in worker["tasks"])
    if tasks_with_jobs - known_tasks - {None}:
        tasks_with_jobs.add(UNKNOWN_TASKS)

    partial_queues = {sample.queue for sample in unfinished if sample.is_partial}
    for task in status["tasks"]:
        if task["task"] == UNKNOWN_TASKS and has_unknown_tasks:  # those are reported by name
            continue
        is_recent = (task["last_postponed_ms"] or 0) > now_ms - RECENTLY_POSTPONED_MS
        may_be_missed = any(queue in task["queues"] or not task["queues"] for queue in partial_queues)
        if is_recent and (task["task"] in tasks_with_jobs or may_be_missed):
            message = f"workers postpone jobs of task {task['task']} ({', '.join(sorted(task['postponed']))})"
            yield {"kind": "postponed", "task": task["task"], "message": message}


def _unknown_tasks(unfinished: Sequence[Sample], workers: Sequence[Document]) -> Iterator[Document]:
    partial_queues = {sample.queue for sample in unfinished if sample.is_partial}
    counts = Counter((sample.queue, job["task"]) for sample in unfinished for job in sample.jobs if job["task"] is not None)
    for (queue, task), count in counts.most_common():
        its_workers = [worker for worker in workers if queue in worker["queues"]]
        if its_workers and not any(task in worker["tasks"] for worker in its_workers):
            bound = "at least " if queue in partial_queues else ""
            message = f"no worker knows task {task}, which has {bound}{_counted(count, 'job')} in queue {queue}"
            yield {"kind": "unknown_task", "task": task, "queue": queue, "message": message}


def _counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
