"""The schedule on which locks and leases are renewed."""

from __future__ import annotations

import math
from collections.abc import Callable


class Renewal:
    """Times the renewals of one lock or lease, which expires ``duration`` seconds after the last one.

    A renewal is due after a sixth of the duration, and is retried until two thirds have passed. The retries thus span half of
    the duration, which allows for a leader failover. If they fail, the holder has the last third to stop its work.
    """

    def __init__(self, now: Callable[[], float], duration: float) -> None:
        self.renewed_at = now()
        """When the last successful renewal was sent. The node cannot have started counting earlier."""
        self._now = now
        self.duration = duration

    @property
    def due_in(self) -> float:
        """The seconds until the next renewal; 0 if it is due."""
        return max(0.0, self.renewed_at + self.duration / 6 - self._now())

    @property
    def expires_in(self) -> float:
        """The seconds for which the lock or lease is still certain to last."""
        return max(0.0, self.renewed_at + self.duration - self._now())

    @property
    def has_expired(self) -> bool:
        return self._now() >= self.renewed_at + self.duration

    @property
    def timeout(self) -> float:
        """The time limit of a renewal that starts now. It is at least a third of the duration, even if the renewal is late."""
        return max(self.renewed_at + self.duration * 2 / 3 - self._now(), self.duration / 3)


def first_silence_s(timeout: float, duration: float) -> float:
    """Return how long a renewal with this time limit waits for a response before it is retried.

    The retry gets a third of the duration, which a slow link may need. A renewal with little more than that is not interrupted.
    """
    spare_s = timeout - duration / 3
    return spare_s if spare_s >= duration / 12 else math.inf
