"""The limits of docs/reference/limits.md that concern groups and queues hold through the client, at their full values."""

import pytest

from ayder.client import Message

pytestmark = pytest.mark.slow

LONGEST_GROUP = "g" * 128


def fill(ayder, name, partitions):
    topic = ayder.topic(name)
    topic.create(partitions)
    topic.send_batch([Message(number, partition=number) for number in range(partitions)])


@pytest.mark.parametrize("follow", [True, False], ids=["as a member", "without sharing"])
@pytest.mark.parametrize(("topics", "partitions"), [(1, 1024), (256, 4)])
def test_a_consumer_commits_every_partition(ayder, topics, partitions, follow):
    prefix = f"of{topics}-{follow}."
    for number in range(topics):
        fill(ayder, f"{prefix}{number}".ljust(128, "x"), partitions)
    handled = []

    def handle(record):
        handled.append((record.topic, record.partition))

    ayder.group(LONGEST_GROUP).consume(f"{prefix}*", handle, follow=follow, limit=1024)
    assert len(set(handled)) == 1024
    assert list(ayder.group(LONGEST_GROUP).read(f"{prefix}*", follow=False)) == []


def test_a_commit_has_ten_thousand_offsets(ayder):
    records = []
    for number in range(10):
        fill(ayder, f"t{number}", 1000)
        records += ayder.topic(f"t{number}").read()
    ayder.group("at-once").commit(*records)
    assert len(records) == 10_000
    assert ayder.group("at-once").info()["lag"] == 0


def test_a_worker_takes_ten_thousand_jobs_from_every_partition_and_a_thousand_are_cancelled(ayder):
    topic = ayder.topic("t")
    topic.create(1024)
    topic.send_batch([Message(number, partition=number % 1024) for number in range(11_000)])
    queue = ayder.queue("t", LONGEST_GROUP)
    queue.configure()
    queue.cancel(*[(partition, 0) for partition in range(1000)])
    handled = []
    queue.run(lambda job: handled.append(job.json()), batch=10_000, follow=False)
    assert sorted(handled) == list(range(1000, 11_000))
