"""Finds the records whose delivery delay would not work: its header is misspelt, or retention deletes the record first.

The functions return the error instead of raising it, because a retry of a stored write must succeed even if the topic's time
limit has since been lowered. SQS does not use them, because Amazon accepts such a message.
"""

from __future__ import annotations

from ayder.broker.queues.dispatch_state.delays import DELIVER_AFTER_MS, DELIVER_AT, delivery_of
from ayder.broker.rocket.topics import ROCKET
from ayder.broker.state.topics import Topic
from ayder.http.context import ProduceContext
from ayder.http.parsing.params import invalid
from ayder.http.parsing.suggestions import OWN_DELAY_PREFIX, is_delay_name
from ayder.model.errors import AyderError
from ayder.model.runs import decode_headers


def delay_error(context: ProduceContext, topic: Topic | None, partition: int, headers: bytes) -> AyderError | None:
    """Return the error for a record with these encoded headers, if any. ``topic`` is ``None`` if it is yet to be created."""
    if OWN_DELAY_PREFIX not in headers:
        return None
    if _encoded_name(DELIVER_AFTER_MS) not in headers and _encoded_name(DELIVER_AT) not in headers:
        return _misspelling(headers)

    broker = context.on_node().broker
    ttl_ms = _job_ttl_ms(context, topic, partition)
    if not ttl_ms:
        return None
    now_ms = broker.driver.clock_ms()
    due_ms, _ = delivery_of(headers, now_ms, broker.state.timestamps.correction_ms)
    if due_ms < now_ms + ttl_ms:
        return None
    return invalid(
        "delay",
        f"outlasts the topic's time limit ({ttl_ms} ms), so the record would be deleted before any queue delivers it; nothing "
        "was stored. Raise the topic's ttl_ms, or set keep_unfinished",
    )


def _job_ttl_ms(context: ProduceContext, topic: Topic | None, partition: int) -> int:
    """Return the age at which a job is deleted, or 0 if there is no limit. A rocket topic has no queues, and so no jobs."""
    catalogue = context.on_node().broker.state.catalogue
    if topic is not None:
        return 0 if topic.storage == ROCKET else catalogue.job_ttl_ms(topic, partition)
    return 0 if context.config.topics.default_storage == ROCKET else catalogue.default_retention.ttl_ms or 0


def _encoded_name(name: str) -> bytes:
    """Return a header's name as it is stored, after its length, so that encoded headers can be searched without decoding."""
    return b"%c%b" % (len(name), name.encode())


def _misspelling(headers: bytes) -> AyderError | None:
    for name, _ in decode_headers(headers):
        if name.startswith("ayder-") and is_delay_name(name.removeprefix("ayder-").encode()):
            return invalid("headers", f"{name} does not delay a record; did you mean {DELIVER_AFTER_MS} or {DELIVER_AT}?")
    return None
