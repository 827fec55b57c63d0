"""A topic's traffic, which ``/metrics`` gives for a limited number of topics, and the list of topics for any."""

from __future__ import annotations

from ayder.broker.state.topics import Topic
from ayder.http.api.topics import TopicCounters
from ayder.http.context import Context


def topic_counters(context: Context, topic: Topic) -> TopicCounters:
    produced = context.broker.produced
    records_out, bytes_out = context.metrics.out_of(topic.topic_id)
    return TopicCounters(
        records_in=produced.records.get(topic.topic_id, 0),
        bytes_in=produced.size_bytes.get(topic.topic_id, 0),
        records_out=records_out,
        bytes_out=bytes_out,
    )
