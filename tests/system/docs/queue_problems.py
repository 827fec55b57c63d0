"""The queues that operations/queue-problems.md diagnoses. Each has one problem, which the page's remedy addresses."""

from __future__ import annotations

import json
from typing import Any

from tests.support.waiting import wait_for
from tests.system.chaos.http_client import Blocking

_HOUR_MS = 3_600_000


class _Queue:
    """A queue on a new topic, which has one partition unless it has priorities."""

    def __init__(self, node: Blocking, topic: str, group: str, *, priorities: int | None = None) -> None:
        self._node = node
        self._topic = topic
        self._path = f"/broker/queue/{topic}/{group}"
        shape = {"priorities": priorities} if priorities else {"partitions": 1}
        self._request("POST", "/broker/topics", json.dumps({"name": topic, **shape}))

    def _request(self, method: str, target: str, body: str = "") -> Any:
        response = self._node.request(method, target, body.encode())
        assert response.status == 200, response
        return response.json

    def produce(self, *values: str, query: str = "") -> None:
        for value in values:
            self._request("POST", f"/broker/topics/{self._topic}/produce?{query}", value)

    def put(self, suffix: str = "", **fields: object) -> None:
        self._request("PUT", self._path + suffix, json.dumps(fields))

    def receive(self, worker: str) -> list[str]:
        """Lease one job, if the queue delivers any, and return the receipts."""
        response = self._request("POST", f"{self._path}/receive?limit=1&lease_ms={_HOUR_MS}&worker={worker}")
        return [message["receipt"] for message in response["messages"]]

    def settle(self, action: str, receipts: list[str], **fields: object) -> None:
        self._request("POST", f"{self._path}/{action}", json.dumps({"receipts": receipts, **fields}))

    def lag_seconds(self) -> int:
        return int(self._request("GET", self._path)["lag_seconds"])


def create_queue_problems(node: Blocking) -> None:
    stuck = _Queue(node, "invoices", "mailer")
    stuck.produce("invoice 17")
    for _ in range(10):
        stuck.settle("nack", stuck.receive("mailer-1"), delay_ms=0, reason="KeyError: 'address'")

    rate_limited = _Queue(node, "texts", "sender")
    rate_limited.produce("to ann", "to bob", "to eve")
    rate_limited.put("/limits", rate=1, period_ms=_HOUR_MS)
    rate_limited.settle("ack", rate_limited.receive("sender-1"))

    concurrency_limited = _Queue(node, "reports", "builder")
    concurrency_limited.produce("january", "february", "march")
    concurrency_limited.put("/limits", concurrency=1)
    concurrency_limited.receive("builder-1")

    starved = _Queue(node, "notices", "notifier", priorities=2)
    starved.produce("newsletter")
    starved.produce("reset for ann", "reset for bob", query="priority=1")
    starved.receive("notifier-1")

    filtered = _Queue(node, "events", "eu-orders")
    filtered.put("/filter", key_prefix="eu.")
    filtered.produce("tea", query="key=EU.ann")
    assert filtered.receive("shipper-1") == []

    without_workers = _Queue(node, "thumbnails", "resizer")
    without_workers.produce("cat.png")
    without_workers.put()

    # `ayder queue show` omits a lag of less than a second.
    wait_for(lambda: rate_limited.lag_seconds() and concurrency_limited.lag_seconds(), "the limited queues have no lag")
