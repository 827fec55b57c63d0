"""Finds the workflows among dead jobs, and what stands in the way of their redrive."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import NamedTuple

from ayder.client.errors import Forbidden
from ayder.client.tasks.deployment import WORKFLOW_FIELD
from ayder.client.tasks.inspection.ids import RECORD_ID, parse_job
from ayder.client.tasks.inspection.jobs import Document, needs_whole_record, prefix_of, value_of
from ayder.client.tasks.lost_results import has_lost_results, read_run
from ayder.client.tasks.messages import decode
from ayder.client.tasks.redrives import REFUSED, RESULTS_HAVE_EXPIRED
from ayder.client.tasks.runs import WorkflowRun, failed_workflows
from ayder.client.tasks.statistics import read_statistics
from ayder.client.tasks.store import WORKFLOW_SUFFIX, Store, steps_prefix


class DeadRun(NamedTuple):
    job: Document
    prefix: str
    has_head: bool
    has_expired: bool
    """Whether it has lost results."""
    objection: str
    """Any other reason why the code in which it died would refuse its redrive."""


def examine(store: Store, dead_jobs: Iterable[Document]) -> Iterator[DeadRun]:
    """Yield the workflows among jobs from ``list_jobs``. Raises ``Forbidden`` if it cannot see a run's keys."""
    for job, prefix in prefixes_of(store, dead_jobs):
        run = read_run(store, prefix)
        reason = job["reason"] or ""
        has_expired = has_lost_results(store, run, reason, dead_for_s=time.time() - job["timestamp_ms"] / 1000)
        last_refusal = "" if reason == RESULTS_HAVE_EXPIRED else reason.partition(REFUSED)[2]
        yield DeadRun(job, prefix, run.head.exists, has_expired, last_refusal or _stored_objection(store, run))


def prefixes_of(store: Store, jobs: Iterable[Document]) -> Iterator[tuple[Document, str]]:
    """Yield the workflows among the jobs, each with the prefix of its keys."""
    workflows = _Workflows(store)
    for job in jobs:
        if prefix := workflows.prefix_of(job):
            yield job, prefix


def _stored_objection(store: Store, run: WorkflowRun) -> str:
    nested = (read_run(store, steps_prefix(step_id)) for step_id in failed_workflows(run.outcomes))
    return run.head.objection or next(filter(None, (_stored_objection(store, each) for each in nested)), "")


class _Workflows:
    """Recognises the workflows among jobs without their heads, which may have expired."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._plain_tasks: set[str] = set()
        """The tasks that are known not to be workflows, so that their long records need no request each."""

    def prefix_of(self, job: Document) -> str | None:
        """Return the prefix of a workflow's keys, or ``None`` for any other job."""
        if needs_whole_record(job) and job["task"] in self._plain_tasks:
            return None
        value = value_of(self._store, job)
        message = decode(value)
        if message is None:
            return None
        if message.id.endswith(WORKFLOW_SUFFIX):
            return steps_prefix(message.id)
        if RECORD_ID.fullmatch(message.id):
            self._plain_tasks.add(message.task)
            return None

        is_workflow = json.loads(value).get(WORKFLOW_FIELD) is True or message.task in self._recent_workflows
        if not is_workflow:
            return None
        job_id = parse_job(job["job"])._replace(result_key=message.id)
        return prefix_of(job_id, self._store.read_job(job_id))

    @cached_property
    def _recent_workflows(self) -> set[str]:
        """The statistics know the workflows whose records show nothing, such as those of schedules from before 0.10.0."""
        try:
            statistics = read_statistics(self._store)
        except Forbidden:
            return set()
        return {task for task, figures in statistics.tasks.items() if figures.is_workflow}
