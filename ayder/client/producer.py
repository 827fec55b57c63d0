"""A producer that sends records in batches in the background.

Only one batch is in flight at a time, which keeps the records in order. The next batch accumulates meanwhile.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from itertools import islice

from ayder.client.background import BackgroundContext
from ayder.client.batches import batch_call
from ayder.client.errors import AyderError
from ayder.client.plans import Plan, W, Wait, call
from ayder.client.records import Data, Message
from ayder.client.retry_policy import Call
from ayder.client.session import Session

__all__ = ["Producer"]

BATCH_RECORDS = 5_000
BATCH_BYTES = 4 << 20
WAITING_RECORDS = 10_000
WAITING_BYTES = 16 << 20
MAX_WAIT_S = 1.0
"""Maximum time, in seconds, that the producer waits for an event before it checks its state again."""


class Producer(BackgroundContext[W]):
    """Sends records to one topic in batches, in the background. Get one from ``Topic.producer()``.

    Leaving its ``with`` block waits until all records are durable, and raises if a batch failed. Each batch has an
    idempotency key and is retried until the client's ``timeout``. After a failure nothing more is sent, so records are never
    reordered; ``unsent`` lists those that are not known to be stored.
    """

    def __init__(self, session: Session, path: str, linger: float) -> None:
        """Create a producer for the topic at ``path``. It waits ``linger`` seconds for more records before sending a batch."""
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
        """Queue a record for sending. Wait only if 10,000 records or 16 MiB are already queued.

        The arguments are those of ``Topic.send``. The record is durable once ``flush`` returns or the block exits without an
        exception.

        Raises:
            AyderError: An earlier batch failed. This record was not queued.
            TypeError: The value cannot be encoded as JSON, or the key is neither ``str`` nor ``bytes``.
        """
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
        """Wait until all queued records are durable. Raises the ``AyderError`` of a batch that failed."""
        self._flushing = True
        self.wakeup.set()
        while self._failure is None and self.unsent:
            yield Wait(self._progress, MAX_WAIT_S)
        self._flushing = False
        self._raise_failure()

    # -- background work ---------------------------------------------------------------------------------------------
    def begin(self) -> Plan[None]:
        return
        yield

    def work(self) -> Plan[bool]:
        """Send batches until the block has exited and the queue is empty."""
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
