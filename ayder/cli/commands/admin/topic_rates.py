"""The topics in ``ayder top``: their rates, from two consecutive samples of their counters.

``/metrics`` has series for a limited number of topics, and sums the rest as ``_other``. Their counters come from the list of
topics instead. That list has only the topics that the token may see, so ``_other`` stays for the remainder.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any, Final, NamedTuple

from ayder.cli.parsing.metrics_text import labels_of
from ayder.cli.remote.listing import paginate
from ayder.cli.remote.session import Node
from ayder.client import AyderError

_OTHER: Final = "_other"
_RATES: Final = {"records_in": "in", "records_out": "out", "bytes_in": "bytes_in", "bytes_out": "bytes_out"}
"""The name of each counter's rate in the output."""
_Counters = dict[str, Counter[str]]


class TopicSample(NamedTuple):
    in_metrics: _Counters
    """The counters in ``/metrics`` by topic, including ``_other``."""
    listed: _Counters | None
    """The topics that ``_other`` includes and the token may see, or ``None`` if they could not be listed."""
    names_all: bool
    """Whether every topic is in one of the two by its name."""


def sample_topics(node: Node, metrics: dict[tuple[str, str], float]) -> TopicSample:
    in_metrics: _Counters = defaultdict(Counter)
    for (name, labels), value in metrics.items():
        counter = name.removeprefix("ayder_topic_").removesuffix("_total")
        if counter in _RATES and name.startswith("ayder_topic_"):
            in_metrics[labels_of(labels)["topic"]][counter] = int(value)

    unnamed = metrics.get(("ayder_topics", ""), 0) - len(in_metrics.keys() - {_OTHER})
    listed = _list_others(node, in_metrics) if unnamed > 0 else {}
    return TopicSample(dict(in_metrics), listed, names_all=len(listed or ()) >= unnamed)


def _list_others(node: Node, in_metrics: _Counters) -> _Counters | None:
    try:
        topics = list(paginate(node, "/broker/topics", "topics", traffic=1))
    except AyderError:  # the metrics need neither a topic scope nor a leader, so they are still worth showing
        return None
    named = {_OTHER, *in_metrics}
    return {topic["topic"]: Counter(topic["traffic"]) for topic in topics if "traffic" in topic and topic["topic"] not in named}


def topic_rates(before: TopicSample, now: TopicSample, seconds: float) -> list[dict[str, Any]]:
    """Return the records and bytes per second that each topic has received and sent. The busiest topic is first."""
    earlier = before.in_metrics | (before.listed or {})

    def increases(topics: _Counters) -> _Counters:
        return {topic: counters - earlier.get(topic, Counter()) for topic, counters in topics.items()}

    topics = increases(now.in_metrics)
    if before.listed is not None and now.listed:
        listed = increases(now.listed)
        topics |= listed
        other = topics.pop(_OTHER, None)
        if other is not None and not now.names_all:
            topics[_OTHER] = other - sum(listed.values(), Counter())

    busiest = sorted(topics, key=lambda topic: (-topics[topic]["records_in"] - topics[topic]["records_out"], topic))
    return [{"topic": topic, **{rate: topics[topic][counter] / seconds for counter, rate in _RATES.items()}} for topic in busiest]
