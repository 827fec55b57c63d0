"""Delivers one queue to one URL, on the leader.

A delivery is ``concurrency`` ordinary queue workers, each of which leases one record, sends it, and acknowledges or nacks it.
Ordering, backoff, attempts and dead letters are therefore those of the queue, and the backlog stays in the log.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Final

import attrs
import trio

from ayder.broker.queues.last_attempts import submit_and_wait
from ayder.broker.queues.leased_batch import ReceiveOptions, slice_page
from ayder.broker.rocket_topics import ROCKET
from ayder.broker.state.queues import BY_PARTITION, Queue
from ayder.broker.state.topics import Topic
from ayder.http.upstream.pool import ConnectionPool, UpstreamError
from ayder.http.upstream.trust import client_context
from ayder.http.webhooks.receiver_health import ReceiverHealth, Result
from ayder.http.webhooks.requests import Event, event_of, request_headers, result_of
from ayder.http.webhooks.secret_files import OutboundHook
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_ops import BACKOFF_MS, QueueOp, QueueOpKind
from ayder.node.node import Node
from ayder.runtime import clocks

__all__ = ["WEBHOOKS_TASK", "Delivery", "subject_of"]

logger = logging.getLogger("ayder.webhooks")

WEBHOOKS_TASK: Final = "webhooks"
_MAX_RESPONSE_BYTES: Final = 64 << 10
_MAX_LEASED_BYTES: Final = 4 << 20
_LEASE_MARGIN_MS: Final = 10_000
"""Time by which a lease outlasts the request's timeout, so that the result can still be committed."""
_WAIT_MS: Final = 5_000
_PROBE_WAIT_MS: Final = 500
_RETRY_S: Final = 1.0
_MAX_BLOCKED_S: Final = 3600.0
"""Maximum time for which failing records keep their last attempt in an ordered queue, where they may block all others."""
_STOP_GRACE_S: Final = 2.0
"""Time that requests in progress get to finish when a delivery is stopped."""


def subject_of(hook: OutboundHook) -> str:
    """Return the name under which the supervisor tracks a hook's failures."""
    return f"{hook.config.topic}/{hook.config.group}"


@attrs.frozen(slots=True)
class _Lease:
    queue: Queue
    topic: Topic
    event: Event
    is_probe: bool


class Delivery:
    """The workers of one outbound hook, for one leadership term. ``counts`` receives the number of requests by result."""

    def __init__(self, node: Node, hook: OutboundHook, counts: Counter[str]) -> None:
        self.hook = hook
        self.health = ReceiverHealth()
        self.problem = ""
        """Why the queue cannot be read; empty if it can."""
        self.term = node.driver.consensus.current_term
        self.finished = trio.Event()
        self._node = node
        self._counts = counts
        config = hook.config
        # Connecting times out first, which tells an unreachable receiver from a slow one.
        self._pool = ConnectionPool(config.url, client_context, node.driver.poller, connect_timeout_s=config.timeout_ms / 2000)
        self._target = b"/" + config.url[len(config.origin) :].removeprefix("/").encode()
        self._labels = {"topic": config.topic, "group": config.group}
        self._probing = trio.Lock()
        self._waits: dict[trio.CancelScope, float] = {}
        """The waits that ``stop`` cancels, each with its grace period in seconds."""
        self._is_stopping = False

    async def run(self) -> None:
        """Deliver records until stopped."""
        with closing(self._pool):
            async with trio.open_nursery() as nursery:
                for number in range(self.hook.config.concurrency):
                    # The names are the same on every node, so a new leader takes over the workers' partitions at once.
                    nursery.start_soon(self._work, f"webhook-{number}")

    def stop(self) -> None:
        """Lease no more records. Those whose requests do not finish soon return to the queue without using an attempt."""
        self._is_stopping = True
        for scope, grace_s in self._waits.items():
            scope.deadline = min(scope.deadline, trio.current_time() + grace_s)

    def close_idle_connections(self) -> None:
        """Close the connections that are too old to be reused."""
        self._pool.close_expired()

    @contextmanager
    def _until_stopped(self, grace_s: float = 0.0) -> Iterator[None]:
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
        depth = 1 if queue.settings.order == BY_PARTITION else self.health.depth
        options = ReceiveOptions(depth, _MAX_LEASED_BYTES, config.timeout_ms + _LEASE_MARGIN_MS, worker)
        batch = await node.queues.receive(queue, topic, options, _PROBE_WAIT_MS if is_probe else _WAIT_MS)
        if not batch.leased:
            return None
        ranges = batch.ranges  # only the last record is sent; the ones before it are released
        partition, first, count, number = ranges.pop()
        page = slice_page(batch.leased[-1].page, first + count - 1, 1)
        node.queues.release_nowait(queue, topic, ranges + ([(partition, first, count - 1, number)] if count > 1 else []))
        return _Lease(queue, topic, event_of(node.config.cluster.name, page, number), is_probe)

    async def _send(self, event: Event) -> Result:
        headers = request_headers(self.hook, event, clocks.wall_clock_ms() // 1000)
        timeout_ms = self.hook.config.timeout_ms
        try:
            with trio.move_on_after(timeout_ms / 1000):
                response = await self._pool.request(
                    "POST", self._target, headers, event.record.value, max_body=_MAX_RESPONSE_BYTES
                )
                return result_of(response, clocks.wall_clock_ms() // 1000)
        except UpstreamError as error:
            return Result(None, f"the request failed: {error}", sent=error.was_sent)
        return Result(None, f"the receiver did not respond within {timeout_ms} ms")

    async def _settle(self, lease: _Lease, result: Result | None) -> None:
        """Acknowledge, nack or release a record. ``result`` is ``None`` if its request was cancelled or never started."""
        queues, queue, held = self._node.queues, lease.queue, lease.event.range
        if result is not None and not result.error:
            self._succeeded(lease, result)
            await submit_and_wait(queues.dispatcher(queue, lease.topic), [QueueOp(QueueOpKind.ACK, *held, 0)])
        elif result is not None and self._failed(lease, result):
            delay_ms = int(result.retry_after_s * 1000) or BACKOFF_MS
            await queues.nack(queue, lease.topic, [held], delay_ms, result.error)
        else:
            await queues.release(queue, lease.topic, [held])

    def _succeeded(self, lease: _Lease, result: Result) -> None:
        if self.health.is_down:
            logger.info("a webhook receiver has recovered", extra=self._labels)
        self._counts["delivered"] += 1
        self.problem = ""
        self.health.succeeded(result, lease.event.webhook_id)

    def _failed(self, lease: _Lease, result: Result) -> bool:
        """Record a failure, and return whether it uses an attempt."""
        health = self.health
        before = health.is_down, health.is_gone
        self._counts["failed"] += 1
        now = trio.current_time()
        is_blocking = lease.queue.settings.order != "none" and now - health.failing_since > _MAX_BLOCKED_S
        is_last = not is_blocking and self._node.queues.has_last_attempt(lease.queue, [lease.event.range])
        uses_attempt = health.failed(result, lease.event.webhook_id, now, is_probe=lease.is_probe, is_last_attempt=is_last)
        if (health.is_down, health.is_gone) != before:
            action = "stopped" if health.is_gone else "slowed down"
            logger.warning(
                "delivery to a failing webhook receiver has %s", action, extra={**self._labels, "reason": result.error}
            )
        return uses_attempt
