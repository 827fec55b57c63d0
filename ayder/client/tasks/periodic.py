"""Decides which occurrences of a periodic task to skip, so that a backlog of them causes one run.

Skipping every occurrence that has a successor would starve the task in a queue whose jobs always wait for longer than its
interval. So a worker that finds an outdated occurrence *chooses* the schedule's newest one, and stores its time in a KV key.
The occurrences before the chosen one are skipped, and that one runs even if it is outdated by then.

All times come from the schedule, so the worker's clock plays no part.
"""

from __future__ import annotations

from datetime import datetime

from ayder.client.records import Record
from ayder.client.tasks.claims import Claim
from ayder.client.tasks.messages import TaskMessage
from ayder.client.tasks.store import RETENTION_S, JobId, Store


def is_from_schedule(store: Store, record: Record, task: str) -> bool:
    """Return whether a task's schedule has sent a record, when it was due or on request. A redrive keeps the header."""
    return record.headers.get("ayder-schedule") == store.schedule_prefix + task


def is_redriven(record: Record) -> bool:
    return "ayder-only-for" in record.headers


def is_superseded(store: Store, record: Record, message: TaskMessage) -> bool:
    """Return whether a unique job is an occurrence of a periodic task that a later one will run for."""
    schedule_name = store.schedule_prefix + message.task
    scheduled_ms = _scheduled_ms(record, schedule_name)
    if scheduled_ms is None:
        return False

    claim = Claim(store, message)
    names = store.client.kv(store.names_namespace)
    choice_key = f"{claim.key}.chosen"
    choice = names.get(choice_key)
    chosen_ms = 0 if choice is None else int(choice.text)
    if scheduled_ms == chosen_ms:
        return False

    schedule = store.client.schedule(schedule_name).get()
    newest_ms = None if schedule is None else schedule["last_at_ms"]
    if newest_ms is None or scheduled_ms >= newest_ms:
        return False

    has_started = claim.holder() == JobId.of(record, message.id)
    if has_started:  # later occurrences may have been dropped as its duplicates
        return False

    is_choice_ahead = scheduled_ms < chosen_ms <= newest_ms  # it can exceed the newest if the cluster's clock was set back
    if not is_choice_ahead:
        names.put(choice_key, str(newest_ms), ttl=RETENTION_S)
    return True


def _scheduled_ms(record: Record, schedule_name: str) -> int | None:
    """Return the time of an occurrence, or ``None`` if the record is not from this schedule or has been redriven."""
    headers = record.headers
    if headers.get("ayder-schedule") != schedule_name or is_redriven(record):
        return None
    try:
        return round(datetime.fromisoformat(headers["ayder-scheduled-at"]).timestamp() * 1000)
    except (KeyError, ValueError):
        return None
