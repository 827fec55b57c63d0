"""Queues: workers of a group share a topic, each record leased to one of them.

Owns: jobs, their renewal and their end. Must not know: who gets which record (the node decides), threads, tasks.
"""

from __future__ import annotations

import base64
import logging
import math
import warnings
from collections import deque
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any, Generic

from ayder.client.acks import ACK_DELAY_S, AckBuffer, Messages
from ayder.client.beside import BackgroundContext
from ayder.client.errors import AyderError
from ayder.client.plans import Pages, Plan, Reply, W, Wait, call, pages
from ayder.client.records import Record, as_bytes
from ayder.client.rules import Call, json_of
from ayder.client.session import Resource, Session, path_segment

__all__ = ["Job", "Queue", "Worker"]

WAIT_S = 10.0
"""A node waits so long for a record that can be given out."""
MAX_REASON_LENGTH = 1000

logger = logging.getLogger("ayder.client")


class Queue(Resource[W]):
    """A topic that the workers of a group share."""

    def __init__(self, session: Session, topic: str, group: str) -> None:
        super().__init__(session)
        self.topic = topic
        self.group = group
        self.path = f"/broker/queue/{path_segment(topic)}/{path_segment(group)}"

    @pages
    def jobs(self, *, lease: float = 30.0, follow: bool = True, batch: int = 1, worker: str | None = None) -> Pages[Job[W]]:
        """Records for this worker, one after the other: ``for job in queue.jobs(): with job: …``.

        A record comes back, to any worker, ``lease`` seconds after its worker died. Without ``follow`` it ends when there is no
        work. A ``batch`` saves calls for quick jobs. ``worker`` is a name that stays over restarts, for queues by partition.
        """
        return _Jobs(self._session, self, lease, batch, worker or self._session.new_key(), follow=follow)

    def worker(self) -> Worker[W]:
        """Return a ``Worker``, which batches acknowledgements for higher throughput. Use it in a ``with`` block."""
        return Worker(self._session, self)

    @call
    def configure(
        self,
        *,
        order: str | None = None,
        max_attempts: int | None = None,
        dead_letter: str | None = None,
        backoff: Sequence[float] | None = None,
    ) -> Plan[None]:
        """Set order, attempts, dead letters, and the seconds between attempts; what is left out gets its default."""
        backoff_ms = None if backoff is None else [round(seconds * 1000) for seconds in backoff]
        settings = {"order": order, "max_attempts": max_attempts, "dead_letter": dead_letter, "backoff_ms": backoff_ms}
        body = as_bytes({name: value for name, value in settings.items() if value is not None})
        return self._session.policy.execute(Call("PUT", self.path, lambda _reply: None, body=body))

    @call
    def info(self) -> Plan[Mapping[str, Any]]:
        """What is ready, in flight, delayed and dead."""
        return self._session.policy.execute(Call("GET", self.path, json_of, changes=False))


class Job(BackgroundContext[W]):
    """A record to work on. Leaving its ``with`` block acknowledges it; an exception gives it back, and goes on its way.

    The lease is renewed while the block runs. Should it be lost, another worker gets the record: an ``async`` block is cancelled
    then, blocking code can look at ``lost``.
    """

    def __init__(
        self,
        session: Session,
        queue: Queue[W],
        lease: float,
        record: Record,
        receipt: str,
        attempt: int,
        acks: AckBuffer | None = None,
    ) -> None:
        super().__init__(session)
        self.queue: Queue[W] = queue
        self.record = record
        self.receipt = receipt
        """Stands for this lease in calls and transactions."""
        self.attempt = attempt
        """1 for the first."""
        self.lacks_block = False
        """Whether the program has it, and neither began its ``with`` block nor acknowledged it in a transaction."""
        self.lost = False
        """Whether another worker may have the record."""
        self.is_settled = False
        """Whether a transaction has acknowledged it."""
        self._lease = lease
        self._retry: dict[str, object] | None = None
        self._renew_at = 0.0
        self._acks = acks
        """The buffered acknowledgements of the ``Worker`` that received this job, if any."""

    def __repr__(self) -> str:
        return f"Job({self.record}, attempt={self.attempt})"

    def __del__(self) -> None:
        """Warn of a loop that lacks ``with job:``: it seems to work, and does everything again when the leases end."""
        if self.lacks_block:
            text = f"a record of {self.record.topic!r} was not acknowledged and comes again: write `with job:` around the work"
            warnings.warn(text, RuntimeWarning, stacklevel=2)

    @property
    def value(self) -> bytes:
        """Of the record."""
        return self.record.value

    @property
    def key(self) -> bytes:
        """Of the record."""
        return self.record.key

    @property
    def text(self) -> str:
        """The value as UTF-8."""
        return self.record.text

    def json(self) -> Any:
        """The value decoded from JSON."""
        return self.record.json()

    def retry(self, after: float | timedelta | None = None, reason: str = "") -> None:
        """Have the record given back at the end of the block, for another attempt in so many seconds (else as the queue says)."""
        seconds = after.total_seconds() if isinstance(after, timedelta) else after
        self._retry = _nack_fields(seconds, reason)

    # -- around and beside the block ---------------------------------------------------------------------------------
    def begin(self) -> Plan[None]:
        """See ``BackgroundContext``."""
        self.lacks_block = False
        self._renew_at = self._session.policy.now() + self._lease / 3
        return
        yield

    def work(self) -> Plan[bool]:
        """See ``BackgroundContext``."""
        now = self._session.policy.now
        while True:
            yield Wait(self.wakeup, max(0.0, self._renew_at - now()))
            if self.stopping:
                return False
            try:
                yield from self.renew()
            except AyderError as error:
                logger.warning("the lease of a record of %s was lost: %s", self.record.topic, error)
                self.lost = True
                return True
            self._renew_at = now() + self._lease / 3

    def _idle_s(self) -> float:
        return self._lease / 3

    def renew(self) -> Plan[None]:
        """Have the lease begin anew. Raises ``Conflict`` if it is over."""
        return self._settle("extend", {"lease_ms": round(self._lease * 1000)}, timeout=self._lease / 3)

    def end(self, error: BaseException | None) -> Plan[None]:
        """See ``BackgroundContext``."""
        if self.is_settled or self.lost:
            return
        verb, fields = "ack", dict[str, object]()
        if error is not None:
            verb, fields = "nack", _nack_fields(None if isinstance(error, Exception) else 0, f"{type(error).__name__}: {error}")
        elif self._retry is not None:
            verb, fields = "nack", self._retry
        elif self._acks is not None and self._acks.add(self, self._lease):
            return
        yield from self._send_earlier_acks()
        try:
            yield from self._settle(verb, fields, timeout=self.at_most(self._lease))
        except AyderError as problem:  # the lease ends by itself, and the record is tried again
            logger.warning("a record of %s was not settled: %s", self.record.topic, problem)
            self.lost = True

    def _send_earlier_acks(self) -> Plan[None]:
        """Send the worker's buffered acknowledgements. A queue ordered by partition accepts receipts only in order."""
        if self._acks is not None:
            yield from self._acks.flush(self.at_most(self._lease))

    def _settle(self, verb: str, fields: Mapping[str, object], timeout: float) -> Plan[None]:
        body = as_bytes({"receipts": [self.receipt], **fields})
        return self._session.policy.execute(
            Call("POST", f"{self.queue.path}/{verb}", lambda _reply: None, body=body, timeout=timeout)
        )


class Worker(BackgroundContext[W]):
    """A queue consumer that batches its acknowledgements. Create one with ``Queue.worker()``::

        with queue.worker() as worker:
            for job in worker.jobs(batch=50):
                with job:
                    handle(job.value)

    Unlike with ``Queue.jobs()``, leaving the block of a job does not wait for its acknowledgement. That is sent with the next
    receive request, or in the background after 50 ms, whichever comes first. Leaving the worker's block sends the rest, even
    after ``break``, an exception or a cancellation. If the process is killed first, the finished jobs are redelivered.

    If an acknowledgement fails, a warning is logged, ``job.lost`` is set, and the next ``flush()`` raises.
    """

    def __init__(self, session: Session, queue: Queue[W]) -> None:
        super().__init__(session)
        self._queue: Queue[W] = queue
        self._acks = AckBuffer(session, queue.topic, queue.path, self.wakeup)

    @pages
    def jobs(self, *, lease: float = 30.0, follow: bool = True, batch: int = 1, worker: str | None = None) -> Pages[Job[W]]:
        """Iterate over jobs whose acknowledgements this worker batches. The arguments and errors are those of ``Queue.jobs``."""
        return _Jobs(self._session, self._queue, lease, batch, worker or self._session.new_key(), self._acks, follow=follow)

    @call
    def flush(self) -> Plan[None]:
        """Wait until the acknowledgements of all finished jobs are durable.

        Raises:
            Conflict: A lease was lost since the previous flush, so another worker may process that record too.
            AyderError: An acknowledgement failed for another reason since the previous flush.
        """
        yield from self._acks.flush()
        failure, self._acks.failure = self._acks.failure, None
        if failure is not None:
            raise failure

    def begin(self) -> Plan[None]:
        self._acks.is_open = True
        return
        yield

    def work(self) -> Plan[bool]:
        acks = self._acks
        while not self.stopping:
            if not acks.is_timer_set:
                yield Wait(self.wakeup, WAIT_S)
                continue
            yield Wait(self.wakeup, ACK_DELAY_S)
            acks.is_timer_set = False
            if not self.stopping:
                yield from acks.flush()
        return False

    def end(self, error: BaseException | None) -> Plan[None]:
        self._acks.close()
        return self._acks.flush(self.at_most(math.inf))


class _Jobs(Generic[W]):
    """The ``Pages`` of a worker, one job each, so that each is looked at when its turn comes."""

    def __init__(
        self,
        session: Session,
        queue: Queue[W],
        lease: float,
        batch: int,
        worker: str,
        acks: AckBuffer | None = None,
        *,
        follow: bool,
    ) -> None:
        self._acks = acks
        self._session = session
        self._queue: Queue[W] = queue
        self._lease = lease
        self._follow = follow
        self._parameters = {"limit": batch, "lease_ms": round(lease * 1000), "encoding": "b64", "worker": worker}
        self._waiting: deque[Job[W]] = deque()
        self._received_at = 0.0

    def next_page(self) -> Plan[Sequence[Job[W]] | None]:
        """See ``Pages``."""
        if not self._waiting:
            yield from self._receive()
            if not self._waiting:
                return [] if self._follow else None
        job = self._waiting.popleft()
        if self._session.policy.now() - self._received_at > self._lease / 3:  # it waited for those before it
            try:
                yield from job.renew()
            except AyderError:
                return []
        job.lacks_block = True
        return [job]

    def _receive(self) -> Plan[None]:
        messages: Messages = []
        if self._acks is not None:
            # This request does not wait for records: the outcome of its acknowledgements would be unknown until it returned.
            messages = yield from self._acks.send("receive", "ack", self._parameters, math.inf)
            if not messages:
                yield from self._acks.flush()  # in an ordered queue, an acknowledgement can make the next record available
        if not messages:
            messages = yield from self._poll()
        self._received_at = self._session.policy.now()
        for message in messages:
            record = _record(self._queue.topic, message)
            job = Job(self._session, self._queue, self._lease, record, message["receipt"], message["attempt"], self._acks)
            self._waiting.append(job)

    def _poll(self) -> Plan[Messages]:
        wait_s = WAIT_S if self._follow else 0.0
        parameters = {**self._parameters, "wait_ms": round(wait_s * 1000)}
        # Received twice because an answer was lost, records only wait until that lease ends: nothing is unknown.
        received = Call("POST", f"{self._queue.path}/receive", _messages, parameters, changes=False, wait_s=wait_s)
        policy = self._session.policy
        execute = policy.execute
        if self._follow:
            execute = policy.execute_until_available if self._received_at else policy.execute_when_topic_exists
        return execute(received)


def _messages(reply: Reply) -> Messages:
    return list(json_of(reply)["messages"])


def _record(topic: str, message: Mapping[str, Any]) -> Record:
    return Record(
        topic,
        message["partition"],
        message["offset"],
        message["timestamp_ms"],
        base64.b64decode(message.get("key_b64", "")),
        base64.b64decode(message["value_b64"]),
        message.get("headers", {}),
    )


def _nack_fields(seconds: float | None, reason: str) -> dict[str, object]:
    delay = {} if seconds is None else {"delay_ms": round(seconds * 1000)}
    return {**delay, **({"reason": reason[:MAX_REASON_LENGTH]} if reason else {})}
