"""The KV store: reading, writing and watching the keys of a namespace, and locks."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from ayder.client.errors import NotFound
from ayder.client.kv_entries import Change, Entry, delete_call, delete_key, get_call, list_call, put_call, watch_call
from ayder.client.locks import Lock
from ayder.client.records import Data, as_bytes
from ayder.client.requests.following import Following
from ayder.client.requests.plans import Blocks, Follower, Pages, Plan, W, call, pages
from ayder.client.requests.retry_policy import Call, RetryPolicy, json_of
from ayder.client.requests.session import Resource, Session, path_segment

logger = logging.getLogger("ayder.client")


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
            ttl: The seconds after which the key expires, which must be positive. Default: never.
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
            idempotency_key: Identifies the deletion, so that a retry applies it only once. Default: a random key or, if the
                store has no space for one, a condition on the key's current version.
            timeout: The time limit in seconds, including retries. Default: the client's.

        Returns:
            Whether the key existed.

        Raises:
            Conflict: ``cas`` does not match.
        """
        request_key = idempotency_key or self._session.new_key()
        request = delete_call(self._path, key, request_key, cas, timeout)
        if idempotency_key:
            return self._session.policy.execute(request)
        return delete_key(self._session.policy, request, if_gone=True)

    @pages
    def items(self, prefix: str = "") -> Pages[Entry]:
        """Iterate over the entries whose keys start with ``prefix``, in the byte order of the keys."""
        return _Items(self._session.policy, self._path, prefix)

    @pages
    def watch(self, prefix: str = "", *, since: int | None = None, idle_timeout: float | None = None) -> Pages[Change]:
        """Iterate over puts, deletions and expirations as they happen.

        Args:
            prefix: Report only keys that start with this prefix.
            since: Start after this revision, the number that the store gives each change. Default: start now, which
                is at this call or, with an ``AsyncClient``, where the iterator is awaited or entered.
            idle_timeout: End the iteration after this many seconds without a change. Default: never.

        Raises:
            NotFound: The changes after ``since`` are no longer retained (``revision_compacted``).
                Read ``items`` again and start a new watch.
        """
        return _Changes(Following(self._session.policy, idle_timeout, follow=True), self._path, prefix, since)

    @pages
    def follow(self, prefix: str = "", *, idle_timeout: float | None = None) -> Pages[Change]:
        """Iterate over the changes that build a copy of the namespace and keep it up to date.

        A ``reset`` change comes first, and means that the copy must be emptied. Next come a ``put`` for each key, ``listed``,
        and then the changes of ``watch``. It starts again with ``reset`` if changes are no longer retained, as after an erasure.

        Args:
            prefix: Copy only keys that start with this prefix.
            idle_timeout: End the iteration after this many seconds without a change. Default: never.
        """
        return _Copy(Following(self._session.policy, idle_timeout, follow=True), self._path, prefix)

    @call
    def keep_latest(self, topic: str, *, name: str | None = None, decode: bool = False) -> Plan[bool]:
        """Make this namespace a table of the latest record of each key in ``topic``. A tombstone deletes its key.

        The cluster keeps the table up to date with a continuous query. Repeating the call changes nothing, so a service can make
        it at every start. The response's warnings are logged.

        Args:
            topic: The topic, which must exist.
            name: The name of the continuous query. Default: that of the namespace.
            decode: Store Avro and Protobuf values as JSON, which SQL can read.

        Returns:
            Whether the query was created by this call.

        Raises:
            Conflict: A different continuous query has that name.
        """
        into = {"kv": self.namespace, "by_record_key": True}
        if decode:
            into["decoded"] = True
        definition = {"source": {"topic": topic}, "into": into}
        path = f"/streams/{path_segment(name or self.namespace)}"
        response = yield from self._session.policy.execute(
            Call("PUT", path, json_of, body=as_bytes(definition), is_administrative=True)
        )
        for warning in response.get("warnings", ()):
            logger.warning("%s", warning)
        return bool(response["created"])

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
        listing = yield from self._policy.execute(list_call(self._path, self._prefix, self._after))
        self._after = listing.next_after
        return listing.entries


class _Changes(Follower):
    """Fetches the changes in a namespace one page at a time."""

    follows = True

    def __init__(self, following: Following, path: str, prefix: str, since: int | None) -> None:
        self._following = following
        self._path = path
        self._prefix = prefix
        self._since = since
        self.starts_now = since is None

    def take_position(self) -> Plan[None]:
        if self._since is None:
            _, self._since = yield from self._following.execute(watch_call(self._path, None, 0.0, self._prefix))

    def next_page(self) -> Plan[Sequence[Change] | None]:
        yield from self.take_position()
        following = self._following
        page, self._since = yield from following.execute(watch_call(self._path, self._since, following.wait_s(), self._prefix))
        if page:
            following.received()
        return None if following.is_over else page


class _Copy(Follower):
    """Lists a namespace and then watches it, and starts again if the watch has missed changes.

    The watch starts at the revision of the listing's first page, so it repairs whatever changed while the pages were read.
    """

    follows = True

    def __init__(self, following: Following, path: str, prefix: str) -> None:
        self._following = following
        self._path = path
        self._prefix = prefix
        self._after = b""
        self._revision = 0
        self._changes: _Changes | None = None
        """The watch, or ``None`` while listing."""

    def next_page(self) -> Plan[Sequence[Change] | None]:
        if self._changes is not None:
            try:
                return (yield from self._changes.next_page())
            except NotFound as error:
                if error.code != "revision_compacted":
                    raise
                self._changes = None
        return (yield from self._next_entries())

    def _next_entries(self) -> Plan[Sequence[Change]]:
        listing = yield from self._following.execute(list_call(self._path, self._prefix, self._after))
        self._following.received()
        page = []
        if not self._after:
            self._revision = listing.revision
            page.append(Change(self._revision, "reset", "", None))
        page += [Change(self._revision, "put", entry.key, entry) for entry in listing.entries]

        self._after = listing.next_after or b""
        if listing.next_after is None:
            page.append(Change(self._revision, "listed", "", None))
            self._changes = _Changes(self._following, self._path, self._prefix, self._revision)
        return page
