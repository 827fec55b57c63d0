"""Delivers one queue to one URL, on the leader.

A *delivery* consists of ``concurrency`` ordinary queue workers, each of which leases one record, sends it, and acknowledges or
nacks it. Ordering, backoff, attempts and dead letters are therefore those of the queue, and the backlog stays in the log.
Before a delivery leases its first record, it releases the leases that earlier leaders granted.

``receiver_health.py`` derives the receiver's state from its responses:

* *Up*: all workers send, except during a pause that a failure has caused.
* *Down*, after ten failures in a row: the workers take turns to send a *probe*, which is one record after each pause. The
  receiver is up again as soon as it accepts a record, or responds with an error that concerns only that record.
* *Gone*, after a 410: nothing is sent until a reload of the configuration replaces the delivery.

Invariants: a record is acknowledged only after a 2xx response. A record whose request was cancelled or never sent is released,
which does not use one of its attempts.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Final, NamedTuple

import trio

from ayder.broker.queues.last_attempts import Range, submit_and_wait
from ayder.broker.queues.leased_batch import ReceiveOptions, slice_page
from ayder.broker.rocket_topics import ROCKET
from ayder.broker.state.queues import BY_PARTITION, Queue
from ayder.broker.state.topics import Topic
from ayder.http.upstream.connection import UpstreamError
from ayder.http.upstream.third_party import ThirdPartyClient
from ayder.http.upstream.trust import client_context
from ayder.http.webhooks.receiver_health import ReceiverHealth, Result
from ayder.http.webhooks.requests import Event, event_of, request_headers, result_of
from ayder.http.webhooks.secret_files import OutboundHook
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_ops import QueueOp, QueueOpKind, coalesced
from ayder.model.records import partition_uid
from ayder.node.node import Node
from ayder.runtime import clocks

logger = logging.getLogger("ayder.webhooks")

WEBHOOKS_TASK: Final = "webhooks"
_WORKER_PREFIX: Final = "webhook-"
_MAX_LEASED_BYTES: Final = 4 << 20
_LEASE_MARGIN_MS: Final = 10_000
"""Time by which a lease outlasts the request's timeout, so that the result can still be committed."""
_WAIT_MS: Final = 5_000
_PROBE_WAIT_MS: Final = 500
_PROBE_CANDIDATES: Final = 1000
"""A probe leases this many records and sends the one with the fewest attempts, so that it avoids records that always fail."""
_RETRY_S: Final = 1.0
_STOP_GRACE_S: Final = 2.0
"""Time that requests in progress get to finish when a delivery is stopped."""


def subject_of(hook: OutboundHook) -> str:
    """Return the name under which the supervisor tracks a hook's failures."""
    return f"{hook.config.topic}/{hook.config.group}"


class _Lease(NamedTuple):
    queue: Queue
    topic: Topic
    event: Event


def _attempts(queue: Queue, held: Range) -> int:
    partition, offset, _, _ = held
    records = queue.in_flight.get(partition_uid(queue.topic_id, partition))
    return 0 if records is None else sum(records.attempts_of(offset, 1))


class Delivery:
    """The workers of one outbound hook, for one leadership term.

    Requests are counted in ``counts``, by result. Leases numbered up to ``last_inherited`` were granted by earlier leaders.
    """

    def __init__(self, node: Node, hook: OutboundHook, counts: Counter[str], last_inherited: int) -> None:
        config = hook.config
        self.hook = hook
        self.health = ReceiverHealth(config.max_unavailable_ms / 1000)
        self.problem = ""
        """Why the queue cannot be read; empty if it can."""
        self.term = node.driver.consensus.current_term
        self.finished = trio.Event()
        self._node = node
        self._counts = counts
        self.client = ThirdPartyClient(config.url, client_context, config.timeout_ms)
        # A queue that is ordered by partition assigns partitions to worker names. Fixed names let a new leader keep them.
        self._workers = [f"{_WORKER_PREFIX}{number}" for number in range(config.concurrency)]
        self._last_inherited = last_inherited
        self._has_taken_over = False
        self._taking_over = trio.Lock()
        self._labels = {"topic": config.topic, "group": config.group}
        self._probing = trio.Lock()
        self._waits: dict[trio.CancelScope, float] = {}
        """The waits that ``stop`` cancels, each with its grace period in seconds."""
        self._is_stopping = False

    async def run(self) -> None:
        """Deliver records until stopped."""
        with closing(self.client):
            async with trio.open_nursery() as nursery:
                for worker in self._workers:
                    nursery.start_soon(self._work, worker)

    def stop(self) -> None:
        """Lease no more records. Those whose requests do not finish soon return to the queue without using an attempt."""
        self._is_stopping = True
        for scope, grace_s in self._waits.items():
            scope.deadline = min(scope.deadline, trio.current_time() + grace_s)

    @contextmanager
    def _until_stopped(self, grace_s: float = 0.0) -> Iterator[None]:
        """Cancel the block ``grace_s`` seconds after ``stop`` is called, or immediately if it has been called already."""
        with trio.CancelScope() as scope:
            if self._is_stopping:
                scope.cancel()
            self._waits[scope] = grace_s
            try:
                yield
            finally:
                del self._waits[scope]

    async def _work(self, worker: str) -> None:
        supervisor, subject = self._node.supervisor, subject_of(self.hook)
        while not self._is_stopping:
            try:
                await self._step(worker)
                self.problem = ""
                continue
            except AyderError as error:
                self.problem = error.message
            except Exception as error:
                self.problem = "an unexpected error occurred; see the leader's log"
                supervisor.report(WEBHOOKS_TASK, subject, error)
            with self._until_stopped():
                await trio.sleep(max(_RETRY_S, supervisor.retry_delay(WEBHOOKS_TASK, subject)))

    async def _step(self, worker: str) -> None:
        if not self.health.is_down:
            await self._deliver_next(worker, is_probe=False)
            return
        # Workers take turns, because in a queue that is ordered by partition each can receive only its own partitions.
        async with self._probing:
            if self.health.is_down:
                await self._deliver_next(worker, is_probe=True)

    async def _deliver_next(self, worker: str, *, is_probe: bool) -> None:
        lease = None
        with self._until_stopped():
            await trio.sleep_until(float("inf") if self.health.is_gone else self.health.paused_until)
            if self._may_send(is_probe):
                lease = await self._lease(worker, is_probe)
        if lease is None:
            return
        result = None
        if self._may_send(is_probe):  # another request may have failed while this worker was waiting for a record
            with self._until_stopped(_STOP_GRACE_S):
                result = await self._send(lease.event)
        await self._settle(lease, result)

    def _may_send(self, is_probe: bool) -> bool:
        health = self.health
        is_blocked = self._is_stopping or health.is_gone or (health.is_down and not is_probe)
        return not is_blocked and trio.current_time() >= health.paused_until

    async def _lease(self, worker: str, is_probe: bool) -> _Lease | None:
        """Wait for a record and lease it. Raises ``AyderError``."""
        node, config = self._node, self.hook.config
        topic = node.broker.state.catalogue.by_name.get(config.topic)
        if topic is None:
            await trio.sleep(_RETRY_S)
            return None
        if topic.storage == ROCKET:
            raise AyderError(ErrorCode.NOT_SUPPORTED, "rocket topics do not support queues; use a sealed topic")
        queue = node.queues.find(topic, config.group) or await node.queues.open(topic, config.group)
        if not self._has_taken_over:
            await self._take_over(queue, topic)
        in_order = queue.settings.order == BY_PARTITION
        limit = _PROBE_CANDIDATES if is_probe and not in_order else 1
        options = ReceiveOptions(limit, _MAX_LEASED_BYTES, config.timeout_ms + _LEASE_MARGIN_MS, worker)
        batch = await node.queues.receive(queue, topic, options, _PROBE_WAIT_MS if is_probe else _WAIT_MS)
        if not batch.leased:
            return None
        # Keep the record with the fewest attempts and release the others. Only a probe leases more than one.
        leased = [(number, first + n, 1, lease) for number, first, count, lease in batch.ranges for n in range(count)]
        partition, offset, _, lease = chosen = min(leased, key=lambda held: _attempts(queue, held))
        uid = partition_uid(topic.topic_id, partition)
        if in_order and uid in queue.in_flight and (floor := queue.in_flight[uid].floor) < offset:
            # The partition's first unfinished record (``floor``) is an earlier one, whose result could not be committed.
            # This worker still holds it, and it must go first.
            await node.queues.release(queue, topic, [(partition, floor, 1, queue.in_flight[uid].lease_of(floor)), chosen])
            return None
        node.queues.release_nowait(queue, topic, coalesced([held for held in leased if held != chosen]))
        page = next(held.page for held in batch.leased if held.lease == lease)
        return _Lease(queue, topic, event_of(node.config.cluster.name, slice_page(page, offset, 1), lease))

    async def _take_over(self, queue: Queue, topic: Topic) -> None:
        """Release the leases that earlier leaders granted, and any partitions assigned to workers that no longer exist."""
        async with self._taking_over:
            if self._has_taken_over:
                return
            await self._node.queues.take_back(queue, topic, self._last_inherited)
            for owner in sorted({records.owner for records in queue.in_flight.values()}):
                if owner.startswith(_WORKER_PREFIX) and owner not in self._workers:
                    await self._node.queues.release(queue, topic, [], owner)
            self._has_taken_over = True

    async def _send(self, event: Event) -> Result:
        headers = request_headers(self.hook, event, clocks.wall_clock_ms() // 1000)
        try:
            return result_of(await self.client.post(headers, event.record.value), clocks.wall_clock_ms() // 1000)
        except UpstreamError as error:
            return Result(None, f"the request failed: {error}", sent=error.was_sent)

    async def _settle(self, lease: _Lease, result: Result | None) -> None:
        """Acknowledge, nack or release a record. ``result`` is ``None`` if its request was cancelled or never started."""
        queues, queue, held = self._node.queues, lease.queue, lease.event.range
        if result is None or not self._record(result, lease.event):
            await queues.release(queue, lease.topic, [held])
        elif result.error:  # the last delay of the backoff is repeated
            backoff = queue.settings.backoff_ms or (0,)
            delay_ms = max(backoff[min(_attempts(queue, held), len(backoff)) - 1], int(result.retry_after_s * 1000))
            await queues.nack(queue, lease.topic, [held], delay_ms, result.error)
        else:
            self.problem = ""
            await submit_and_wait(queues.dispatcher(queue, lease.topic), [QueueOp(QueueOpKind.ACK, *held, 0)])

    def _record(self, result: Result, event: Event) -> bool:
        """Update the receiver's health with a request's result, and return whether it uses one of the record's attempts."""
        health = self.health
        was_down, was_gone = health.is_down, health.is_gone
        self._counts["failed" if result.error else "delivered"] += 1
        is_attempt = health.record(result, event.webhook_id, trio.current_time())
        if was_down and not health.is_down:
            logger.info("a webhook receiver has recovered", extra=self._labels)
        elif (health.is_down, health.is_gone) != (was_down, was_gone):
            action = "stopped" if health.is_gone else "slowed down"
            logger.warning(
                "delivery to a failing webhook receiver has %s", action, extra={**self._labels, "reason": result.error}
            )
        return is_attempt
