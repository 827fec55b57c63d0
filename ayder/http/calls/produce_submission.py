"""Submission of records whose topic must be created, or whose values must be checked, before they may enter the log.

Owns: both steps, and the choice of a record's partition. Must not know: how records are encoded or answered.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

from ayder.broker.broker import Broker
from ayder.broker.state.topics import Topic, partition_for_key, partitions_at_first_use
from ayder.broker.topic_growth import growth_settled
from ayder.http.awaiting import response_of
from ayder.http.calls.produce_options import ProduceHead
from ayder.http.context import Context, require_ready
from ayder.http.messages import Answer, Deferred, Request, Response, Work
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import check_name

__all__ = ["Submission", "choose_partition", "demand_no_epoch"]

_VALUE_OVERHEAD_BYTES = 64
"""Approximate memory of a ``bytes`` object in a list, apart from its content."""


def choose_partition(
    broker: Broker, topic: Topic, asked: int | None, key: bytes, idempotency_key: bytes, among: int | None = None
) -> int:
    """The partition of a record. A retry must find the same one, so an idempotency key alone chooses like a key.

    ``among``: how many partitions there are to choose from, where another record of the request has decided that.
    """
    if asked is not None:
        if not 0 <= asked < len(topic.partitions):
            broker.partition(topic, asked)  # raises
        return asked
    if not idempotency_key:
        return broker.choose_partition(topic, key)
    among = among or (_choices(broker, topic, None, key, idempotency_key) if topic.growths else len(topic.partitions))
    return partition_for_key(key or idempotency_key, among)


def _choices(broker: Broker, topic: Topic, asked: int | None, key: bytes, idempotency_key: bytes) -> int:
    """How many partitions a request chooses from, by its first record: a retry from as many as its first attempt."""
    if not (topic.growths and idempotency_key):
        return len(topic.partitions)
    return partitions_at_first_use(topic, topic.partitions, asked, key, idempotency_key, broker.now_ms())


def demand_no_epoch(head: ProduceHead) -> None:
    """Raise ``AyderError`` (epoch_changed) when a request for a sealed topic names an epoch."""
    if head.options.epoch:
        raise AyderError(ErrorCode.EPOCH_CHANGED, "a sealed topic has no epoch: another topic had this name", epoch=None)


class Submission(ABC):
    """The records of one produce request, to be submitted to a topic."""

    __slots__ = ("_context", "_head", "_request")

    def __init__(self, context: Context, request: Request, head: ProduceHead) -> None:
        self._context = context
        self._request = request
        self._head = head

    @abstractmethod
    def submit(self, topic: Topic) -> Deferred | Response:
        """Hand the records to the broker. Raises ``AyderError``; then nothing was submitted."""

    @abstractmethod
    def values(self) -> Sequence[bytes]:
        """The values of all records, in order."""

    @abstractmethod
    def first(self) -> tuple[int | None, bytes]:
        """The partition that is asked for the first record, and its key."""

    def first_partition(self, topic: Topic) -> int:
        """The partition of the first record: its idempotency window decides whether the request is a retry."""
        return choose_partition(self._context.broker, topic, *self.first(), self._head.idempotency_key)

    def choices(self, topic: Topic) -> int:
        """How many partitions all records are spread over that do not name one."""
        return _choices(self._context.broker, topic, *self.first(), self._head.idempotency_key)

    def is_retry(self, topic: Topic) -> bool:
        """Whether the topic remembers the idempotency key.

        Then nothing of this request will be stored, and its first use stands, whatever schema the topic has by now.
        """
        key = self._head.idempotency_key
        if not key:
            return False
        window = topic.partitions[self.first_partition(topic)].window
        return window.find(key, self._context.broker.now_ms()) is not None

    @property
    def must_wait(self) -> bool:
        """Whether it may be a retry whose partition is not certain yet (``topic_growth.py``)."""
        return bool(self._context.broker.growing and self._head.idempotency_key)

    def answer(self, highest_partition: int | None) -> Answer:
        """Submit at once if the topic exists and takes any value, else in a task. ``highest_partition``: see ``create_topic``."""
        topic = self._context.broker.state.catalogue.by_name.get(self._head.topic)
        if topic is None:
            return self.create_topic(highest_partition)
        return self.submit(topic) if topic.schema is None and not self.must_wait else Work(self.check_and_submit)

    def create_topic(self, highest_partition: int | None) -> Work:
        """Create the topic, then submit. ``highest_partition`` is the highest that the request names, if any.

        Raises ``AyderError``, and creates nothing, when the request could not succeed.
        """
        name, settings = check_name("topic", self._head.topic), self._context.config.topics
        if self._head.options.epoch or not settings.auto_create:
            self._context.broker.topic(name)  # raises; an epoch belongs to a topic that existed, and a new one would not have it
        partitions = settings.default_partitions
        if highest_partition is not None and not 0 <= highest_partition < partitions:
            raise AyderError(
                ErrorCode.PARTITION_NOT_FOUND,
                f"topic {name!r} would be created with partitions 0 to {partitions - 1}, not {highest_partition}",
                topic=name,
                partition=highest_partition,
            )
        return Work(self._create_and_submit)

    async def _create_and_submit(self) -> Response:
        broker, name = self._context.broker, self._head.topic
        if name not in broker.state.catalogue.by_name:
            command = broker.creation_of(name, self._context.config.topics.default_partitions)
            try:
                await broker.execute(command, timeout_ms=self._head.options.ack.timeout_ns // 1_000_000 or None)
            except AyderError as error:
                if error.code is not ErrorCode.TOPIC_EXISTS:  # created meanwhile with another number of partitions
                    raise
        return await self.check_and_submit()

    async def check_and_submit(self) -> Response:
        """Check the values by the topic's schema, if any, then submit. If the schema changes meanwhile, check again."""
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
