"""Chooses partitions, and submits records that first need their topic created or their values validated."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

from ayder.broker.broker import Broker
from ayder.broker.state.topics import Topic, partition_for_key, partitions_at_first_use
from ayder.broker.topic_growth import growth_settled
from ayder.http.awaiting import response_of
from ayder.http.context import Context, require_ready
from ayder.http.handlers.produce.options import ProduceHead
from ayder.http.messages import Answer, Deferred, Request, Response, Work
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import check_name

_VALUE_OVERHEAD_BYTES = 64
"""Approximate memory of a ``bytes`` object in a list, apart from its content."""


def choose_partition(
    broker: Broker, topic: Topic, asked: int | None, key: bytes, idempotency_key: bytes, among: int | None = None
) -> int:
    """Return a record's partition. Without a record key, the idempotency key is hashed, so that a retry gets the same one.

    ``among`` is the number of partitions to choose from, if another record of the request has already determined it.
    """
    if asked is not None:
        if not 0 <= asked < len(topic.partitions):
            broker.partition(topic, asked)  # raises partition_not_found
        return asked
    if not idempotency_key:
        return broker.choose_partition(topic, key)
    among = among or (_choices(broker, topic, None, key, idempotency_key) if topic.growths else len(topic.partitions))
    return partition_for_key(key or idempotency_key, among, repeats=bool(key))


def _choices(broker: Broker, topic: Topic, asked: int | None, key: bytes, idempotency_key: bytes) -> int:
    """Return the number of partitions among which the request's records are placed. The arguments describe its first record.

    A retry gets the partition count at the time of its first attempt, even if partitions have been added since.
    """
    if not (topic.growths and idempotency_key):
        return len(topic.partitions)
    return partitions_at_first_use(topic, topic.partitions, asked, key, idempotency_key, broker.now_ms())


def require_no_epoch(head: ProduceHead) -> None:
    """Raise ``AyderError`` (epoch_changed) if a request for a sealed topic specifies an epoch."""
    if head.options.epoch:
        raise AyderError(
            ErrorCode.EPOCH_CHANGED,
            "this is a sealed topic, which has no epoch; the given epoch belongs to an earlier topic with the same name",
            epoch=None,
        )


class Submission(ABC):
    """The records of one produce request, to be submitted to a topic."""

    __slots__ = ("_context", "_head", "_request")

    new_topic_storage = ""
    """The storage of a topic that the request creates. Empty selects ``topics.default_storage``."""

    def __init__(self, context: Context, request: Request, head: ProduceHead) -> None:
        self._context = context
        self._request = request
        self._head = head

    @abstractmethod
    def submit(self, topic: Topic) -> Deferred | Response:
        """Pass the records to the broker. If this raises ``AyderError``, nothing was submitted."""

    @abstractmethod
    def values(self) -> Sequence[bytes]:
        """Return the values of all records, in order."""

    @abstractmethod
    def first(self) -> tuple[int | None, bytes]:
        """Return the first record's requested partition (or ``None``) and its key."""

    def first_partition(self, topic: Topic) -> int:
        """Return the first record's partition, whose idempotency window determines whether the request is a retry."""
        return choose_partition(self._context.broker, topic, *self.first(), self._head.idempotency_key)

    def choices(self, topic: Topic) -> int:
        """Return the number of partitions over which records without an explicit partition are distributed."""
        return _choices(self._context.broker, topic, *self.first(), self._head.idempotency_key)

    def is_retry(self, topic: Topic) -> bool:
        """Return whether the topic has already seen the request's idempotency key.

        A retry stores nothing and gets the result of the first attempt, even if the topic's schema has changed since.
        """
        return bool(self._head.idempotency_key) and self.stored_digest(topic) is not None

    def stored_digest(self, topic: Topic) -> bytes | None:
        """Return the digest of the request that first used this request's idempotency key, if there was one."""
        window = topic.partitions[self.first_partition(topic)].window
        first = window.find(self._head.idempotency_key, self._context.broker.now_ms())
        return None if first is None else first.digest

    @property
    def must_wait(self) -> bool:
        """Whether the request must wait until partitions have been added, because it may be a retry whose partition is not yet
        known.
        """
        return bool(self._context.broker.growing and self._head.idempotency_key)

    def respond(self, highest_partition: int | None) -> Answer:
        """Submit the records and return the pending response. A missing topic is created first, by ``create_topic``.

        They are submitted immediately if the topic exists, has no schema and ``must_wait`` is false, and otherwise in a task.
        """
        topic = self._context.broker.state.catalogue.by_name.get(self._head.topic)
        if topic is None:
            return self.create_topic(highest_partition)
        return self.submit(topic) if topic.schema is None and not self.must_wait else Work(self.check_and_submit)

    def create_topic(self, highest_partition: int | None) -> Work:
        """Create the topic, then submit. ``highest_partition`` is the highest partition that the request specifies, if any.

        Raises ``AyderError`` without creating the topic if the request could not succeed.
        """
        name, settings = check_name("topic", self._head.topic), self._context.config.topics
        if self._head.options.epoch or not settings.auto_create:
            self._context.broker.topic(name)  # raises; a new topic could never have the requested epoch
        partitions = settings.default_partitions
        if highest_partition is not None and not 0 <= highest_partition < partitions:
            raise AyderError(
                ErrorCode.PARTITION_NOT_FOUND,
                f"partition {highest_partition} does not exist: topic {name!r} would be created with partitions 0 to "
                f"{partitions - 1}",
                topic=name,
                partition=highest_partition,
            )
        return Work(self._create_and_submit)

    async def _create_and_submit(self) -> Response:
        broker, name = self._context.broker, self._head.topic
        if name not in broker.state.catalogue.by_name:
            command = broker.creation_of(name, self._context.config.topics.default_partitions, storage=self.new_topic_storage)
            try:
                await broker.execute(command, timeout_ms=self._head.options.ack.timeout_ns // 1_000_000 or None)
            except AyderError as error:
                if error.code is not ErrorCode.TOPIC_EXISTS:  # created concurrently with a different partition count
                    raise
        return await self.check_and_submit()

    async def check_and_submit(self) -> Response:
        """Validate the values against the topic's schema, if any, then submit. Revalidate if the schema changes meanwhile."""
        context = self._context
        topic = context.broker.topic(self._head.topic)
        checked_by = None
        while True:
            if self.must_wait and topic.topic_id in context.broker.growing:
                await growth_settled(context.broker, topic)
            elif topic.schema is not None and topic.schema != checked_by and not self.is_retry(topic):
                checked_by = topic.schema
                values = self.values()
                if self._request.reservation is not None:
                    self._request.reservation.grow(sum(map(len, values)) + _VALUE_OVERHEAD_BYTES * len(values))
                await context.schema_check.check_all(checked_by, values)
            else:
                break
            require_ready(context)
            topic = context.broker.topic(self._head.topic)
        return await response_of(self.submit(topic))
