"""Keeps a blocking ``Queue.run`` working while the system refuses it threads.

The slots take turns in the threads that exist. The lease keeper has had its own from the start, so no lease expires meanwhile.
"""

from __future__ import annotations

import logging
import math

from ayder.client.requests.plans import Plan, StopSignal, Wait
from ayder.client.requests.session import Session

logger = logging.getLogger("ayder.client")

SHORTAGE_S = 60.0
"""Seconds for which a shortage lasts after the latest refusal. This is also the minimum time between two warnings."""


class ThreadShortage:
    def __init__(self, session: Session, stopped: StopSignal) -> None:
        self._session = session
        self._stopped = stopped
        self._now = session.policy.now
        self._refused_at = -math.inf
        self._warned_at = -math.inf

    @property
    def is_active(self) -> bool:
        return self._now() < self._refused_at + SHORTAGE_S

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
