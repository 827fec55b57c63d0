"""The state that a client shares with its resources, and the base class of those resources."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from urllib.parse import quote

from ayder.client.plans import Backend, ResourceBase, W
from ayder.client.retry_policy import RetryPolicy

__all__ = ["Resource", "Session", "path_segment"]

_NAMES = ("topic", "name", "namespace", "group")
"""The attributes that identify a resource in its ``repr``, in the order of the constructor's arguments."""


@dataclass(frozen=True, slots=True)
class Session:
    """The backend, retry policy, key generator and clock of one client."""

    backend: Backend
    policy: RetryPolicy
    new_key: Callable[[], str]
    """Returns a new random idempotency key."""
    now: Callable[[], datetime]
    """The wall clock, used to resolve relative start times."""


class Resource(ResourceBase[W]):
    """A client, or an object that belongs to one, such as a topic or a queue."""

    def __init__(self, session: Session) -> None:
        self._session = session

    @property
    def backend(self) -> Backend:
        return self._session.backend

    def __repr__(self) -> str:
        names = [getattr(self, part) for part in _NAMES if isinstance(getattr(self, part, None), str)]
        return f"{type(self).__name__}({', '.join(map(repr, names))})"


def path_segment(name: str) -> str:
    """Percent-encode a name as one path segment. Raises ``ValueError`` if the name is empty."""
    if not name:
        raise ValueError("a topic, group or namespace name must not be empty")
    return quote(name, safe="")
