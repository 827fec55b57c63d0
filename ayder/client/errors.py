"""The errors of the client, by outcome: whether the operation happened, did not, or may have.

Owns: which status is which error. Must not know: how a call is made.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

__all__ = [
    "AyderError",
    "Conflict",
    "Forbidden",
    "Invalid",
    "NotFound",
    "OutcomeUnknown",
    "Refused",
    "Unavailable",
    "error_class",
]


class AyderError(Exception):
    """A call that gave no result. Its subclasses say whether the operation happened."""

    def __init__(self, message: str, *, code: str = "", status: int = 0, details: Mapping[str, Any] | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.code = code
        """The field ``error`` of the answer; empty if there was no answer."""
        self.status = status
        """The status of the answer, 0 if there was none."""
        self.details: Mapping[str, Any] = details or {}
        """The answer's other fields."""

    def __str__(self) -> str:
        return f"{self.message} ({self.code})" if self.code else self.message


class Refused(AyderError):
    """It did not happen, and will not: another call is needed, or another moment."""


class Conflict(Refused):
    """Something else is there: a key with another version, a topic with other settings."""


class NotFound(Refused):
    """There is no such topic, partition, group, key, or it is gone."""


class Forbidden(Refused):
    """The token is not valid, or does not allow this."""


class Invalid(Refused):
    """The request is wrong, too large, or not for this topic."""


class Unavailable(AyderError):
    """It did not happen: no node answered, none leads, or it has no room, for as long as the call could wait."""


class OutcomeUnknown(AyderError):
    """It may have happened. ``repeat()`` sends it again under the same idempotency key, so that it takes effect once."""

    again: Callable[[], Any] | None = None
    """Sends it again; ``None`` if that is not safe."""

    @property
    def can_repeat(self) -> bool:
        """Whether a repetition is safe. It is for all calls but those of ``api()`` that were given no idempotency key."""
        return self.again is not None

    def repeat(self) -> Any:
        """Send the same request again; returns what the call would have returned (with ``AsyncClient``, await it)."""
        if self.again is None:
            raise RuntimeError("this call has no idempotency key: sent again, it could happen twice") from self
        return self.again()


_BY_STATUS: Mapping[int, type[Refused]] = {
    401: Forbidden,
    403: Forbidden,
    404: NotFound,
    409: Conflict,
    410: NotFound,
    412: Conflict,
}


def error_class(status: int) -> type[AyderError]:
    """The class for an answer without a result, if nothing happened before it."""
    return Unavailable if status == 429 or status >= 500 else _BY_STATUS.get(status, Invalid)
