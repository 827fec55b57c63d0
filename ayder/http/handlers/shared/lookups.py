"""Resolves the names in a request to topics, partitions and committed offsets.

A *sealed* topic is stored in the replicated log. A *rocket* topic is listed in the same catalogue of topics, but its records and
committed offsets are only in the leader's memory (``broker/rocket/topics.py``). These functions hide that difference.
"""

from __future__ import annotations

from ayder.broker.rocket.topics import ROCKET
from ayder.broker.state.groups import ConsumerGroups
from ayder.broker.state.partition import Partition
from ayder.broker.state.topics import Topic
from ayder.http.context import Context
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import check_name


def path_name(kind: str, segment: bytes) -> str:
    """Decode and validate the name in a URL path segment. Raises ``AyderError`` (invalid_request).

    ``kind`` says what is named, such as ``"topic"`` or ``"group"``.
    """
    return check_name(kind, segment.decode("utf-8", "replace"))


def live_partition(context: Context, topic: Topic, number: int) -> Partition:
    """Return the object that holds a partition's records. Raises ``AyderError`` (partition_not_found, not_leader, no_quorum)."""
    partition = context.broker.partition(topic, number)
    return context.rocket.partition(topic, number) if topic.storage == ROCKET else partition


def consumer_groups(context: Context, topic: Topic) -> ConsumerGroups:
    return context.rocket.committed() if topic.storage == ROCKET else context.broker.state.groups


def require_topic_id(context: Context, topic: Topic, topic_id: str | None) -> None:
    """Raise ``AyderError`` (topic_not_found) if ``topic_id`` is given and is not the ID of ``topic``."""
    if topic_id and topic_id != (current := topic.identity(context.broker.store.cluster_id)):
        raise AyderError(
            ErrorCode.TOPIC_NOT_FOUND,
            f"topic {topic.name!r} does not have the given topic_id; it was deleted and recreated, or the cluster was "
            "restored, so the offsets do not apply. Start a new read",
            topic=topic.name,
            topic_id=current,
        )
