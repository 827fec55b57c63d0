"""The queue workload, which also checks that each record is acknowledged exactly once."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from ayder.cli.requests import path_of


class QueueJob:
    """Each connection is a worker: it receives records, then acknowledges them. ``slot`` is a connection's number."""

    def __init__(self, topic: str, group: str, ends: Mapping[int, int], batch: int, together: bool) -> None:
        """Create a workload that drains ``topic``, whose record count per partition is given by ``ends``.

        With ``together``, one request both acknowledges the previous records and receives new ones.
        """
        self.acknowledged = 0
        self.again = 0
        """Number of records that were delivered or acknowledged again after their acknowledgement."""
        self.refused = 0
        self.unknown = 0
        """Number of records whose acknowledgement has an unknown outcome."""
        self._done = {partition: bytearray(end) for partition, end in ends.items()}
        path = path_of("broker", "queue", topic, group)
        self._receive = f"POST {path}/receive?limit={batch}".encode()
        self._ack = f"POST {path}/ack".encode()
        self._together = together
        self._held: dict[int, dict[str, tuple[int, int]]] = {}
        """For each connection, the receipts that it holds, with the partition and offset of each."""
        self._acking = dict[int, bool]()
        self._finished = set[int]()

    def request(self, slot: int) -> tuple[bytes, bytes, bytes] | None:
        """Return the worker's next request. A worker stops once a receive finds no records."""
        held = self._held.get(slot)
        self._acking[slot] = bool(held)
        if held:
            receipts = json.dumps(list(held)).encode()
            if self._together:
                return self._receive, b"", b'{"ack":%s}' % receipts
            return self._ack, b"", b'{"receipts":%s}' % receipts
        return None if slot in self._finished else (self._receive, b"", b"")

    def on_response(self, slot: int, status: int, response: bytes, body_at: int) -> int:
        """Process a response, and return the number of records that it acknowledged."""
        acking = self._acking[slot]
        if status in (500, 504):
            self.on_disconnect(slot)
        elif status == 409 and acking:  # every lease was lost
            self.refused += len(self._held.pop(slot))
        elif status < 300:
            fields: dict[str, Any] = json.loads(response[body_at:])
            counted = self._settle(self._held.pop(slot), fields["refused"]) if acking else 0
            if "messages" in fields:
                self._take(slot, fields["messages"])
            return counted
        return 0

    def _settle(self, held: dict[str, tuple[int, int]], rejections: list[dict[str, str]]) -> int:
        for rejection in rejections:
            del held[rejection["receipt"]]
        self.refused += len(rejections)
        for partition, offset in held.values():
            self.again += self._done[partition][offset]
            self._done[partition][offset] = 1
        self.acknowledged += len(held)
        return len(held)

    def _take(self, slot: int, messages: list[dict[str, Any]]) -> None:
        held = self._held[slot] = {message["receipt"]: (message["partition"], message["offset"]) for message in messages}
        self.again += sum(self._done[partition][offset] for partition, offset in held.values())
        if not held:
            self._finished.add(slot)

    def on_disconnect(self, slot: int) -> None:
        if self._acking[slot]:
            self.unknown += len(self._held.pop(slot))
