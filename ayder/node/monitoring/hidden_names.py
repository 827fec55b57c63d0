"""Leaves the series whose names its client may not see out of a scrape.

They are never combined. A sum or a maximum of several queues is paused if one of them is, which would silence the alerts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ayder.node.monitoring.metrics import LABELLED, Sample


def hide_names(sample: Sample, may_see: Mapping[str, Callable[[str], bool]]) -> None:
    """Keep a series only if ``may_see`` accepts its value of each label that it has a test for."""
    may_see_topic = may_see["topic"]
    sample.topics = {topic: traffic for topic, traffic in sample.topics.items() if may_see_topic(topic)}
    sample.group_lag = {names: lag for names, lag in sample.group_lag.items() if may_see_topic(names[1])}
    sample.queues = {names: queue for names, queue in sample.queues.items() if may_see_topic(names[1])}
    for name, series in sample.series.items():
        tests = [(at, may_see[label]) for at, label in enumerate(LABELLED[name].labels) if label in may_see]
        sample.series[name] = {names: value for names, value in series.items() if all(test(names[at]) for at, test in tests)}
