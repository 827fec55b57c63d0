"""Waits for a queue's records within the allowance for long polls, for the queue endpoints and for SQS."""

from __future__ import annotations

from ayder.broker.queues.leasing.leased_batch import LeasedBatch, ReceiveOptions
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic
from ayder.http.context import Context


async def receive_or_wait(context: Context, queue: Queue, topic: Topic, options: ReceiveOptions, wait_ms: int) -> LeasedBatch:
    """Like ``QueueCoordinator.receive``. If too many requests wait and no record is due, raise ``AyderError`` (overloaded)."""
    refusal = context.stream_limiter.long_poll_refusal()
    if wait_ms and refusal is None:
        with context.stream_limiter.long_poll():
            return await context.queues.receive(queue, topic, options, wait_ms)
    batch = await context.queues.receive(queue, topic, options, 0)
    if wait_ms and refusal is not None and not batch.leased:
        raise refusal
    return batch
