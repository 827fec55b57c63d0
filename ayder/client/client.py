"""``Client`` for blocking code, ``AsyncClient`` for Trio and asyncio: the same names in both.

Owns: where addresses and token come from, the life of the connections. Must not know: calls.
"""

from __future__ import annotations

import os
import random
import ssl
import time
from collections.abc import Awaitable, Mapping, Sequence
from datetime import UTC, datetime
from types import TracebackType
from typing import Any, Self
from urllib.parse import quote

from ayder.client.blocking import BlockingBackend
from ayder.client.erasures import ErasedKeys, Erasure, erase_call, progress_call
from ayder.client.groups import Group
from ayder.client.keys import Keys
from ayder.client.nodes import Nodes
from ayder.client.plans import Awaits, Backend, Blocks, Plan, Reply, W, call
from ayder.client.queues import Queue
from ayder.client.records import Data, as_bytes
from ayder.client.rules import Call, RetryPolicy, json_of
from ayder.client.session import Resource, Session
from ayder.client.topics import Topic
from ayder.client.transactions import Transaction

__all__ = ["AsyncClient", "Client"]

DEFAULT_URL = "http://127.0.0.1:1109"
DEV_TOKEN = "dev"
"""What a node on loopback accepts from its own machine if it was given no tokens."""
_IN_PATHS = "%/?&=:@!$'()*+,;~"
"""What a path may have as it stands; the rest is encoded."""
WORK_S = 60.0
"""A query over much history may take so long."""


class _Client(Resource[W]):
    """What both clients do."""

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        timeout: float = 30.0,
        verify: ssl.SSLContext | bool = True,
    ) -> None:
        """``url`` is the address of a node, or several; without it ``AYDER_URL`` counts, and ``AYDER_TOKEN`` for ``token``.

        ``timeout`` is how many seconds a call may take with all its repetitions. ``verify`` judges certificates.
        """
        super().__init__(_session(self._open(verify), url, token, timeout))

    def _open(self, verify: ssl.SSLContext | bool) -> Backend:
        """Where calls are carried out, with connections of its own."""
        raise NotImplementedError

    def __repr__(self) -> str:
        return f"{type(self).__name__}({','.join(self._session.policy.addresses)!r})"

    @call
    def topics(self) -> Plan[list[str]]:
        """The names of all topics."""
        return self._names("topic")

    @call
    def groups(self) -> Plan[list[str]]:
        """The names of all consumer groups."""
        return self._names("group")

    def _names(self, kind: str) -> Plan[list[str]]:
        names: list[str] = []
        after = None
        while True:
            listed = Call("GET", f"/broker/{kind}s", json_of, {"limit": 1000, "after": after}, changes=False)
            page = yield from self._session.policy.execute(listed)
            names += [one[kind] for one in page[f"{kind}s"]]
            after = page["next_after"]
            if after is None:
                return names

    def topic(self, name: str) -> Topic[W]:
        """A topic, whether it exists or not."""
        return Topic(self._session, name)

    def group(self, name: str) -> Group[W]:
        """A consumer group."""
        return Group(self._session, name)

    def kv(self, namespace: str) -> Keys[W]:
        """A namespace of keys."""
        return Keys(self._session, namespace)

    def queue(self, topic: str, group: str) -> Queue[W]:
        """A topic that the workers of a group share."""
        return Queue(self._session, topic, group)

    def transaction(self, *, idempotency_key: str | None = None, timeout: float | None = None) -> Transaction[W]:
        """Several changes that all take effect at the end of a ``with`` block, or none does."""
        return Transaction(self._session, idempotency_key, timeout)

    @call
    def query(self, query: Mapping[str, Any], *, timeout: float | None = None) -> Plan[Mapping[str, Any]]:
        """Filter, group and aggregate records (docs/streams.md). The answer has ``rows`` and ``aggregates``."""
        request = Call("POST", "/broker/query", json_of, body=as_bytes(query), changes=False, timeout=timeout, wait_s=WORK_S)
        return self._session.policy.execute(request)

    @call
    def join(self, join: Mapping[str, Any], *, timeout: float | None = None) -> Plan[Mapping[str, Any]]:
        """Pair the records of two sources (docs/streams.md)."""
        request = Call("POST", "/broker/join", json_of, body=as_bytes(join), changes=False, timeout=timeout, wait_s=WORK_S)
        return self._session.policy.execute(request)

    @call
    def erase(
        self,
        keys: ErasedKeys = (),
        topics: str | Sequence[str] = (),
        *,
        stored: Mapping[str, ErasedKeys] = {},
        timeout: float | None = None,
    ) -> Plan[Erasure[W]]:
        """Erase the records that topics have with these keys, ``"*"``: all topics. On return nobody can read them any more.

        ``stored`` names keys of the key-value store by namespace, which are deleted. ``wait`` on the result waits until all files
        are rid of them.
        """
        answer = yield from self._session.policy.execute(erase_call(keys, topics, stored, timeout))
        return Erasure(self._session, answer)

    @call
    def erasure(self, number: int, *, timeout: float | None = None) -> Plan[Erasure[W]]:
        """An earlier erasure by its ``id``, and how far it is."""
        return Erasure(self._session, (yield from self._session.policy.execute(progress_call(number, timeout))))

    @call
    def api(
        self,
        method: str,
        path: str,
        body: Data = b"",
        *,
        parameters: Mapping[str, object] | None = None,
        headers: Mapping[str, str] | None = None,
        idempotency_key: str | None = None,
        repeatable: bool | None = None,
        timeout: float | None = None,
        wait: float = 0.0,
    ) -> Plan[Reply]:
        """Any call of the HTTP API: ``api("GET", "/ready").json()``. Raises ``AyderError`` unless the answer is 2xx.

        ``path`` may have a query. A call that may have happened is sent again only if it reads, has an ``idempotency_key``, or is
        said to be ``repeatable``. ``wait`` is how many seconds the node may wait (``wait_ms``) or work before it answers.
        """
        changes = method.upper() not in ("GET", "HEAD", "OPTIONS")
        own = {"idempotency-key": idempotency_key} if idempotency_key else {}
        safe = repeatable if repeatable is not None else bool(idempotency_key) or not changes
        request = Call(
            method.upper(),
            quote(path, safe=_IN_PATHS),
            lambda reply: reply,
            parameters or {},
            as_bytes(body),
            {**(headers or {}), **own},
            changes=changes,
            repeatable=safe,
            timeout=timeout,
            wait_s=wait,
        )
        return self._session.policy.execute(request)


class Client(_Client[Blocks]):
    """Talks to a node or a cluster; each call blocks until its result is there. Threads may share it."""

    def _open(self, verify: ssl.SSLContext | bool) -> Backend:
        self._blocking_backend = BlockingBackend(verify)
        return self._blocking_backend

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections."""
        self._blocking_backend.http.close()


class AsyncClient(_Client[Awaits]):
    """``Client`` for Trio and asyncio: calls are awaited, iterators are for ``async for``."""

    def _open(self, verify: ssl.SSLContext | bool) -> Backend:
        from ayder.client.awaiting import AsyncBackend  # noqa: PLC0415 - what only async code needs takes its time

        self._async_backend = AsyncBackend(verify)
        return self._async_backend

    async def __aenter__(self) -> Self:
        await self._async_backend.checkpoint()
        return self

    def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> Awaitable[None]:
        return self.close()

    async def close(self) -> None:
        """Close the connections, also when cancelled."""
        await self._async_backend.close()


def _session(backend: Backend, url: str | Sequence[str] | None, token: str | None, timeout: float) -> Session:
    given = url or os.environ.get("AYDER_URL") or DEFAULT_URL
    nodes = [one.strip() for one in given.split(",")] if isinstance(given, str) else list(given)
    secret = os.environ.get("AYDER_TOKEN", DEV_TOKEN) if token is None else token
    policy = RetryPolicy(Nodes(nodes, random.random), secret, timeout, time.monotonic, backend.run)
    return Session(backend, policy, lambda: os.urandom(12).hex(), lambda: datetime.now(UTC))
