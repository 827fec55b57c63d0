"""The header with which a consumer that does not share names itself, and the warnings that follow from it.

Its value is the consumer's name and group, as in ``web-1;group=billing``. It may add ``;partitions=0,1`` if it reads only those,
and ``;last`` in its final commit. ``broker/sharing/unshared.py`` keeps track of these consumers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from ayder.broker.local_state.group_activity import now_ms
from ayder.broker.sharing.unshared import ALL_PARTITIONS
from ayder.broker.state.topics import Topic
from ayder.http.context import Context
from ayder.http.messages import Request
from ayder.http.parsing.parameter_types import Header
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import NAME, TOPIC_NAME

CONSUMER: Final = Header("Ayder-Consumer", "Names a consumer that does not share, as in `NAME;group=GROUP`")
_KEY: Final = CONSUMER.name.lower().encode()
_VALUE: Final = re.compile(rf"({NAME});group=({TOPIC_NAME})(?:;partitions=([0-9]{{1,4}}(?:,[0-9]{{1,4}}){{0,1023}}))?(;last)?")
_MALFORMED_WARNING: Final = b"Ayder-Consumer was ignored, because it is not NAME;group=GROUP"
_DUPLICATE_HEADER: Final = b"ayder-other-consumer: "
_PAUSED_HEADER: Final = b"ayder-paused-members: "
_MAX_VALUE_BYTES: Final = 8192


class _Consumer(NamedTuple):
    name: str
    group: str
    partitions: int
    is_last: bool


@lru_cache(256)
def _parse(value: bytes) -> _Consumer | None:
    match = _VALUE.fullmatch(value.decode("latin-1"))
    if match is None:
        return None
    name, group, listed, last = match.groups()
    partitions = ALL_PARTITIONS if listed is None else sum({1 << int(number) for number in listed.split(",")})
    return _Consumer(name, group, partitions, is_last=last is not None)


def note_consumer(context: Context, request: Request, topic_names: Iterable[str]) -> None:
    """Note the consumer that a request names, if any, and tell it of a duplicate, and of the members that it pauses.

    Call this when the request arrives. The end of a long poll does not show that its client is still running.
    Raises ``AyderError`` (queue_busy) for a read that would run the delayed jobs of the group's queue early.
    """
    value = request.header(_KEY)
    if value is None or not context.broker.driver.ready:
        return
    consumer = _parse(value[:_MAX_VALUE_BYTES])
    if consumer is None:
        request.warn(_MALFORMED_WARNING)
        return

    activity = context.broker.group_activity
    duplicate = ""
    topic_ids = set[int]()
    for topic_name in topic_names:
        topic = context.broker.state.catalogue.by_name.get(topic_name)
        if topic is None or not request.principal.allows("consume", topic_name):  # a token that only reads changes nothing
            continue
        queue = context.queues.find(topic, consumer.group)
        is_reading = request.method == "GET" and not consumer.is_last
        if queue is not None and is_reading and context.queues.takeovers.has_read_delayed_job(queue):
            raise AyderError(ErrorCode.QUEUE_BUSY, delayed_jobs_message(consumer.group, topic), group=consumer.group)
        topic_ids.add(topic.topic_id)
        activity.read(consumer.group)
        other = activity.unshared.note_request(
            consumer.group, topic.topic_id, consumer.name, consumer.partitions, now_ms(), is_last=consumer.is_last
        )
        duplicate = duplicate or other
    if duplicate and _DUPLICATE_HEADER not in request.response_lines:
        request.response_lines += b"%b%b\r\n" % (_DUPLICATE_HEADER, duplicate.encode())

    paused = 0 if consumer.is_last else activity.members.count_reading(consumer.group, topic_ids, now_ms())
    if paused and _PAUSED_HEADER not in request.response_lines:
        request.response_lines += b"%b%d\r\n" % (_PAUSED_HEADER, paused)


def delayed_jobs_message(group: str, topic: Topic) -> str:
    return (
        f"the queue {group} of topic {topic.name} has delayed jobs, which a consumer would run at once; wait until they are due, "
        "make them due with `ayder queue run-now`, or use another group"
    )


def reset_warning(context: Context, group: str, topic: Topic) -> str:
    """Return a warning if a consumer that does not share may undo a reset of the group in this topic, or ``""``."""
    consumer = context.broker.group_activity.unshared.recent(group, topic.topic_id, now_ms())
    if not consumer:
        return ""
    return (
        f"the consumer {consumer} has read {topic.name} as group {group} within the last minute, without sharing. If it "
        "is still running, its next commit can undo the seek; stop it, and seek again"
    )
