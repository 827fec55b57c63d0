"""Finds a job by any id that an application is given. The console's ``task_search.js`` accepts the same ones.

* A ``Result.id`` starts with the job's place, which is enough by itself.
* Django's id of a job that is sent at a commit has no place, so a KV key holds that (``django/job_keys.py``).
* Nor has the id of a step's handle. Its place is in the workflow's head, and later in the step's result.
"""

from __future__ import annotations

import re
from contextlib import suppress

from ayder.client.errors import NotFound
from ayder.client.tasks.definitions import check_name
from ayder.client.tasks.messages import decode
from ayder.client.tasks.store import JobId, Store, StoredJob

RECORD_ID = re.compile(r"[0-9a-f]{24}")
"""The id that ``enqueue`` gives to the record of a job that is not a workflow."""
_STEP_ID = re.compile(r"(?P<prefix>[0-9a-f]{24}\.)[0-9a-f]{20}(\.workflow)?")


def parse_job(text: str) -> JobId:
    """Parse a ``Result.id``, whose last part may be omitted."""
    try:
        job = JobId.parse(f"{text}:" if text.count(":") == 2 else text)
        check_name("queue", job.queue)
    except ValueError:
        raise ValueError(f"{text!r} is neither the id of a result nor QUEUE:PARTITION:OFFSET, such as default:0:17") from None
    return job


def parse_id(text: str) -> JobId | str:
    """Like ``parse_job``, but return an id without a place unchanged, for ``find_job`` to look up."""
    return text if RECORD_ID.fullmatch(text) or _STEP_ID.fullmatch(text) else parse_job(text)


def find_job(store: Store, job: JobId | str) -> tuple[JobId, StoredJob]:
    """Return a job with its whole id. Raises ``NotFound`` if another job is in its place, as in a recreated topic."""
    if isinstance(job, str):
        job = _look_up(store, job)
    stored = store.read_job(job)
    if not stored.value:
        return job, stored
    message = decode(stored.value)
    result_key = message.id if message else ""
    if job.result_key not in ("", result_key):
        raise NotFound(f"application {store.name} has no job {job}; the job at {job.place} has another id")
    return job._replace(result_key=result_key), stored


def _look_up(store: Store, record_id: str) -> JobId:
    with suppress(ValueError, TypeError, LookupError):  # a key is missing, or was not written by ayder
        return parse_job(_stored_place(store, record_id))._replace(result_key=record_id)
    raise NotFound(f"application {store.name} has no job {record_id}; it has not been sent, or its position is no longer stored")


def _stored_place(store: Store, record_id: str) -> str:
    results = store.client.kv(store.results_namespace)
    step = _STEP_ID.fullmatch(record_id)
    if step is None:
        entry = results.get(f"job:{record_id}")
        return entry.text if entry else ""

    # The head comes first, because it drops a step only after the step's result has been stored.
    prefix = step["prefix"]
    if job := store.head(prefix).steps(prefix).get(record_id):
        return job.place
    entry = results.get(record_id)
    return str(entry.json()["job"]) if entry else ""
