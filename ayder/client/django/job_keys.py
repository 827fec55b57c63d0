"""Finds a job that was sent at a commit.

Other results have the job's position in their id. This one's id was needed before the job had a position, so it is only the
record's id, and the KV key ``job:{id}`` holds the full ``JobId``.

The sender creates the key, with the lifetime of the record. After a success, the worker replaces it with one that expires with
the result, so that finished jobs do not fill the store. Either may come first, so the sender never overwrites the key.
"""

from __future__ import annotations

import logging
import re
from contextlib import suppress

from ayder.client.errors import AyderError, Conflict
from ayder.client.tasks import current_job
from ayder.client.tasks.messages import decode
from ayder.client.tasks.store import RETENTION_S, JobId, Store

PREFIX = "job:"
MARGIN_S = 60
"""Added to the lifetime of a result, because that is stored after the key."""
SHORTEN_TIMEOUT_S = 2
"""Short, because the request counts towards the task's timeout."""

_RECORD_ID = re.compile(r"[0-9a-f]{24}")

logger = logging.getLogger("ayder.client")


def create(store: Store, job: JobId, task: str, delay_s: float, timeout: float | None = None) -> bool:
    """Store the key of a job that has been sent, and return whether it exists. A failure is logged."""
    results = store.client.kv(store.results_namespace)
    try:
        with suppress(Conflict):  # the job has succeeded already
            results.put(PREFIX + job.result_key, str(job), cas=0, ttl=RETENTION_S + delay_s, timeout=timeout)
    except AyderError as error:
        text = "job %s of task %s was sent, but get_result may not find it, because storing its key failed: %s"
        logger.warning(text, job, task, error)
        return False
    return True


def shorten(store: Store, job: JobId, task: str, keep_result: float) -> None:
    """Make the key of a job that has succeeded expire with its result. A failure is logged."""
    results = store.client.kv(store.results_namespace)
    try:
        results.put(PREFIX + job.result_key, str(job), ttl=keep_result + MARGIN_S, timeout=SHORTEN_TIMEOUT_S)
    except AyderError as error:
        text = "job %s of task %s has succeeded, but its key could not be set to expire with its result: %s"
        logger.warning(text, job, task, error)


def find(store: Store, result_id: str) -> JobId:
    """Return the job that an id of either form refers to. Raises ``ValueError`` if there is none."""
    if not _RECORD_ID.fullmatch(result_id):
        return JobId.parse(result_id)

    with suppress(LookupError):  # a task can ask for its own result before its sender has stored the key
        job = current_job()
        message = decode(job.value)
        if message is not None and message.id == result_id:
            return JobId.of(job.record, result_id)

    entry = store.client.kv(store.results_namespace).get(PREFIX + result_id)
    if entry is None:
        raise ValueError(f"no job has the id {result_id}")
    return JobId.parse(entry.text)
