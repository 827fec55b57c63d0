"""Keeps a blocking ``Queue.run`` working while the system refuses it threads.

Each slot normally renews its own leases, but one that waits for a thread cannot. During a shortage the supervisor, which runs
in the caller's thread, therefore renews the leases of all slots. The slots take turns in the threads that exist.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from typing import Any

from ayder.client.errors import AyderError
from ayder.client.requests.background import CLEANUP_TIMEOUT_S
from ayder.client.requests.plans import Plan, StopSignal, Wait
from ayder.client.requests.renewal import Renewal
from ayder.client.requests.session import Session
from ayder.client.workers.job_source import LeasedJob, SourceOptions
from ayder.client.workers.lease_requests import MAX_RECEIPTS, send_receipts

logger = logging.getLogger("ayder.client")

SHORTAGE_S = 60.0
"""Seconds for which a shortage lasts after the latest refusal. This is also the minimum time between two warnings."""


class ThreadShortage:
    def __init__(self, session: Session, options: SourceOptions[Any], worker: str, stopped: StopSignal) -> None:
        self._session = session
        self._options = options
        self._worker = worker
        self._stopped = stopped
        self._now = session.policy.now
        self._renewal = Renewal(self._now, options.lease)
        self._refused_at = -math.inf
        self._warned_at = -math.inf

    @property
    def is_active(self) -> bool:
        return self._now() < self._refused_at + SHORTAGE_S

    @property
    def is_renewal_due(self) -> bool:
        return self.is_active and self._renewal.due_in == 0

    def note_refusal(self, error: RuntimeError) -> None:
        self._refused_at = self._now()
        if self._refused_at >= self._warned_at + SHORTAGE_S:
            self._warned_at = self._refused_at
            logger.warning(
                "the system refuses this worker another thread (%s), so jobs wait for a free one while their leases are renewed; "
                "lower the concurrency, or raise the limit on threads (ulimit -u, or the container's limit on processes)",
                error,
            )

    def take_turns(self) -> Plan[None]:
        """During a shortage, let the slots that wait for a thread run first."""
        if self.is_active and not self._stopped.is_set:
            yield Wait(self._session.backend.event(), 0.0)

    def renew(self, jobs: Sequence[LeasedJob], prefetched: Sequence[str]) -> Plan[None]:
        """Extend the leases of jobs, and of the prefetched records with the given receipts."""
        sent_at = self._renewal.renewed_at = self._now()
        receipts = [*(job.receipt for job in jobs), *prefetched]
        accepted = yield from self._send("extend", receipts, {"lease_ms": round(self._options.lease * 1000)})
        for job in jobs:
            if job.receipt in accepted:
                job.renewal.renewed_at = sent_at

    def release(self, receipts: Sequence[str]) -> Plan[None]:
        """Return jobs to the queue without using an attempt."""
        yield from self._send("release", receipts, {})

    def _send(self, endpoint: str, receipts: Sequence[str], fields: Mapping[str, object]) -> Plan[set[str]]:
        """Return the receipts that a node has accepted. The timeout is short, because the supervisor checks nothing meanwhile."""
        policy = self._session.policy
        timeout = min(self._renewal.timeout, CLEANUP_TIMEOUT_S)
        accepted: set[str] = set()
        for start in range(0, len(receipts), MAX_RECEIPTS):
            part = receipts[start : start + MAX_RECEIPTS]
            try:
                rejections = yield from send_receipts(policy, self._options.path, self._worker, endpoint, part, fields, timeout)
            except AyderError as error:
                if "refused" not in error.details:
                    logger.warning("cannot %s the leases of %d job(s): %s", endpoint, len(part), error)
            else:
                accepted |= set(part) - {rejection["receipt"] for rejection in rejections}
        return accepted
