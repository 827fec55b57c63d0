"""A producer: records are sent in batches beside the code that makes them.

Owns: the queue of records and its limits, when a batch is sent, which records are not known to be stored. Must not know: threads,
tasks.

One batch is on its way at a time, so records keep their order; while it is, the next one grows.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from itertools import islice

from ayder.client.batches import batch_call
from ayder.client.beside import BackgroundContext
from ayder.client.errors import AyderError
from ayder.client.plans import Plan, W, Wait, call
from ayder.client.records import Data, Message
from ayder.client.rules import Call
from ayder.client.session import Session

__all__ = ["Producer"]

BATCH_RECORDS = 5_000
BATCH_BYTES = 4 << 20
WAITING_RECORDS = 10_000
WAITING_BYTES = 16 << 20
MAX_WAIT_S = 1.0
"""No wait for a bell is longer."""


class Producer(BackgroundContext[W]):
    """Sends records of one topic in the background. Leaving the ``with`` block waits for all of them, and raises what failed.

    Each batch has an idempotency key, and is repeated until it is stored or the client's ``timeout`` has passed. After a failure
    nothing more is sent, so no record overtakes another; ``unsent`` has those that are not known to be stored.
    """

    def __init__(self, session: Session, path: str, linger: float) -> None:
        """``linger`` is how many seconds a record may wait for others."""
        super().__init__(session)
        self._path = path
        self._linger = linger
        self._lock = session.backend.lock()
        self._progress = session.backend.event()
        self._waiting: deque[tuple[Message, bytes]] = deque()
        self._waiting_bytes = 0
        self._in_flight: list[tuple[Message, bytes]] = []
        self._flushing = False
        self._failure: AyderError | None = None

    @property
    def unsent(self) -> Sequence[Message]:
        """The records that are not known to be stored, oldest first."""
        with self._lock:
            return [message for message, _ in (*self._in_flight, *self._waiting)]

    @call
    def send(
        self,
        value: Data,
        *,
        key: str | bytes | None = None,
        headers: Mapping[str, str] | None = None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> Plan[None]:
        """Hand over a record. Waits while 10,000 records or 16 MiB wait. Raises the failure of an earlier batch."""
        message = Message(value, key, headers, partition, timestamp_ms)
        text = message.line()
        while self._is_full():
            yield Wait(self._progress, MAX_WAIT_S)
        self._raise_failure()
        with self._lock:
            self._waiting.append((message, text))
            self._waiting_bytes += len(text)
            waiting = len(self._waiting)
        if waiting == 1 or self._fills_a_batch():
            self.wakeup.set()

    @call
    def flush(self) -> Plan[None]:
        """Wait until everything handed over so far is stored. Raises what failed."""
        self._flushing = True
        self.wakeup.set()
        while self._failure is None and self.unsent:
            yield Wait(self._progress, MAX_WAIT_S)
        self._flushing = False
        self._raise_failure()

    # -- beside the block --------------------------------------------------------------------------------------------
    def begin(self) -> Plan[None]:
        """See ``BackgroundContext``."""
        return
        yield

    def work(self) -> Plan[bool]:
        """See ``BackgroundContext``. Sends batches until the block has ended and nothing waits."""
        while not self.abandoned and (self._waiting or not self.stopping):
            if not self._waiting:
                yield Wait(self.wakeup, MAX_WAIT_S)
                continue
            if self._linger and not (self.stopping or self._flushing or self._fills_a_batch()):
                yield Wait(self.wakeup, self._linger)
            try:
                yield from self._session.policy.execute(self._next_batch())
            except AyderError as error:
                self._failure = error
                self._progress.set()
                return False
            self._in_flight = []
            self._progress.set()
        return False

    def end(self, error: BaseException | None) -> Plan[None]:
        """See ``BackgroundContext``."""
        if error is None:
            self._raise_failure()
        return
        yield

    def _next_batch(self) -> Call[object]:
        with self._lock:
            size = count = 0
            for _, text in islice(self._waiting, BATCH_RECORDS):
                size += len(text) + 1
                if count and size > BATCH_BYTES:
                    break
                count += 1
            self._in_flight = [self._waiting.popleft() for _ in range(count)]
            self._waiting_bytes -= sum(len(text) for _, text in self._in_flight)
        self._progress.set()
        return batch_call(
            self._path, b"\n".join(text for _, text in self._in_flight), self._session.new_key(), lambda _reply: None
        )

    def _is_full(self) -> bool:
        return self._failure is None and (len(self._waiting) >= WAITING_RECORDS or self._waiting_bytes >= WAITING_BYTES)

    def _fills_a_batch(self) -> bool:
        return len(self._waiting) >= BATCH_RECORDS or self._waiting_bytes >= BATCH_BYTES

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure
