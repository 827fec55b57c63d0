"""Warn a producer whose delayed records can never be delivered. The records are still stored, because others can read them."""

from __future__ import annotations

from collections.abc import Iterable

import attrs

from ayder.broker.broker import Broker
from ayder.broker.queues.delays import DELAY_PREFIX, delivery_of
from ayder.broker.state.topics import Topic
from ayder.http.handlers.write_acks import AckOptions
from ayder.model.records import Record

__all__ = ["delay_warning", "first_delay_warning", "with_warning"]


def delay_warning(broker: Broker, topic: Topic, partition: int, headers: bytes) -> str:
    """Return a warning if retention deletes a record with these encoded headers before it is due, or else an empty string."""
    if DELAY_PREFIX not in headers:
        return ""
    ttl_ms, now_ms = broker.state.catalogue.effective_retention(topic, partition).ttl_ms, broker.driver.clock_ms()
    if not ttl_ms or delivery_of(headers, now_ms, broker.state.timestamps.correction_ms)[0] < now_ms + ttl_ms:
        return ""
    return (
        f"a record's delay is longer than the retention of topic {topic.name!r} ({ttl_ms} ms); the record is stored, but unless "
        "ttl_ms is raised it will be deleted before any queue delivers it"
    )


def first_delay_warning(broker: Broker, topic: Topic, partition: int, records: Iterable[Record]) -> str:
    """Return the first ``delay_warning`` for the records of one partition, or an empty string."""
    if broker.state.catalogue.effective_retention(topic, partition).ttl_ms:
        for record in records:
            if isinstance(record.headers, bytes) and (warning := delay_warning(broker, topic, partition, record.headers)):
                return warning
    return ""


def with_warning(ack: AckOptions, warning: str) -> AckOptions:
    """Return options that add ``warning``, if there is one, to the response."""
    return attrs.evolve(ack, plain=False, warning=warning) if warning else ack
