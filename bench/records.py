"""Loads a topic with numbered records."""

from __future__ import annotations

import http.client
import threading
from collections.abc import Sequence

from bench.node import AUTH

_PAD = b"x" * 38


def line(number: int) -> bytes:
    """64 bytes of JSON."""
    return b'{"n":%d,"v":"%b"}' % (10**14 + number, _PAD[:36])


class Loader:
    """Sends numbered records over several connections, a thread each, until there are enough of them."""

    def __init__(self, port: int, topic: str, partitions: Sequence[int], *, lines: int, connections: int) -> None:
        self._port = port
        self._topic = topic
        self._partitions = partitions
        self._lines = lines
        self._connections = connections
        self._lock = threading.Lock()
        self._next = 0

    def load(self, records: int, *, first: int = 0) -> None:
        """Send record numbers ``first`` … ``first + records - 1``. Raises ``RuntimeError``."""
        self._next, end = first, first + records
        mistakes: list[BaseException] = []

        def work(partition: int) -> None:
            try:
                self._send(partition, end)
            except (OSError, http.client.HTTPException, RuntimeError) as error:
                mistakes.append(error)

        threads = [
            threading.Thread(target=work, args=(self._partitions[n % len(self._partitions)],)) for n in range(self._connections)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if mistakes:
            raise RuntimeError(f"loading failed: {mistakes[0]!r}")

    def _send(self, partition: int, end: int) -> None:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=60)
        path = f"/broker/topics/{self._topic}/{'produce-ndjson' if self._lines > 1 else 'produce'}?partition={partition}"
        while (batch := self._take(end)) is not None:
            number, count = batch
            body = b"\n".join([line(n) for n in range(number, number + count)])
            connection.request("POST", path, body, AUTH)
            answer = connection.getresponse()
            content = answer.read()
            if answer.status != 200:
                raise RuntimeError(f"{answer.status} {content[:200]!r}")
        connection.close()

    def _take(self, end: int) -> tuple[int, int] | None:
        with self._lock:
            number = self._next
            count = min(self._lines, end - number)
            self._next += max(count, 0)
            return (number, count) if count > 0 else None
