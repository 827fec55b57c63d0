"""The arguments of ``consume`` that make it retry a failing record."""

from __future__ import annotations

import math
import operator
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta

from ayder.client.records import seconds_of

_DEFAULT_ATTEMPTS = 5
DEFAULT_BACKOFF_S = (1.0, 10.0, 60.0)
_MIN_BACKOFF_S = 0.05
"""Each retry costs a commit and a read."""


@dataclass(frozen=True, slots=True)
class RetrySettings:
    """These have the names, defaults and meanings of a queue's settings."""

    dead_letter: str | None
    max_attempts: float
    backoff: Sequence[float]

    @staticmethod
    def of(dead_letter: str | None, max_attempts: float | None, backoff: Sequence[float] | None) -> RetrySettings | None:
        """Check the arguments of ``consume``. Return ``None`` if it has none of them, and so raises a handler's exception."""
        if dead_letter is None and max_attempts is None and backoff is None:
            return None
        if not isinstance(dead_letter, str | None):
            raise TypeError(f"dead_letter must be the name of a topic, not {type(dead_letter).__name__}")
        return RetrySettings(dead_letter or None, _attempts_of(max_attempts, dead_letter), _delays_of(backoff))

    def delay_after(self, attempts: int) -> float:
        delay = self.backoff[min(attempts, len(self.backoff)) - 1] if self.backoff else 0.0
        return max(delay, _MIN_BACKOFF_S)


def _attempts_of(max_attempts: float | None, dead_letter: str | None) -> float:
    if max_attempts is None:
        return _DEFAULT_ATTEMPTS if dead_letter else math.inf
    if max_attempts == math.inf:
        return math.inf
    if not hasattr(max_attempts, "__index__"):
        raise TypeError(f"max_attempts must be an int or math.inf, not {max_attempts!r}")
    if max_attempts < 1:
        raise ValueError("max_attempts must be at least 1; use math.inf for no limit")
    if not dead_letter:
        raise ValueError("max_attempts requires dead_letter, the topic that receives a record after its last attempt")
    return operator.index(max_attempts)


def _delays_of(backoff: Sequence[float] | None) -> Sequence[float]:
    if backoff is None:
        return DEFAULT_BACKOFF_S
    if isinstance(backoff, int | float | str | timedelta):
        raise TypeError(f"backoff must be a list of delays, such as [1, 10, 60], not {type(backoff).__name__}")
    delays = [seconds_of("each backoff", delay) for delay in backoff]
    if not all(0 <= delay < math.inf for delay in delays):
        raise ValueError("each backoff must be a finite number of seconds, and not negative")
    return delays
