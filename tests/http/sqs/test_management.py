"""Creating, listing, configuring, tagging, purging and deleting SQS queues."""

import pytest
import trio

from ayder.http.sqs import management
from ayder.model.errors import AyderError, ErrorCode
from tests.support.in_process import running
from tests.support.sqs import Sqs, redrive_policy


async def test_a_queue_is_a_topic_with_a_native_queue(sqs):
    await sqs.create("dead.fifo")
    url = await sqs.create("q.fifo", RedrivePolicy=redrive_policy("dead.fifo", 3))
    assert url == "http://127.0.0.1:1109/123456789012/q.fifo" == (await sqs.ok("GetQueueUrl", QueueName="q.fifo"))["QueueUrl"]
    topic = await sqs.client.get("/broker/topics/q.fifo")
    assert (topic["partition_count"], topic["retention"]["ttl_ms"]) == (1, 4 * 86_400_000)
    queue = await sqs.client.get("/broker/queue/q.fifo/sqs")
    assert [queue[name] for name in ("order", "max_attempts", "dead_letter", "backoff_ms")] == ["key", 3, "dead.fifo", []]
    assert (await sqs.client.get("/kv"))["namespaces"] == []

    await sqs.ok("SetQueueAttributes", url, Attributes={"RedrivePolicy": "", "MessageRetentionPeriod": "60", "DelaySeconds": 2})
    assert (await sqs.client.get("/broker/queue/q.fifo/sqs"))["dead_letter"] is None
    assert (await sqs.client.get("/broker/topics/q.fifo"))["retention"]["ttl_ms"] == 60_000
    found = await sqs.attributes("https://sqs.eu-west-1.amazonaws.com/999/q.fifo")
    assert (found["MessageRetentionPeriod"], found["DelaySeconds"], "RedrivePolicy" in found) == ("60", "2", False)

    await sqs.ok("DeleteQueue", url)
    await sqs.client.get("/broker/topics/q.fifo", ok=404)
    missing = await sqs.request("GetQueueUrl", {"QueueName": "q.fifo"})
    assert (missing.status, missing.json()["__type"]) == (400, "com.amazonaws.sqs#QueueDoesNotExist")
    assert missing.headers[b"x-amzn-query-error"] == b"AWS.SimpleQueueService.NonExistentQueue;Sender"


async def test_creating_a_queue_again_succeeds_only_with_the_same_attributes(sqs):
    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(lambda: sqs.create("q", VisibilityTimeout=5))
    await sqs.create("q")
    assert await sqs.error("CreateQueue", QueueName="q", Attributes={"VisibilityTimeout": "6"}) == "QueueNameExists"
    assert await sqs.error("CreateQueue", QueueName="q", tags={"team": "a"}) == "QueueNameExists"
    assert (await sqs.attributes("q"))["VisibilityTimeout"] == "5"


async def test_rejected_requests_change_nothing(sqs):
    await sqs.create("q")
    await sqs.create("other.fifo")
    index = sqs.client.node.broker.applied_index
    for attribute, value, expected in [
        ("Policy", "{}", "UnsupportedOperation"),
        ("KmsMasterKeyId", "key", "UnsupportedOperation"),
        ("SqsManagedSseEnabled", "true", "UnsupportedOperation"),
        ("RedriveAllowPolicy", '{"redrivePermission":"denyAll"}', "UnsupportedOperation"),
        ("Colour", "red", "InvalidAttributeName"),
        ("QueueArn", "arn", "InvalidAttributeName"),
        ("ContentBasedDeduplication", "true", "InvalidAttributeName"),
        ("VisibilityTimeout", "43201", "InvalidAttributeValue"),
        ("MessageRetentionPeriod", "59", "InvalidAttributeValue"),
        ("FifoQueue", "true", "InvalidParameterValue"),
        ("RedrivePolicy", "[", "InvalidParameterValue"),
        ("RedrivePolicy", redrive_policy("missing", 1), "InvalidParameterValue"),
        ("RedrivePolicy", redrive_policy("other.fifo", 1), "InvalidParameterValue"),
        ("RedrivePolicy", redrive_policy("q", 0), "InvalidAttributeValue"),
    ]:
        attributes = {"DelaySeconds": "1", attribute: value}
        assert await sqs.error("CreateQueue", QueueName="new", Attributes=attributes) == expected, attribute
        assert await sqs.error("SetQueueAttributes", "q", Attributes=attributes) == expected, attribute
    for name in ("", "a.b", "-a", "n" * 81, "new.fifo", "new\n"):
        assert await sqs.error("CreateQueue", QueueName=name) == "InvalidParameterValue"
    for operation in ("AddPermission", "RemovePermission"):
        assert await sqs.error(operation, "q") == "UnsupportedOperation"
    assert await sqs.error("Explode", "q") == "InvalidAction"
    assert await sqs.error("PurgeQueue") == "MissingParameter"
    assert await sqs.error("GetQueueAttributes", "q", AttributeNames=["Colour"]) == "InvalidAttributeName"
    assert await sqs.error("TagQueue", "q", Tags={str(number): "" for number in range(51)}) == "InvalidParameterValue"
    assert sqs.client.node.broker.applied_index == index


async def test_a_native_topic_can_be_consumed_but_is_never_changed_or_deleted(sqs):
    await sqs.client.produce("q", b"early", partition=3)
    before = await sqs.client.get("/broker/topics/q")
    assert await sqs.error("DeleteQueue", "q") == "QueueDoesNotExist"
    assert await sqs.ok("ListQueues") == {}
    retention = {"MessageRetentionPeriod": "60"}
    assert await sqs.error("CreateQueue", QueueName="q", Attributes=retention) == "UnsupportedOperation"
    await sqs.create("q")
    assert await sqs.error("SetQueueAttributes", "q", Attributes=retention) == "UnsupportedOperation"
    assert await sqs.bodies("q") == ["early"]
    await sqs.ok("DeleteQueue", "q")
    assert await sqs.client.get("/broker/topics/q") == before
    assert await sqs.counts(await sqs.create("q")) == (0, 0, 0)

    await sqs.client.produce("q.fifo", b"x")
    assert await sqs.error("CreateQueue", QueueName="q.fifo", Attributes={"FifoQueue": "true"}) == "QueueNameExists"


async def test_a_topic_that_was_recreated_natively_does_not_inherit_the_queue(sqs):
    await sqs.create("q", VisibilityTimeout=5)
    await sqs.client.call("DELETE", "/broker/topics/q", ok=200)
    await sqs.client.produce("q", b"x")
    await sqs.client.call("PUT", "/broker/queue/q/sqs", {}, ok=200)
    assert await sqs.error("DeleteQueue", "q") == "QueueDoesNotExist"


async def test_an_interrupted_creation_is_completed_by_the_retry(sqs, monkeypatch):
    def fail(*_):
        raise AyderError(ErrorCode.NO_QUORUM, "no leader is known")

    with monkeypatch.context() as patch:
        patch.setattr(management, "store_metadata", fail)
        reply = await sqs.request("CreateQueue", {"QueueName": "q.fifo", "Attributes": {"FifoQueue": "true"}})
    assert (reply.status, reply.json()["outcome"]) == (504, "unknown")
    assert await sqs.ok("ListQueues") == {}
    await sqs.ok("DeleteQueue", await sqs.create("q.fifo"))
    await sqs.client.get("/broker/topics/q.fifo", ok=404)


async def test_listing_is_filtered_and_paginated(sqs):
    urls = [await sqs.create(name) for name in ("a1", "a2", "a3", "b")]
    assert await sqs.ok("ListQueues") == {"QueueUrls": urls}
    first = await sqs.ok("ListQueues", QueueNamePrefix="a", MaxResults=2)
    assert first["QueueUrls"] == urls[:2]
    assert await sqs.ok("ListQueues", QueueNamePrefix="a", MaxResults=2, NextToken=first["NextToken"]) == {"QueueUrls": urls[2:3]}


async def test_concurrent_tag_changes_are_all_kept(sqs):
    await sqs.ok("CreateQueue", QueueName="q", tags={"old": "1"})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: sqs.ok("TagQueue", "q", Tags={"a": "2"}))
        nursery.start_soon(lambda: sqs.ok("TagQueue", "q", Tags={"b": ""}))
        nursery.start_soon(lambda: sqs.ok("UntagQueue", "q", TagKeys=["old", "absent"]))
    assert await sqs.ok("ListQueueTags", "q") == {"Tags": {"a": "2", "b": ""}}


async def test_a_purge_removes_visible_leased_and_delayed_messages(sqs):
    await sqs.create("q")
    await sqs.send("q", "delayed", DelaySeconds=5)
    await sqs.send("q", "leased")
    await sqs.receive("q")
    await sqs.send("q", "visible")
    await sqs.ok("PurgeQueue", "q")
    assert await sqs.counts("q") == (0, 0, 0)
    await sqs.send("q", "later")
    assert await sqs.bodies("q") == ["later"]


async def test_a_purge_forgets_deduplication_ids(sqs):
    await sqs.create("q.fifo")
    for body in ("purged", "kept"):
        await sqs.ok("PurgeQueue", "q.fifo")
        await sqs.send("q.fifo", body, MessageGroupId="g", MessageDeduplicationId="d")
    assert await sqs.bodies("q.fifo") == ["kept"]


@pytest.mark.slow
async def test_attributes_tags_and_deduplication_survive_a_restart(tmp_path):
    disk, ids = {"storage__log": "aof", "storage__data_dir": tmp_path}, {"MessageGroupId": "g", "MessageDeduplicationId": "d"}
    async with running(**disk) as client:
        sqs = Sqs(client)
        await sqs.ok("TagQueue", await sqs.create("q.fifo", VisibilityTimeout=7), Tags={"a": "b"})
        message_id, attributes = await sqs.send("q.fifo", "m", **ids), await sqs.attributes("q.fifo")
    async with running(**disk) as client:
        sqs = Sqs(client)
        assert (await sqs.send("q.fifo", "m", **ids), await sqs.attributes("q.fifo")) == (message_id, attributes)
        assert await sqs.ok("ListQueueTags", "q.fifo") == {"Tags": {"a": "b"}}


async def test_a_fifo_queue_whose_order_was_turned_off_rejects_receives(sqs):
    await sqs.create("q.fifo")
    await sqs.client.call("PUT", "/broker/queue/q.fifo/sqs", {"backoff_ms": [1000]}, ok=200)
    assert await sqs.error("ReceiveMessage", "q.fifo") == "UnsupportedOperation"
    await sqs.client.call("PATCH", "/broker/queue/q.fifo/sqs", {"order": "key"}, ok=200)
    assert await sqs.bodies("q.fifo") == []


@pytest.mark.slow
async def test_the_metadata_of_natively_deleted_topics_does_not_accumulate(sqs, monkeypatch):
    monkeypatch.setattr("ayder.http.sqs.catalog._SEARCHED_KEYS", 4)
    kept = [await sqs.create(f"a{number}") for number in range(5)]
    for number in range(20):
        await sqs.create(f"b{number}")
        await sqs.client.call("DELETE", f"/broker/topics/b{number}", ok=200)
    assert len(sqs.client.node.kv.store.page(b"", b"", 100, 1 << 20).entries) <= len(kept) + 4
    assert (await sqs.ok("ListQueues"))["QueueUrls"] == kept
