"""A writer that runs through all of a cluster's runbooks, and knows what its topic must hold."""

from __future__ import annotations

import http.client
import itertools
import json
import ssl
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Self

from tests.support.waiting import HANG_S, wait_for

_INTERVAL_S = 0.2


class Ledger:
    """Writes numbers to one partition, each until it is acknowledged, at the members in turn.

    Like an application, it is given each new token and certificate authority. ``records`` has the acknowledged values by offset.
    Only a restore may take any back, and only those from after its source.
    """

    def __init__(self, home: Path, addresses: Callable[[], Sequence[tuple[str, int]]]) -> None:
        self.records: list[str] = []
        self._home = home
        self._addresses = addresses
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._faults: list[str] = []
        self._restored_count: int | None = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._write)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _write(self) -> None:
        number = 0
        for attempt in itertools.count():
            if self._stopped.wait(_INTERVAL_S):
                return
            addresses = self._addresses()
            with suppress(OSError, http.client.HTTPException):
                offset = self._send(addresses[attempt % len(addresses)], str(number))
                if offset is not None:
                    self._note(offset, str(number))
                    number += 1

    def _send(self, address: tuple[str, int], value: str) -> int | None:
        self._context.load_verify_locations(self._home / "secrets/authority/ca.pem")
        headers = {"Authorization": f"Bearer {(self._home / '.ayder-token').read_text().strip()}", "Idempotency-Key": value}
        with closing(http.client.HTTPSConnection(*address, timeout=HANG_S, context=self._context)) as connection:
            connection.request("POST", "/broker/topics/ledger/produce?partition=0", value, headers)
            response = connection.getresponse()
            return json.load(response)["offset"] if response.status == 200 else None

    def _note(self, offset: int, value: str) -> None:
        lowest = len(self.records) if self._restored_count is None else self._restored_count
        if not lowest <= offset <= len(self.records):
            self._faults.append(f"{value} got the offset {offset}, after {len(self.records)} records")
        self.records = [*self.records[:offset], value]

    def wait_for_a_write(self) -> None:
        """Wait for the acknowledgement of a write that begins after this call."""
        for _ in range(2):
            before = self.records
            wait_for(lambda before=before: self.records is not before, "no write is acknowledged")

    @contextmanager
    def restoring(self, count: int) -> Iterator[None]:
        """Allow a restore from a source that has at least the first ``count`` records."""
        self._restored_count = count
        yield
        self.wait_for_a_write()
        self._restored_count = None

    def check(self, read: Callable[[], list[str]]) -> None:
        self.wait_for_a_write()
        expected = self.records
        assert self._faults == []
        assert read()[: len(expected)] == expected
