"""A topic's rules for the values that are written to it. Every writer asks here, just before it submits them.

There are two rules. A value must match the topic's schema. And a record must fit its partition's ``max_bytes``, because
retention would otherwise delete it at once, with every record before it.

A new rule goes in ``TopicRules._check``, and makes ``admits_at_once`` return false. Its error has the value's index as
``record``, by which writers tell a rejected value from a temporary failure.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Container, Sequence
from typing import Protocol

import attrs

from ayder.broker.state.topics import Topic, TopicCatalogue
from ayder.broker.writing.write_pauses import WritePauses
from ayder.model.commands import TopicSchema
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import Record


class ValueCheck(Protocol):
    """Validates values against a schema. ``schemas/topics/value_check.py:SchemaCheck`` implements it."""

    def has_schemas(self) -> bool: ...
    def require_registered(self, schema: TopicSchema) -> int: ...
    def passes(self, schema: TopicSchema, value: bytes) -> bool: ...
    async def check_all(
        self, schema: TopicSchema, values: Sequence[bytes], converted: Container[int], skipped: Container[int]
    ) -> str | None: ...


class _HasCatalogue(Protocol):
    @property
    def catalogue(self) -> TopicCatalogue: ...


@attrs.define(eq=False)
class TopicWrite:
    """Values for one topic. ``admit`` looks ``topic`` up again by its name, and sets the last three fields."""

    topic: Topic
    values: Sequence[bytes]
    placement: Callable[[int], tuple[int | None, bytes]]
    """Returns the partition (``None`` if it is not chosen yet) and the key of the record with a given index."""
    find_retries: Callable[[Topic], Collection[int]] | None = None
    """For an idempotent write, returns the indexes of the values that an earlier attempt stored. No rule applies to them."""
    moved: Collection[int] = ()
    """The indexes of the records that move to a dead-letter topic, or back to their own. The schema does not apply to them."""
    converted: Container[int] = ()
    """The indexes of the values that the node has encoded for the schema."""
    deletions: Collection[int] = ()
    """The indexes of the tombstones that are empty or ``null``. The schema does not apply to them."""
    validated_with: tuple[TopicSchema, int] | None = None
    warning: str | None = None
    rejected_index: int | None = None

    @classmethod
    def of_copies(cls, topic: Topic, copies: Sequence[tuple[int, Record]]) -> TopicWrite:
        """Return the write of dead letters or late records, each given with its partition number."""
        values = [record.value for _, record in copies]
        return cls(topic, values, lambda index: (copies[index][0], copies[index][1].key), moved=range(len(copies)))


@attrs.frozen(eq=False)
class TopicRules:
    _state: _HasCatalogue
    _pauses: WritePauses
    schema_check: ValueCheck

    def admits_at_once(self, topic: Topic, size_bound: int, is_idempotent: bool = False, only_value: bytes | None = None) -> bool:
        """Return whether a write may skip ``admit``, and so needs no task.

        No record's key and value may together be longer than ``size_bound``. A write of one value can pass it, to be validated.
        """
        if size_bound > self._state.catalogue.smallest_max_bytes(topic):
            return False
        if self._pauses.active and self._pauses.pause_for(topic, is_idempotent) is not None:
            return False
        if topic.schema is None:
            return True
        return only_value is not None and self.schema_check.passes(topic.schema, only_value)

    async def admit(self, *writes: TopicWrite, deadline: float | None = None) -> None:
        """Wait until the topics are not changing, and check the values. The result holds until the caller's next ``await``.

        Raises ``AyderError``: that of a rule, topic_not_found, or no_quorum if a topic is still changing at the deadline.
        """
        if deadline is None:
            deadline = self._pauses.deadline()
        has_waited = True
        while has_waited:  # any topic may change during a wait, so all must pass without one
            has_waited = False
            for write in writes:
                try:
                    has_waited |= await self._check(write, deadline)
                except AyderError as error:
                    write.rejected_index = error.details.get("record")
                    raise

    async def _check(self, write: TopicWrite, deadline: float) -> bool:
        """Apply the topic's current rules to a write, and return whether that had to wait."""
        topic = write.topic = self._state.catalogue.require(write.topic.name)
        pause = self._pauses.pause_for(topic, write.find_retries is not None)
        if pause is not None and len(write.moved) < len(write.values):  # a moved record is decoded like its original
            await self._pauses.wait(pause, deadline)
            return True
        retries = write.find_retries(topic) if write.find_retries else ()
        self._check_sizes(write, retries)

        skipped = retries or write.moved
        if write.deletions:
            skipped = {*skipped, *write.deletions}
        if topic.schema is None or len(skipped) == len(write.values):
            return False
        version = topic.schema, self.schema_check.require_registered(topic.schema)
        if version == write.validated_with:
            return False
        write.warning = await self.schema_check.check_all(topic.schema, write.values, write.converted, skipped)
        write.validated_with = version
        return True

    def _check_sizes(self, write: TopicWrite, retries: Container[int]) -> None:
        """Raise ``AyderError`` for a record that exceeds ``max_bytes``. One that may go to any partition must fit them all."""
        catalogue = self._state.catalogue
        topic = write.topic
        smallest = catalogue.smallest_max_bytes(topic)
        if smallest == math.inf:
            return
        for index, value in enumerate(write.values):
            partition, key = write.placement(index)
            size = len(key) + len(value)
            if size <= smallest or index in retries:
                continue
            if partition is None and (key or topic.has_priorities):
                partition = topic.default_partition(key)
            max_bytes = smallest if partition is None else catalogue.effective_retention(topic, partition).max_bytes
            if max_bytes and size > max_bytes:
                raise AyderError(
                    ErrorCode.PAYLOAD_TOO_LARGE,
                    f"a record of {size} bytes does not fit in topic {topic.name!r}, which keeps at most {max_bytes} bytes of "
                    "a partition; nothing was written. Raise max_bytes in the topic's retention",
                    topic=topic.name,
                    record=index,
                    max_bytes=max_bytes,
                )
