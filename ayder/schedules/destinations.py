"""Finds the partition to which a schedule produces, and checks that it accepts the schedule's record."""

from __future__ import annotations

from ayder.broker.rocket_topics import ROCKET
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.topics import partition_for_key
from ayder.model.errors import AyderError, ErrorCode
from ayder.schedules.schedule import Definition
from ayder.schemas.value_check import SchemaCheck


async def destination(state: StateMachine, schema_check: SchemaCheck, name: str, definition: Definition) -> int:
    """Return the unique id of the partition to which the schedule ``name`` produces.

    Raises ``AyderError`` if the topic is missing or would reject the record.

    The topic is looked up by name each time, so a schedule follows a topic that was deleted and recreated. Without a key, the
    schedule's name chooses the partition, so that its occurrences stay in order.
    """
    topic = state.catalogue.require(definition.topic)
    checked_schema = None
    while topic.schema is not None and topic.schema != checked_schema:
        checked_schema = topic.schema
        await schema_check.check_all(checked_schema, [definition.value])
        topic = state.catalogue.require(definition.topic)  # it may have changed during the check
    if topic.storage == ROCKET:
        raise AyderError(
            ErrorCode.NOT_SUPPORTED,
            f"{topic.name!r} is a rocket topic, which cannot have schedules because its records are not written to the log",
            topic=topic.name,
        )
    number = definition.partition
    if number is None:
        number = partition_for_key(definition.key or name.encode(), len(topic.partitions))
    return topic.require_partition(number).uid
