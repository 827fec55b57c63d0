"""Keys and values of a namespace: reading, writing, watching them, and locks made of them.

Owns: pages of entries and of changes. Must not know: the form of the calls.
"""

from __future__ import annotations

from collections.abc import Sequence

from ayder.client.entries import Change, Entry, delete_call, get_call, list_call, put_call, watch_call
from ayder.client.locks import Lock
from ayder.client.plans import Blocks, Pages, Plan, W, call, pages
from ayder.client.records import Data
from ayder.client.rules import RetryPolicy
from ayder.client.session import Resource, Session, path_segment

__all__ = ["Keys"]

WAIT_S = 10.0
"""A node waits so long for the next change."""


class Keys(Resource[W]):
    """A namespace of keys. In blocking code also like a dictionary: ``keys["theme"] = "dark"``."""

    def __init__(self, session: Session, namespace: str) -> None:
        super().__init__(session)
        self.namespace = namespace
        self._path = f"/kv/{path_segment(namespace)}"

    @call
    def get(self, key: str) -> Plan[Entry | None]:
        """The entry of a key, ``None`` if it is absent."""
        return self._session.policy.execute(get_call(self._path, key))

    @call
    def put(
        self,
        key: str,
        value: Data,
        *,
        cas: int | None = None,
        ttl: float | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> Plan[int]:
        """Store a value; returns its version.

        ``cas`` is the version that the key must have, 0 for none: else it raises ``Conflict``, whose ``details["current"]`` is
        the present one. After ``ttl`` seconds the key is gone.
        """
        request_key = idempotency_key or self._session.new_key()
        return self._session.policy.execute(put_call(self._path, key, value, request_key, cas, ttl, timeout))

    @call
    def delete(
        self, key: str, *, cas: int | None = None, idempotency_key: str | None = None, timeout: float | None = None
    ) -> Plan[bool]:
        """Delete a key; ``False`` if there was none."""
        request_key = idempotency_key or self._session.new_key()
        return self._session.policy.execute(delete_call(self._path, key, request_key, cas, timeout))

    @pages
    def items(self, prefix: str = "") -> Pages[Entry]:
        """All entries whose key begins with ``prefix``, in the order of their bytes."""
        return _Items(self._session.policy, self._path, prefix)

    @pages
    def watch(self, prefix: str = "", *, since: int | None = None) -> Pages[Change]:
        """Every put, delete and expiry from now on, or after the revision ``since``, as they happen; it does not end.

        Raises ``NotFound`` if changes after ``since`` are gone (``revision_compacted``): read ``items`` again.
        """
        return _Changes(self._session.policy, self._path, prefix, since)

    def lock(self, name: str, *, ttl: float = 30.0, wait: float | None = None) -> Lock[W]:
        """A lock that one ``with`` block at a time holds, of all programs that ask for this key.

        It is renewed while the block runs, and free ``ttl`` seconds after its holder died. ``wait`` is how many seconds to wait
        for it before it raises ``Conflict``; without it there is no limit.
        """
        return Lock(self._session, self._path, name, ttl, wait)

    def __getitem__(self: Keys[Blocks], key: str) -> bytes:
        found = self.get(key)
        if found is None:
            raise KeyError(key)
        return found.value

    def __setitem__(self: Keys[Blocks], key: str, value: Data) -> None:
        self.put(key, value)

    def __delitem__(self: Keys[Blocks], key: str) -> None:
        if not self.delete(key):
            raise KeyError(key)

    def __contains__(self: Keys[Blocks], key: str) -> bool:
        return self.get(key) is not None


class _Items:
    """The ``Pages`` of a namespace."""

    def __init__(self, policy: RetryPolicy, path: str, prefix: str) -> None:
        self._policy = policy
        self._path = path
        self._prefix = prefix
        self._after: bytes | None = b""

    def next_page(self) -> Plan[Sequence[Entry] | None]:
        """See ``Pages``."""
        if self._after is None:
            return None
        page, self._after = yield from self._policy.execute(list_call(self._path, self._prefix, self._after))
        return page


class _Changes:
    """The ``Pages`` of what happens in a namespace."""

    def __init__(self, policy: RetryPolicy, path: str, prefix: str, since: int | None) -> None:
        self._policy = policy
        self._path = path
        self._prefix = prefix
        self._since = since
        self._is_new = True

    def next_page(self) -> Plan[Sequence[Change]]:
        """See ``Pages``."""
        wait_s = 0.0 if self._since is None else WAIT_S  # the first answer says where "now" is
        execute = self._policy.execute if self._is_new else self._policy.execute_until_available
        page, self._since = yield from execute(watch_call(self._path, self._since, wait_s, self._prefix))
        self._is_new = False
        return page
