"""The state that a client shares with its resources (topics, queues and so on), and the base class of those resources."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from functools import lru_cache
from typing import Protocol
from urllib.parse import quote
from weakref import WeakValueDictionary

from ayder.client.errors import AyderError
from ayder.client.requests.plans import Backend, Plan, ResourceBase, W
from ayder.client.requests.retry_policy import Call, RetryPolicy, json_of

_NAMES = ("topic", "name", "namespace", "group")
"""The attributes that identify a resource in its ``repr``, in the order of the constructor's arguments."""


class Buffer(Protocol):
    """Unsent data, which is flushed when the client is closed."""

    def close(self) -> Plan[None]: ...


@dataclass(frozen=True, slots=True)
class Session:
    """The backend, retry policy, key generator and clock of one client."""

    backend: Backend
    policy: RetryPolicy
    new_key: Callable[[], str]
    """Returns a new random idempotency key."""
    now: Callable[[], datetime]
    """The wall clock, used to resolve relative start times."""
    new_worker_name: Callable[[], str]
    """Returns a new default name for a queue's worker."""
    buffers: WeakValueDictionary[int, Buffer] = field(default_factory=WeakValueDictionary)
    abandoned: set[Buffer] = field(default_factory=set)
    """The prefetched jobs of ``async for`` loops that ended early, until they are released. A ``break`` cannot await that."""
    text_bytes_topics: set[tuple[str, bool]] = field(default_factory=set)
    """The topics that have passed ``check_bytes``, each with its argument ``converts``."""

    def flush(self) -> Plan[None]:
        """Flush the buffers of all producers, and then raise the first failure, if any."""
        failure = None
        for reference in self.buffers.valuerefs():  # a copy, because other threads may add buffers
            if (buffer := reference()) is not None:
                try:
                    yield from buffer.close()
                except AyderError as error:
                    failure = failure or error
        if failure is not None:
            raise failure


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


def list_names(policy: RetryPolicy, path: str, kind: str) -> Plan[list[str]]:
    """Return the names on all pages of the list endpoint at ``path``. ``kind`` is ``topic``, ``group`` or ``schedule``."""
    names: list[str] = []
    after = None
    while True:
        page = yield from policy.execute(Call("GET", path, json_of, {"limit": 1000, "after": after}, changes=False))
        names += [item[kind] for item in page[f"{kind}s"]]
        after = page["next_after"]
        if after is None:
            return names


def path_segment(name: str) -> str:
    """Percent-encode a name as one path segment. Raises ``ValueError`` if the name is empty."""
    if not isinstance(name, str | bytes):
        raise TypeError(f"a topic, group or namespace name must be a str, not {type(name).__name__}")
    if not name:
        raise ValueError("a topic, group or namespace name must not be empty")
    return _quoted(name)


@lru_cache(256)
def _quoted(name: str) -> str:
    """Cached, because a child process names its queue for every job."""
    return quote(name, safe="")
