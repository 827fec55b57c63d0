"""A queue worker process that tests can kill and pause: ``python -m … PORTS QUEUE NAME LOG SEED``.

It follows redirects, and logs a line for each record that it receives and for each response. It always nacks a record whose
value begins with ``poison``.
"""

from __future__ import annotations

import http.client
import json
import os
import random
import sys
import time
from typing import Any

from tests.system.chaos.http_client import Blocking, Reply

LEASE_MS = 1500


class Worker:
    """A worker that uses one node until it is redirected or the node fails."""

    def __init__(self, ports: list[int], queue: str, name: str, log: str, seed: int) -> None:
        self._ports = ports
        self._port = ports[0]
        self._queue = queue
        self._name = name
        self._log = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        self._chance = random.Random(seed)

    def note(self, **facts: object) -> None:
        """Append one line to the log atomically."""
        os.write(self._log, json.dumps({"queue": self._queue, "worker": self._name, **facts}).encode() + b"\n")

    def call(self, verb: str, body: object = None) -> Reply | None:
        """Send a queue request. Return the response, or ``None`` if the outcome is unknown."""
        data = b"" if body is None else json.dumps(body).encode()
        while True:
            try:
                reply = Blocking(self._port).request("POST", f"/broker/queue/{self._queue}/{verb}", data, seconds=10)
            except ConnectionRefusedError:
                self._port = self._chance.choice(self._ports)
                time.sleep(0.05)
                continue
            except (OSError, http.client.HTTPException):
                self._port = self._chance.choice(self._ports)
                return None
            if reply.status in (307, 308):
                self._port = int(reply.headers["location"].split("/")[2].rpartition(":")[2])
            elif reply.status == 503:
                self._port = self._chance.choice(self._ports)
                time.sleep(0.05)
            elif reply.status == 504:
                return None
            else:
                return reply

    def run(self) -> None:
        """Receive and process records until the process is killed."""
        while True:
            got = self.call(f"receive?limit=3&lease_ms={LEASE_MS}&wait_ms=500&worker={self._name}")
            if got is not None:
                assert got.status == 200, got
                for message in got.json["messages"]:
                    self.handle(message)

    def handle(self, message: dict[str, Any]) -> None:
        """Process one record, ack or nack it, and log the outcome."""
        record = {"partition": message["partition"], "offset": message["offset"], "key": message["key"]}
        self.note(event="got", **record, attempt=message["attempt"], lease=int(message["receipt"][20:], 16))
        time.sleep(self._chance.choice((0, 0, 0.002, 0.01)))
        receipts = {"receipts": [message["receipt"]]}
        self.note(event="asks", **record)
        if message["value"].startswith("poison"):
            answer, event = self.call("nack", receipts | {"delay_ms": 20, "reason": "it is poison"}), "nacked"
        else:
            answer, event = self.call("ack", receipts), "acked"
        if answer is None:
            return
        if answer.status == 200:
            self.note(event=event, **record, index=answer.json.get("batch_id"))
        else:
            assert answer.status == 409 and answer.json["error"] == "lease_lost", answer
            self.note(event="late", **record, reason=answer.json["refused"][0]["reason"])


if __name__ == "__main__":
    ports, queue, name, log, seed = sys.argv[1:]
    Worker([int(port) for port in ports.split(",")], queue, name, log, int(seed)).run()
