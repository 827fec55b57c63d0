"""The KV store: reading, writing and watching the keys of a namespace, and locks."""

from __future__ import annotations

from collections.abc import Sequence

from ayder.client.entries import Change, Entry, delete_call, get_call, list_call, put_call, watch_call
from ayder.client.following import Following
from ayder.client.locks import Lock
from ayder.client.plans import Blocks, Follower, Pages, Plan, W, call, pages
from ayder.client.records import Data
from ayder.client.retry_policy import RetryPolicy
from ayder.client.session import Resource, Session, path_segment


class Keys(Resource[W]):
    """A namespace of the KV store. Get one from ``client.kv(namespace)``.

    With the blocking client it also works like a dictionary: ``keys["theme"] = "dark"``.
    """

    def __init__(self, session: Session, namespace: str) -> None:
        super().__init__(session)
        self.namespace = namespace
        self._path = f"/kv/{path_segment(namespace)}"

    @call
    def get(self, key: str) -> Plan[Entry | None]:
        """Return the entry for ``key``, or ``None`` if the key does not exist."""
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
        """Store a value and wait until it is durable.

        Args:
            key: The key.
            value: ``bytes``, ``str`` (stored as UTF-8), or any other value (stored as JSON).
            cas: The version that the key must currently have, or 0 if it must not exist.
            ttl: The seconds after which the key expires. Default: never.
            idempotency_key: Identifies the write, so that a retry applies it only once. Default: a random key.
            timeout: The time limit in seconds, including retries. Default: the client's.

        Returns:
            The new version of the key.

        Raises:
            Conflict: ``cas`` does not match. ``details["current"]`` is the current version.
        """
        request_key = idempotency_key or self._session.new_key()
        return self._session.policy.execute(put_call(self._path, key, value, request_key, cas, ttl, timeout))

    @call
    def delete(
        self, key: str, *, cas: int | None = None, idempotency_key: str | None = None, timeout: float | None = None
    ) -> Plan[bool]:
        """Delete a key.

        Args:
            key: The key.
            cas: The version that the key must currently have.
            idempotency_key: Identifies the deletion, so that a retry applies it only once. Default: a random key.
            timeout: The time limit in seconds, including retries. Default: the client's.

        Returns:
            Whether the key existed.

        Raises:
            Conflict: ``cas`` does not match.
        """
        request_key = idempotency_key or self._session.new_key()
        return self._session.policy.execute(delete_call(self._path, key, request_key, cas, timeout))

    @pages
    def items(self, prefix: str = "") -> Pages[Entry]:
        """Iterate over the entries whose keys start with ``prefix``, in the byte order of the keys."""
        return _Items(self._session.policy, self._path, prefix)

    @pages
    def watch(self, prefix: str = "", *, since: int | None = None, idle_timeout: float | None = None) -> Pages[Change]:
        """Iterate over puts, deletions and expirations as they happen.

        Args:
            prefix: Report only keys that start with this prefix.
            since: Start after this revision, the number that the store gives each change. Default: start now.
            idle_timeout: End the iteration after this many seconds without a change. Default: never.

        Raises:
            NotFound: The changes after ``since`` are no longer retained (``revision_compacted``).
                Read ``items`` again and start a new watch.
        """
        return _Changes(Following(self._session.policy, idle_timeout, follow=True), self._path, prefix, since)

    def lock(self, name: str, *, ttl: float = 30.0, wait: float | None = None) -> Lock[W]:
        """Return a distributed lock, which a ``with`` block acquires, renews and releases.

        Args:
            name: The key that represents the lock.
            ttl: The seconds after which the lock is released if its holder dies; at least 1.
            wait: The maximum seconds to wait for the lock, after which entering the block raises ``Conflict``.
                Default: no limit.

        Raises:
            ValueError: ``ttl`` is less than one second.
        """
        return Lock(self._session, self._path, name, ttl, wait)

    def __getitem__(self: Keys[Blocks], key: str) -> bytes:
        self._require_blocking("`await keys.get(key)`")
        entry = self.get(key)
        if entry is None:
            raise KeyError(key)
        return entry.value

    def __setitem__(self: Keys[Blocks], key: str, value: Data) -> None:
        self._require_blocking("`await keys.put(key, value)`")
        self.put(key, value)

    def __delitem__(self: Keys[Blocks], key: str) -> None:
        self._require_blocking("`await keys.delete(key)`")
        if not self.delete(key):
            raise KeyError(key)

    def __contains__(self: Keys[Blocks], key: str) -> bool:
        self._require_blocking("`await keys.get(key)`")
        return self.get(key) is not None


class _Items:
    """Fetches the entries of a namespace one page at a time."""

    def __init__(self, policy: RetryPolicy, path: str, prefix: str) -> None:
        self._policy = policy
        self._path = path
        self._prefix = prefix
        self._after: bytes | None = b""

    def next_page(self) -> Plan[Sequence[Entry] | None]:
        if self._after is None:
            return None
        page, self._after = yield from self._policy.execute(list_call(self._path, self._prefix, self._after))
        return page


class _Changes(Follower):
    """Fetches the changes in a namespace one page at a time."""

    follows = True

    def __init__(self, following: Following, path: str, prefix: str, since: int | None) -> None:
        self._following = following
        self._path = path
        self._prefix = prefix
        self._since = since

    def next_page(self) -> Plan[Sequence[Change] | None]:
        following = self._following
        wait_s = 0.0 if self._since is None else following.wait_s()  # the first response only establishes the revision
        page, self._since = yield from following.execute(watch_call(self._path, self._since, wait_s, self._prefix))
        if page:
            following.received()
        return None if following.is_over else page
