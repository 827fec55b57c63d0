"""Formats the status of applications in Prometheus's text format, for a textfile collector.

Every metric is a gauge, because the counts cover the last day and can fall. A figure that is unknown has no series.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from ayder.client.tasks.inspection.jobs import Document
from ayder.client.tasks.inspection.report import escaped, slots_of
from ayder.client.tasks.inspection.samples import STATES
from ayder.client.tasks.statistics.stored import OUTCOMES

PREFIX = "ayder_tasks_"
METRICS = {
    "status_timestamp_seconds": "When this status was read.",
    "problems": "The number of problems.",
    "problem": "The problems of one kind, with their queue or task.",
    "attempts": "Attempts in the last day, by outcome.",
    "skipped_jobs": "Jobs that workers ended without running them in the last day.",
    "postponements": "Deliveries that workers postponed in the last day.",
    "duration_seconds": "The duration of attempts in the last day.",
    "wait_seconds": "The wait for the first attempt in the last day.",
    "running_seconds": "How long the longest running job has run.",
    "last_success_timestamp_seconds": "When an attempt last succeeded.",
    "last_failure_timestamp_seconds": "When an attempt last failed.",
    "backlog_jobs": "Unfinished jobs that no worker holds. A lower bound if partial is true.",
    "dead_jobs": "Jobs that are still dead. A lower bound if partial is true.",
    "queue_jobs": "The jobs of a queue, by state.",
    "queue_lag_seconds": "The longest time that a due job has waited.",
    "queue_paused": "Whether a queue is paused.",
    "queue_slots": "The jobs that live workers can run at once.",
    "periodic_next_run_timestamp_seconds": "When a periodic task is next due.",
    "periodic_last_run_timestamp_seconds": "When the last run of a periodic task ended.",
    "periodic_occurrences_during_run": "Occurrences that have come due during an unfinished run.",
    "workers": "Live workers that record statistics.",
}

Labels = Mapping[str, str | None]
Figure = tuple[str, Labels, float | None]


def prometheus_text(statuses: Sequence[Document], now_s: float) -> str:
    series: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(int))
    for status in statuses:
        for name, labels, value in _figures(status, now_s):
            if value is not None:  # figures with equal labels, such as a task's groups of dead jobs, are added up
                series[name][_label_text({"application": status["application"], **labels})] += value

    lines = []
    for name, values in series.items():
        lines.append(f"# HELP {PREFIX}{name} {METRICS[name]}\n")
        lines.append(f"# TYPE {PREFIX}{name} gauge\n")
        lines += [f"{PREFIX}{name}{{{labels}}} {value}\n" for labels, value in values.items()]
    return "".join(lines)


def _figures(status: Document, now_s: float) -> Iterator[Figure]:
    yield "status_timestamp_seconds", {}, round(now_s)
    yield "problems", {}, len(status["problems"])
    for problem in status["problems"]:
        yield "problem", {name: problem.get(name) for name in ("kind", "queue", "task")}, 1
    for task in status["tasks"]:
        yield from _task_figures(task)
    for group in status["backlog"]:
        yield "backlog_jobs", _group_labels(group), group["count"]
    for group in status["dead_jobs"]:
        yield "dead_jobs", _group_labels(group), group["count"]
    for queue in status["queues"]:
        yield from _queue_figures(queue, status["workers"])
    for periodic in status["periodic"]:
        yield from _periodic_figures(periodic)
    if status["has_statistics"]:
        yield "workers", {}, len(status["workers"])


def _task_figures(task: Document) -> Iterator[Figure]:
    labels = {"task": task["task"]}
    for outcome in OUTCOMES:
        yield "attempts", {**labels, "outcome": outcome}, task[outcome]
    for cause, count in task["skipped"].items():
        yield "skipped_jobs", {**labels, "cause": cause}, count
    for cause, count in task["postponed"].items():
        yield "postponements", {**labels, "cause": cause}, count
    for measure in ("duration", "wait"):
        for percent in ("50", "95"):
            yield f"{measure}_seconds", {**labels, "percentile": percent}, _seconds(task[f"{measure}_p{percent}_ms"])
    yield "running_seconds", labels, _seconds(task["running_ms"])
    yield "last_success_timestamp_seconds", labels, _seconds(task["last_success_ms"])
    yield "last_failure_timestamp_seconds", labels, _seconds(task["last_failure_ms"])


def _queue_figures(queue: Document, workers: Sequence[Document]) -> Iterator[Figure]:
    labels = {"queue": queue["queue"]}
    for state in STATES:
        yield "queue_jobs", {**labels, "state": state}, queue[state]
    yield "queue_lag_seconds", labels, queue["lag_seconds"]
    yield "queue_paused", labels, queue["paused"]
    yield "queue_slots", labels, slots_of(queue, workers)


def _periodic_figures(periodic: Document) -> Iterator[Figure]:
    labels = {"task": periodic["task"]}
    yield "periodic_next_run_timestamp_seconds", labels, _seconds(periodic["next_at_ms"])
    if run := periodic["last_run"]:
        yield "periodic_last_run_timestamp_seconds", {**labels, "outcome": run["outcome"]}, _seconds(run["at_ms"])
    if run := periodic["current_run"]:
        yield "periodic_occurrences_during_run", labels, run["occurrences_since"]


def _group_labels(group: Document) -> Labels:
    labels = {name: group.get(name) for name in ("queue", "task", "state")}
    return {**labels, "partial": "true" if group["is_partial"] else "false"}


def _seconds(milliseconds: int | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1000


def _label_text(labels: Labels) -> str:
    return ",".join(f'{name}="{_quoted(value)}"' for name, value in labels.items() if value)


def _quoted(value: str) -> str:
    return escaped(value).replace("\\", r"\\").replace('"', r"\"")
