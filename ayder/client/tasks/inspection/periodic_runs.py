"""Finds the unfinished run of a periodic task, and counts the occurrences that have come due during it.

Workers drop those occurrences as duplicates, so a run that hangs stops its task without any failure. A run is unfinished while
its job is leased, retrying, or delayed like a workflow that waits. All times come from the node, so no client's clock matters.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

from ayder.client.errors import NotFound
from ayder.client.tasks.deployment import PERIODIC_NAME
from ayder.client.tasks.inspection.jobs import Document
from ayder.client.tasks.store import Store

_PERIODIC_FIELD = f'"unique":"{PERIODIC_NAME}"'
"""The field that marks the message of a schedule, exactly as ``deployment.py`` writes it.

That message has no arguments, and the task's name is part of the schedule's, which has at most 128 characters. So the field is
within a job's preview of 256 bytes, and the record need not be read.
"""


def is_periodic_run(job: Document) -> bool:
    is_unfinished = job["state"] in ("leased", "retrying", "delayed")
    return is_unfinished and _PERIODIC_FIELD in job["preview"]


def current_run(store: Store, schedule: Mapping[str, Any], runs: Iterable[Document]) -> Document | None:
    """Describe the oldest of a task's runs."""
    last_ms = schedule["last_at_ms"] or 0
    run = min(runs, key=lambda job: _started_ms(job, last_ms), default=None)
    if run is None:
        return None
    return {"job": run["job"], "occurrences_since": _occurrences_since(store, schedule, _started_ms(run, last_ms))}


def _started_ms(job: Document, last_occurrence_ms: int) -> int:
    """Estimate when a run began: when a worker received it if that is known, and otherwise when it was sent."""
    sent_ms: int = job["timestamp_ms"]
    is_in_first_attempt = job["attempt"] == 1 and "running_ms" in job
    if not is_in_first_attempt:
        return sent_ms  # the node does not report when an earlier attempt began

    # The job may have waited for a worker. The latest occurrence approximates the node's clock, but can be well behind it.
    received_ms: int = last_occurrence_ms - job["running_ms"]
    return max(sent_ms, received_ms)


def _occurrences_since(store: Store, schedule: Mapping[str, Any], since_ms: int) -> int:
    elapsed_ms: int = (schedule["last_at_ms"] or 0) - since_ms
    if elapsed_ms <= 0:
        return 0
    if schedule["every_ms"]:
        return math.ceil(elapsed_ms / int(schedule["every_ms"]))
    try:
        response = store.client.api("GET", f"/schedules/{schedule['schedule']}", parameters={"since_ms": since_ms})
    except NotFound:  # a deployment has just removed it
        return 0
    count: int = response.json()["occurrences_since"]
    return count
