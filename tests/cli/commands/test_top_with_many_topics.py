"""``ayder top`` names the busiest topic, also among those that ``/metrics`` sums as ``_other``."""

from collections import Counter

import pytest

from ayder.cli.commands.admin import top
from ayder.cli.commands.admin.topic_rates import TopicSample, topic_rates
from ayder.client import Client
from ayder.node.monitoring.metrics import MAX_LABELS


def counters(**records):
    return {topic: Counter(records_in=count) for topic, count in records.items()}


def rates(before, now):
    return [(rate["topic"], rate["in"]) for rate in topic_rates(before, now, seconds=1)]


def test_other_stays_for_the_topics_that_the_token_may_not_see():
    before = TopicSample(counters(first=5, _other=100), counters(own=60), names_all=False)
    now = TopicSample(counters(first=6, _other=112), counters(own=69), names_all=False)
    assert rates(before, now) == [("own", 9), ("_other", 3), ("first", 1)]


def test_a_failed_listing_adds_no_false_traffic():
    failed = TopicSample(counters(_other=100), None, names_all=False)
    listed = TopicSample(counters(_other=102), counters(late=102), names_all=True)
    assert rates(failed, listed) == [("_other", 2)]


@pytest.mark.slow
def test_a_late_topic_is_named_whoever_writes_to_it(cli, node, monkeypatch):
    with Client(node) as client:
        for number in range(MAX_LABELS):
            client.api("POST", "/broker/topics", {"name": f"idle{number}", "partitions": 1, "storage": "rocket"})
        for topic in ("scheduled", "sent"):
            client.topic(topic).create(1)
        client.schedule("tick").put("scheduled", "x", every=86400)

        def write(_options):
            client.topic("sent").send("x")
            for _ in range(3):
                client.schedule("tick").run()

        monkeypatch.setattr(top, "_sleep", write)
        shown = cli("top", "-n", "1", "-t", "3", "-o", "json").documents
        assert [(topic["topic"], topic["records"]) for topic in shown] == [("scheduled", 3), ("sent", 1), ("idle0", 0)]
        assert b'topic="scheduled"' not in client.api("GET", "/metrics").body
