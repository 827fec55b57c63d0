"""Stores the progress of a running task, in the KV namespace that also has its result."""

from __future__ import annotations

import json
import logging

from ayder.client.errors import OutcomeUnknown, Unavailable
from ayder.client.queues import worker_job
from ayder.client.tasks.calls import running_job
from ayder.client.tasks.definitions import Definition
from ayder.client.tasks.eager import EagerJob
from ayder.client.tasks.messages import plain_json
from ayder.client.tasks.store import PROGRESS_PREFIX, JobId, Store

TIMEOUT_S = 5.0

logger = logging.getLogger("ayder.client")


def store_progress(store: Store, value: object) -> None:
    running = running_job.get(None)
    encoded = plain_json(value)
    if running is None:  # the task was called directly
        return
    job = worker_job(running)
    if isinstance(job, EagerJob):
        job.handle.last_progress = json.loads(encoded)
        return
    result_key = JobId.parse(job.result_id).result_key
    if not result_key:  # such a job has no handle
        return

    keep_s = store.definitions[job.task_name].keep_result or Definition.keep_result
    try:
        store.client.kv(store.results_namespace).put(PROGRESS_PREFIX + result_key, encoded, ttl=keep_s, timeout=TIMEOUT_S)
    except (Unavailable, OutcomeUnknown) as error:  # an outage or a full store must not make the task start again
        logger.warning("the progress of %s could not be stored: %s", job.log_name, error)
