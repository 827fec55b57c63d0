"""Formats the status of an application for a terminal: first its problems, and then a table for each part."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ayder.client.tasks.events import WAKE_TASK
from ayder.client.tasks.inspection.jobs import Document

MAX_LISTED = 20
"""For problems and groups of jobs, whose number depends on what senders write."""
MAX_CELL_LENGTH = 80
SLOW_MS = 1000
_UNITS_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000}

Row = Mapping[str, object]


def status_text(status: Document, now_s: float) -> str:
    now_ms = now_s * 1000
    notes = list(status["notes"])
    if any(len(status[part]) > MAX_LISTED for part in ("problems", "backlog", "dead_jobs")):
        notes.append(f"at most {MAX_LISTED} problems and groups of jobs are shown; `ayder tasks status -o json` has all")
    sections = [
        [escaped(line) for line in _summary(status)],
        _table([_task_row(task, now_ms) for task in status["tasks"]]),
        _table([row for task in status["tasks"] for row in _not_run_rows(task)]),
        _table([_queue_row(queue, status["workers"]) for queue in status["queues"]]),
        _table([_backlog_row(group) for group in status["backlog"][:MAX_LISTED]]),
        _table([_periodic_row(periodic, now_ms) for periodic in status["periodic"]]),
        _table([_dead_row(group) for group in status["dead_jobs"][:MAX_LISTED]]),
        _table([_worker_row(worker, now_ms) for worker in status["workers"]]),
        [escaped(f"note: {note}") for note in notes],
    ]
    return "\n\n".join("\n".join(lines) for lines in sections if lines)


def last_run_text(run: Mapping[str, Any] | None, now_ms: float) -> str:
    if run is None:
        return "not recorded"
    outcome = "died" if run["outcome"] == "dead" else run["outcome"]
    cause = f" with {run['exception']}" if run["exception"] else ""
    return f"{outcome} {_ago(run['at_ms'], now_ms)}{cause}"


def _summary(status: Document) -> Iterator[str]:
    count = len(status["problems"])
    yield f"{status['application']}: {count or 'no'} {'problem' if count == 1 else 'problems'}"
    for problem in status["problems"][:MAX_LISTED]:
        yield f"  {problem['message']}"

    # Only the application knows what is too slow, so these are not counted as problems.
    plain_tasks = [task for task in status["tasks"] if not task["is_workflow"]]  # a workflow's duration includes its waiting
    if task := _slowest(plain_tasks, "duration_p95_ms"):
        yield f"slowest task: {task['task']}, {_time(task['duration_p95_ms'])} at the 95th percentile"
    if task := _slowest(status["tasks"], "running_ms"):
        yield f"longest running job: {task['task']}, {_time(task['running_ms'])} so far"


def _slowest(tasks: Sequence[Document], field: str) -> Document | None:
    slow = [task for task in tasks if (task[field] or 0) >= SLOW_MS]
    return max(slow, key=lambda task: task[field], default=None)


def _task_row(task: Document, now_ms: float) -> Row:
    failure = _ago(task["last_failure_ms"], now_ms)
    return {
        "TASK (LAST DAY)": f"{task['task']} (workflow)" if task["is_workflow"] else task["task"],
        "SUCCEEDED": task["succeeded"],
        "RETRIED": task["retried"],
        "DIED": task["dead"],
        "DURATION P50/P95": _percentiles(task, "duration"),
        "WAIT P50/P95": _percentiles(task, "wait"),
        "LAST SUCCESS": _ago(task["last_success_ms"], now_ms),
        "LAST FAILURE": f"{failure}, {task['last_exception']}" if task["last_exception"] else failure,
    }


def _not_run_rows(task: Document) -> Iterator[Row]:
    for action in ("skipped", "postponed"):
        for cause, count in sorted(task[action].items()):
            yield {"NOT RUN (LAST DAY)": task["task"], "ACTION": action, "CAUSE": cause, "COUNT": count}


def slots_of(queue: Document, workers: Sequence[Document]) -> int | None:
    """Return ``None`` if a queue's workers record no statistics."""
    slots = sum(worker["slots"] for worker in workers if queue["queue"] in worker["queues"])
    has_unlisted_workers = not slots and bool(queue["recent_workers"])
    return None if has_unlisted_workers else slots


def _queue_row(queue: Document, workers: Sequence[Document]) -> Row:
    return {
        "QUEUE": queue["queue"],
        **{state.upper(): queue[state] for state in ("waiting", "delayed", "leased", "retrying", "dead")},
        "LAG": _age(queue["lag_seconds"] * 1000),
        "SLOTS": slots_of(queue, workers),
        "STATE": _queue_state(queue),
    }


def _queue_state(queue: Document) -> str:
    if queue["paused"]:
        return "paused"
    if not queue["recent_workers"]:
        return "no worker"
    if queue["limited"]:
        return "held" if queue["limited"] == "hold" else "limited"
    if queue["leased"]:
        return "running"
    return f"polled {_age(min(worker['polled_ms_ago'] for worker in queue['recent_workers']))} ago"


def _periodic_row(periodic: Document, now_ms: float) -> Row:
    next_ms = periodic["next_at_ms"]
    return {
        "PERIODIC TASK": periodic["task"],
        "NEXT RUN": "paused" if next_ms is None else f"in {_age(next_ms - now_ms)}",
        "LAST RUN": last_run_text(periodic["last_run"], now_ms),
    }


def _backlog_row(group: Document) -> Row:
    return {"QUEUED JOBS OF": group["task"], "QUEUE": group["queue"], "STATE": group["state"], "COUNT": _count(group)}


def _count(group: Document) -> object:
    return f"at least {group['count']:,}" if group["is_partial"] else group["count"]


def _dead_row(group: Document) -> Row:
    reason = (group["reason"] or "").partition("\n")[0]
    return {"DEAD JOBS OF": group["task"], "COUNT": _count(group), "EXAMPLE": group["job"], "REASON": reason}


def _worker_row(worker: Document, now_ms: float) -> Row:
    return {
        "WORKER": worker["worker"],
        "QUEUES": ", ".join(worker["queues"]),
        "SLOTS EACH": worker["slots"],
        "STARTED": _ago(worker["started_ms"], now_ms),
        "TASKS": ", ".join(task for task in worker["tasks"] if task != WAKE_TASK),
    }


def _percentiles(task: Document, measure: str) -> str | None:
    median_ms = task[f"{measure}_p50_ms"]
    return None if median_ms is None else f"{_time(median_ms)} / {_time(task[f'{measure}_p95_ms'])}"


def _time(milliseconds: float) -> str:
    """Format a time with two significant digits, which is all that a histogram has."""
    unit = next((unit for unit, size in _UNITS_MS.items() if milliseconds >= size), "ms")
    rounded = float(f"{milliseconds / _UNITS_MS.get(unit, 1):.2g}")
    return f"{rounded:g}{unit}"


def _age(milliseconds: float) -> str:
    return next((f"{milliseconds // size:.0f}{unit}" for unit, size in _UNITS_MS.items() if milliseconds >= size), "0s")


def _ago(at_ms: int | None, now_ms: float) -> str | None:
    return None if at_ms is None else f"{_age(now_ms - at_ms)} ago"


def _table(rows: Sequence[Row]) -> list[str]:
    columns = []
    for head in rows[0] if rows else ():
        cells = [head, *(_cell(row[head]) for row in rows)]
        width = max(map(len, cells))
        is_numeric = any(isinstance(row[head], int) for row in rows)
        columns.append([cell.rjust(width) if is_numeric else cell.ljust(width) for cell in cells])
    return ["  ".join(cells).rstrip() for cells in zip(*columns, strict=True)]


def _cell(value: object) -> str:
    if value is None:
        return "-"
    text = f"{value:,}" if isinstance(value, int) else escaped(str(value))
    return text if len(text) <= MAX_CELL_LENGTH else text[: MAX_CELL_LENGTH - 3] + "..."


def escaped(text: str) -> str:
    """Escape control characters, because names and reasons come from records."""
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)
