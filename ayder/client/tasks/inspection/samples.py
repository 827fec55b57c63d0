"""Reads a bounded sample of a queue's jobs in one state. The console's ``task_samples.js`` has the same limits.

A node counts jobs only by state, so every count by task comes from a sample. A sample is *partial* if it may lack some jobs, and
counts from it are then lower bounds.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ayder.client.errors import Forbidden
from ayder.client.tasks.inspection.jobs import PAGE, Document, needs_record, read_page, with_task
from ayder.client.tasks.store import Store

STATES = ("waiting", "delayed", "leased", "retrying", "dead")
UNFINISHED = "unfinished"
"""In place of a state: all but the dead jobs."""
MAX_PAGES = 10
MAX_SINGLE_READS = 20
"""For jobs that take a request each, such as those whose previews do not name their tasks."""
ONE_TASK_FACTOR = 10
"""Multiplies both limits when only one task is wanted."""


@dataclass(slots=True)
class Sample:
    queue: str
    state: str
    jobs: list[Document] = field(default_factory=list)
    examined: int = 0
    """The number of jobs, including those of tasks that are not wanted."""
    is_partial: bool = False
    is_forbidden: bool = False


def read_samples(store: Store, queue: str, info: Mapping[str, Any], task: str | None) -> list[Sample]:
    """Given the node's description of a queue, sample each state that may have jobs. Keep only those of ``task``, if given."""
    samples = [Sample(queue, state) for state in _states_to_list(info)]
    for sample in samples:
        try:
            _fill(store, sample, info["records"], task)
        except Forbidden:
            sample.is_forbidden = sample.is_partial = True
    return samples


def _states_to_list(info: Mapping[str, Any]) -> list[str]:
    """One list cannot miss a job that changes its state, but only separate ones reach the jobs behind a long backlog."""
    unfinished = info["ready"] + info["in_flight"] + info["delayed"]
    counts = {**info.get("states", {}), UNFINISHED: unfinished, "dead": info["dead_letters"]}
    states = (UNFINISHED, "dead") if unfinished <= PAGE else STATES
    return [state for state in states if counts.get(state) != 0]


def _fill(store: Store, sample: Sample, tracked: Sequence[Document], task: str | None) -> None:
    factor = 1 if task is None else ONE_TASK_FACTOR
    listed = _list(store, sample, MAX_PAGES * factor)
    if sample.state == "delayed" and sample.is_partial:
        listed += _postponed_jobs(store, sample.queue, tracked, listed)

    named = [job for job in listed if not needs_record(job)]
    unnamed = [job for job in listed if needs_record(job)]
    examined = named + unnamed[: MAX_SINGLE_READS * factor]
    sample.examined = len(examined)
    sample.is_partial |= len(examined) < len(listed)

    jobs = (with_task(store, sample.queue, job) for job in examined)
    sample.jobs = [job for job in jobs if task in (None, job["task"])]


def _list(store: Store, sample: Sample, max_pages: int) -> list[Document]:
    is_dead = sample.state == "dead"
    state = None if sample.state == UNFINISHED else sample.state
    jobs = []
    cursor = None
    for _ in range(max_pages):
        page = read_page(store, sample.queue, state, cursor, newest_first=is_dead)
        jobs += page["jobs"]
        cursor = page["next_cursor"]
        if cursor is None:
            return jobs
    sample.is_partial = True
    return jobs


def _postponed_jobs(store: Store, queue: str, tracked: Sequence[Document], listed: Sequence[Document]) -> list[Document]:
    """A worker postpones a task that it does not know, so read some such jobs even if a backlog hides them from the list."""
    known = {(job["partition"], job["offset"]) for job in listed}
    postponed = [(record["partition"], record["offset"]) for record in tracked if record["attempt"] == 0]
    missing = [position for position in postponed if position not in known]
    paths = [f"{store.queue(queue).path}/jobs/{partition}/{offset}" for partition, offset in missing[:MAX_SINGLE_READS]]
    jobs = [store.client.api("GET", path).json() for path in paths]
    return [job for job in jobs if job["state"] == "delayed"]
