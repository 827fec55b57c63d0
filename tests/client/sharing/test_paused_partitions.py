"""A read lists as many paused partitions as fit in its request line."""

from urllib.parse import urlsplit

import pytest

from ayder.client import Forbidden
from ayder.client.reading import Options, Origin
from ayder.client.records import Record
from ayder.client.workers.member_reader import MemberReader
from ayder.client.workers.membership import Assignment
from tests.client.fake_cluster import FakeCluster, answer, parameters


@pytest.mark.parametrize("assignment_length", [10, 1000])
@pytest.mark.parametrize("patterns", [0, 20])
@pytest.mark.parametrize("topic", ["t", "orders", "long" * 30])
def test_the_list_fills_the_rest_of_the_line(topic, patterns, assignment_length):
    cluster = FakeCluster(a=answer(403))
    topics = ",".join([topic, *(f"{'unused' * 15}{number}*" for number in range(patterns))])
    reader = MemberReader(cluster.policy(), topics, Record, Options(None, follow=False, limit=None, partitions=None, group="g"))
    reader.assign(Assignment("a" * assignment_length, "member", frozenset()), Origin())
    reader.leave_out((topic, number) for number in range(1024))
    with pytest.raises(Forbidden):
        cluster.run(reader.next_page())

    (request,) = cluster.asked
    url = urlsplit(request.url)
    assert 3800 < len(f"GET {url.path}?{url.query}&forward=1 HTTP/1.1") <= 4096  # the limit of 0.15.0
    listed = parameters(request)["paused"].split(",")
    assert listed == [f"{topic}/{number}" for number in range(len(listed))]
