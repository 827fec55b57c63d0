"""What a client and everything it gives out share: the policy, the world, and where fresh idempotency keys come from.

Owns: the words for a call in the modules of topics, groups and keys. Must not know: what they mean.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from urllib.parse import quote

from ayder.client.plans import Backend, ResourceBase, W
from ayder.client.rules import RetryPolicy

__all__ = ["Resource", "Session", "path_segment"]

_NAMES = ("topic", "name", "namespace", "group")
"""What a thing may be called by, in the order of its constructor."""


@dataclass(frozen=True, slots=True)
class Session:
    """What calls need."""

    backend: Backend
    policy: RetryPolicy
    new_key: Callable[[], str]
    """A new idempotency key."""
    now: Callable[[], datetime]
    """The wall clock, for times that people give."""


class Resource(ResourceBase[W]):
    """A noun of a client."""

    def __init__(self, session: Session) -> None:
        self._session = session

    @property
    def backend(self) -> Backend:
        """See ``ResourceBase``."""
        return self._session.backend

    def __repr__(self) -> str:
        called = [getattr(self, part) for part in _NAMES if isinstance(getattr(self, part, None), str)]
        return f"{type(self).__name__}({', '.join(map(repr, called))})"


def path_segment(name: str) -> str:
    """A name as a segment of a path. Raises ``ValueError`` for one that would leave no segment."""
    if not name:
        raise ValueError("a name is missing")
    return quote(name, safe="")
