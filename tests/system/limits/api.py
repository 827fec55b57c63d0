"""The HTTP client that cases use to set up and send their requests."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import random
import time
from collections.abc import Iterable, Mapping
from typing import Any

from tests.support.ports import free_ports
from tests.system.chaos.http_client import Reply
from tests.system.cluster.local import Cluster
from tests.system.limits.generator import MIB, compact

TIMEOUT_S = 120.0
TYPED = {"Content-Type": "application/vnd.ayder.records+ndjson"}
_LISTINGS = ("/broker/topics?sizes=1&limit=1000", "/broker/groups?limit=1000", "/kv", "/schemas?limit=1000", "/streams")
_VOLATILE = frozenset({"log_time_ms", "oldest_ms", "lag_seconds", "ends_in_ms", "running_ms", "revision", "recent_workers"})
"""Continuous queries raise the KV store's revision in the background, when they save their state."""


class Api:
    """Sends requests to the leader over one connection."""

    def __init__(self, cluster: Cluster, chance: random.Random) -> None:
        self.cluster = cluster
        self.chance = chance
        self.route = ""
        """The route that is being probed."""
        self.leader = cluster.wait_leader(seconds=TIMEOUT_S)
        self._connection = self._connect()
        self.spare_ports = free_ports(2)
        self._numbers = itertools.count()
        self._shared: dict[tuple[Any, ...], str] = {}

    def _connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection("127.0.0.1", self.cluster.client_ports[self.leader], timeout=TIMEOUT_S)

    def close(self) -> None:
        self._connection.close()

    def send(self, method: str, target: str, body: bytes = b"", headers: Mapping[str, str] | None = None) -> Reply:
        """Send a request, following redirects and retrying after 503. May raise ``OSError`` or ``HTTPException``.

        Retrying is safe because 503 means that the request had no effect.
        """
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            reply = self._send_once(method, target, body, headers or {})
            if reply.status not in (307, 503) or time.monotonic() > deadline:
                return reply
            time.sleep(0.05)
            self.close()
            self.leader = self.cluster.wait_leader(seconds=TIMEOUT_S)
            self._connection = self._connect()

    def _send_once(self, method: str, target: str, body: bytes, headers: Mapping[str, str]) -> Reply:
        connection = self._connection
        connection.putrequest(method, target, skip_host=True, skip_accept_encoding=True)
        for name, value in all_headers(body, headers).items():
            connection.putheader(name, value)
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):  # the node may reject a body before it is fully sent
            connection.endheaders(body)
        response = connection.getresponse()
        return Reply(response.status, {name.lower(): value for name, value in response.getheaders()}, response.read())

    def ok(self, method: str, target: str, body: Any = b"", headers: Mapping[str, str] | None = None) -> Any:
        """Send a request that must succeed, and return its JSON response."""
        reply = self.send(method, target, body if isinstance(body, bytes) else compact(body), headers)
        assert reply.status == 200, f"{method} {target[:200]}: {reply.status} {reply.body[:300]!r}"
        return reply.json

    def get(self, target: str) -> Any:
        return self.ok("GET", target)

    def visible_state(self, more: Iterable[str]) -> dict[str, Any]:
        """Return the state that clients can see, without the fields that change in the background."""
        return {target: _without_volatile(self.send("GET", target).json) for target in (*_LISTINGS, *more)}

    # -- fixtures ---------------------------------------------------------------------------------------------------
    def name(self, length: int = 8) -> str:
        """Return a name of the given length, which is unique unless the length is too short."""
        return f"{next(self._numbers):x}".ljust(length, "_")[:length] if length > 0 else ""

    def topic(self, partitions: int = 1, *, name_length: int = 8, **fields: Any) -> str:
        """Create a topic and return its name."""
        name = self.name(name_length)
        self.ok("POST", "/broker/topics", {"name": name, "partitions": partitions, **fields})
        return name

    def shared_topic(self, partitions: int = 1, *, records: int = 0, storage: str = "sealed") -> str:
        """Return a topic that the probes of one case share, with at least ``records`` records in each partition."""
        key = partitions, records, storage
        if key not in self._shared:
            self._shared[key] = self.topic(partitions, storage=storage)
            self.fill(self._shared[key], [{"value": "{}", "partition": at} for at in range(partitions)] * records)
        return self._shared[key]

    def fill(self, topic: str, records: Iterable[dict[str, Any]]) -> None:
        """Append typed records, in batches that are well within the limits."""
        batches: list[list[bytes]] = []
        size = 0
        for line in map(compact, records):
            if not batches or size + len(line) > 4 * MIB or len(batches[-1]) == 10_000:
                batches.append([])
                size = 0
            batches[-1].append(line)
            size += len(line)
        for batch in batches:
            self.ok("POST", f"/broker/topics/{topic}/produce-ndjson", b"\n".join(batch), TYPED)

    def records_in(self, topic: str) -> int:
        return sum(one["high_watermark"] for one in self.get(f"/broker/topics/{topic}")["partitions"])

    def delete_streams(self) -> None:
        for one in self.get("/streams")["streams"]:
            self.ok("DELETE", f"/streams/{one['stream']}")

    def clean_up(self) -> None:
        """Delete the resources that a case created, so that listings stay short and a long run does not fill the disk."""
        self._shared.clear()
        self.delete_streams()
        for one in self.get("/broker/topics?limit=1000")["topics"]:
            self.ok("DELETE", f"/broker/topics/{one['topic']}")
        for one in self.get("/schemas?limit=1000")["schemas"]:
            self.ok("DELETE", f"/schemas/{one['name']}")


def all_headers(body: bytes, headers: Mapping[str, str]) -> dict[str, str]:
    """Return the complete set of headers that is sent with a request."""
    return {"Host": "localhost", "Authorization": "Bearer dev", "Content-Length": str(len(body)), **headers}


def _without_volatile(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _without_volatile(one) for name, one in value.items() if name not in _VOLATILE}
    return [_without_volatile(one) for one in value] if isinstance(value, list) else value
