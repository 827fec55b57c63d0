"""Decide how many *spare* jobs a worker gets: jobs beyond its ``limit``, for which it has no free slot yet.

A worker whose handlers are quick asks for spare jobs, acknowledges the whole batch in one request, and releases the jobs that it
does not reach soon. If it is killed, every job of the batch waits for its lease to expire and loses an attempt. A batch therefore
has spare jobs only if all of its jobs can afford that: each is on its first attempt of at least three, and is far from expiring.

A job that is leased in the entry that appends it (``early_leases.py``) must meet the same conditions.
"""

from __future__ import annotations

import math
from typing import Final

from ayder.broker.queues.leasing.leased_batch import ReceiveOptions
from ayder.broker.reading.record_reader import Page
from ayder.broker.state.queues import UNORDERED
from ayder.model.commands import MAX_ATTEMPTS, QueueSettings

MIN_ATTEMPTS: Final = 3
"""A job that has lost one attempt to a kill can then still fail once."""
_LEASES_BEFORE_EXPIRY: Final = 2
"""One for the worker that is killed, and as long again for its successor to reach the job."""


def spare_allowance(options: ReceiveOptions, settings: QueueSettings, leases_left: int) -> int:
    """Return how many spare jobs the queue's settings allow. ``leases_left`` is what ``topics.max_in_flight`` still permits."""
    if not _has_attempts_to_spare(settings):
        return 0
    return max(0, min(options.spare, (leases_left - options.limit) // 2))  # leave leases for the other workers


def may_expire_soon(page: Page, options: ReceiveOptions, ttl_ms: int, now_ms: int) -> bool:
    """Return whether a job of ``page`` could expire because of a kill. ``ttl_ms`` is the topic's time limit, or 0 for none."""
    if not (ttl_ms or options.expires_ms):
        return False
    oldest = page.slices[0]
    [written_ms] = oldest.cached.log_times_of(oldest.first, oldest.first + 1)
    return not _outlives_leases(now_ms - written_ms, options, ttl_ms)


def may_lose_first_attempt(options: ReceiveOptions, settings: QueueSettings, ttl_ms: int) -> bool:
    """Return whether a job that is being written can afford a lease that no worker learns of.

    A queue with the highest ``max_attempts``, such as that of tasks, leaves the limit to its workers. A worker sends
    ``expires_ms`` only if its jobs have enough attempts.
    """
    if settings.max_attempts == MAX_ATTEMPTS and not options.expires_ms:
        return False
    return _has_attempts_to_spare(settings) and _outlives_leases(0, options, ttl_ms)


def _has_attempts_to_spare(settings: QueueSettings) -> bool:
    return settings.order == UNORDERED and not 0 < settings.max_attempts < MIN_ATTEMPTS


def _outlives_leases(age_ms: int, options: ReceiveOptions, ttl_ms: int) -> bool:
    lifetime_ms = min(ttl_ms or math.inf, options.expires_ms or math.inf)
    return age_ms + _LEASES_BEFORE_EXPIRY * options.lease_ms < lifetime_ms
