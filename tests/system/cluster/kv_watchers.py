"""KV watchers, which follow a namespace's changes on random nodes and resume from the last ID that they saw.

A watcher does not filter or deduplicate: it records exactly what the nodes sent, in order.
"""

from __future__ import annotations

import json
import random
from collections.abc import Mapping
from typing import Any

import attrs
import trio

from tests.system.chaos.http_client import Connection, NotSent, Unanswered
from tests.system.cluster.event_streams import STALL_S, open_events

__all__ = ["Watcher"]

_PAUSE_S = 0.1
_POLL_MS = 500
_END_REASONS = ("shutting_down", "no_quorum")
"""A node also ends its watches if it has had no leader for two seconds, which a slow election can take."""


@attrs.define
class Watcher:
    """One watcher. ``changes`` holds every change that it received, in order."""

    name: str
    namespace: str
    ports: Mapping[str, int]
    chance: random.Random
    poll: bool = False
    """Whether to use long polling instead of an event stream."""
    since: int = 0
    changes: list[dict[str, Any]] = attrs.field(factory=list)
    connections: int = 0
    """Number of streams opened or polls completed."""
    nodes: set[str] = attrs.field(factory=set)
    """The nodes that sent at least one change."""

    async def run(self) -> None:
        """Watch until cancelled."""
        while True:
            node = self.chance.choice(list(self.ports))
            try:
                await (self._poll(node) if self.poll else self._stream(node))
            except (OSError, EOFError, trio.TooSlowError, trio.BrokenResourceError, NotSent, Unanswered):
                pass
            await trio.sleep(_PAUSE_S)

    async def _poll(self, node: str) -> None:
        connection = Connection()
        try:
            for _ in range(self.chance.randint(1, 20)):
                target = f"/kv/{self.namespace}?watch=1&since={self.since}&wait_ms={_POLL_MS}&limit=50"
                reply = await connection.request(self.ports[node], "GET", target, seconds=STALL_S)
                if reply.status == 503:
                    return
                assert reply.status == 200 and reply.headers["ayder-node"] == node, reply
                self._took(node, reply.json["changes"])
                assert self.since <= reply.json["next_since"], reply
                self.since = reply.json["next_since"]
                self.connections += 1
        finally:
            await connection.close()

    async def _stream(self, node: str) -> None:
        headers = {"Accept": "text/event-stream"} | ({"Last-Event-ID": str(self.since)} if self.since else {})
        async with open_events(self.ports[node], f"/kv/{self.namespace}?watch=1&since=0", headers) as (head, events):
            if head.status == 503:
                return
            assert (head.status, head.headers["ayder-node"]) == (200, node), head
            self.connections += 1
            async for event in events:
                if "id" in event:
                    self.since = int(event["id"])
                if "data" not in event:
                    continue
                data = json.loads(event["data"])
                if "event" in event:
                    assert event["event"] == "end" and data["reason"] in _END_REASONS, event
                    return
                assert data["revision"] == self.since, event
                self._took(node, [data])

    def _took(self, node: str, changes: list[dict[str, Any]]) -> None:
        if changes:
            self.nodes.add(node)
            self.changes += changes
