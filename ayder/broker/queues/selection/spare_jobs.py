"""Decide how many *spare* jobs a worker gets: jobs beyond its ``limit``, for which it has no free slot yet.

A worker whose handlers are quick asks for spare jobs, acknowledges the whole batch in one request, and releases the jobs that it
does not reach soon. If it is killed, every job of the batch waits for its lease to expire and loses an attempt. A batch therefore
has spare jobs only if all of its jobs can afford that: each is on its first attempt of at least three, and is far from expiring.
"""

from __future__ import annotations

from typing import Final

from ayder.broker.queues.leasing.leased_batch import ReceiveOptions
from ayder.broker.reading.record_reader import Page
from ayder.broker.state.queues import UNORDERED
from ayder.model.commands import QueueSettings

MIN_ATTEMPTS: Final = 3
"""A job that has lost one attempt to a kill can then still fail once."""
_LEASES_BEFORE_EXPIRY: Final = 2
"""One for the worker that is killed, and as long again for its successor to reach the job."""


def spare_allowance(options: ReceiveOptions, settings: QueueSettings, leases_left: int) -> int:
    """Return how many spare jobs the queue's settings allow. ``leases_left`` is what ``topics.max_in_flight`` still permits."""
    if settings.order != UNORDERED or 0 < settings.max_attempts < MIN_ATTEMPTS:
        return 0
    return max(0, min(options.spare, (leases_left - options.limit) // 2))  # leave leases for the other workers


def may_expire_soon(page: Page, options: ReceiveOptions, ttl_ms: int, now_ms: int) -> bool:
    """Return whether a job of ``page`` could expire because of a kill. ``ttl_ms`` is the topic's time limit, or 0 for none."""
    lifetime_ms = min(filter(None, (ttl_ms, options.expires_ms)), default=0)
    if not lifetime_ms:
        return False
    oldest = page.slices[0]
    [written_ms] = oldest.cached.log_times_of(oldest.first, oldest.first + 1)
    return written_ms + lifetime_ms <= now_ms + _LEASES_BEFORE_EXPIRY * options.lease_ms
