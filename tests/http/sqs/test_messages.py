"""Sending, receiving, deleting and changing the visibility of SQS messages."""

import base64
import hashlib
import uuid

import pytest
import trio
import trio.testing

from tests.support.in_process import running
from tests.support.sqs import Sqs, error_name, redrive_policy


def text(value, data_type="String"):
    return {"DataType": data_type, "StringValue": value}


def entries(*bodies, **fields):
    return [{"Id": f"e{number}", "MessageBody": body, **fields} for number, body in enumerate(bodies)]


async def end_offset(sqs, topic):
    return sum(one["high_watermark"] for one in (await sqs.client.get(f"/broker/topics/{topic}"))["partitions"])


async def test_a_message_is_hidden_until_its_timeout_and_gone_once_deleted(sqs, clocks):
    url = await sqs.create("q", VisibilityTimeout=10)
    message_id = await sqs.send(url, "héllo 😀\r\n")
    (first,) = await sqs.receive(url)
    assert first.keys() == {"MessageId", "ReceiptHandle", "Body", "MD5OfBody"}
    assert (first["MessageId"], first["Body"]) == (message_id, "héllo 😀\r\n")
    assert first["MD5OfBody"] == hashlib.md5("héllo 😀\r\n".encode()).hexdigest()
    assert uuid.UUID(message_id).version == 4
    clocks.pass_ms(9_999)
    assert await sqs.ok("ReceiveMessage", url) == {}
    clocks.pass_ms(1)
    (second,) = await sqs.receive(url, AttributeNames=["ApproximateReceiveCount"])
    assert (second["MessageId"], second["Attributes"]) == (message_id, {"ApproximateReceiveCount": "2"})

    await sqs.ok("DeleteMessage", url, ReceiptHandle=first["ReceiptHandle"])
    assert await sqs.counts(url) == (0, 1, 0), "an outdated receipt deletes nothing"
    error = await sqs.error("ChangeMessageVisibility", url, ReceiptHandle=first["ReceiptHandle"], VisibilityTimeout=5)
    assert error == "MessageNotInflight"
    await sqs.ok("DeleteMessage", url, ReceiptHandle=second["ReceiptHandle"])
    assert await sqs.counts(url) == (0, 0, 0)
    assert (await sqs.client.get("/broker/topics/q/0/records"))["messages"][0]["value"] == "héllo 😀\r\n"


async def test_a_receipt_still_deletes_after_a_visibility_timeout_of_zero(sqs, clocks):
    await sqs.send(await sqs.create("q"), "a")
    (message,) = await sqs.receive("q")
    await sqs.ok("ChangeMessageVisibility", "q", ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=0)
    clocks.pass_ms(1)
    assert await sqs.counts("q") == (1, 0, 0)
    await sqs.ok("DeleteMessage", "q", ReceiptHandle=message["ReceiptHandle"])
    assert await sqs.counts("q") == (0, 0, 0)


async def test_a_receipt_is_valid_only_for_the_queue_that_issued_it(sqs):
    await sqs.send(await sqs.create("q"), "old")
    (old,) = await sqs.receive("q")
    await sqs.ok("DeleteQueue", "q")
    assert await sqs.send(await sqs.create("q"), "new") != old["MessageId"]
    await sqs.receive("q")
    for handle in (old["ReceiptHandle"], "", "x" * 44):
        assert await sqs.error("DeleteMessage", "q", ReceiptHandle=handle) == "ReceiptHandleIsInvalid"
    assert await sqs.counts("q") == (0, 1, 0)


async def test_each_batch_entry_has_its_own_result(sqs, clocks):
    await sqs.create("q")
    sent = await sqs.ok("SendMessageBatch", "q", Entries=entries("a", "\0", "b", "c"))
    assert [(one["Id"], one["Code"]) for one in sent["Failed"]] == [("e1", "InvalidMessageContents")]
    a, b, c = await sqs.receive("q")
    assert [one["MessageId"] for one in sent["Successful"]] == [one["MessageId"] for one in (a, b, c)]

    handles = [{"Id": "a", "ReceiptHandle": a["ReceiptHandle"]}, {"Id": "x", "ReceiptHandle": "x"}]
    deleted = await sqs.ok("DeleteMessageBatch", "q", Entries=handles)
    assert (deleted["Successful"], [one["Code"] for one in deleted["Failed"]]) == ([{"Id": "a"}], ["ReceiptHandleIsInvalid"])

    changes = [
        {"Id": one["Body"], "ReceiptHandle": one["ReceiptHandle"], "VisibilityTimeout": timeout}
        for one, timeout in ((a, 1), (b, 1), (c, 43_201))
    ]
    changed = await sqs.ok("ChangeMessageVisibilityBatch", "q", Entries=changes)
    assert changed["Successful"] == [{"Id": "b"}]
    codes = {one["Id"]: one["Code"] for one in changed["Failed"]}
    assert codes == {"a": "InvalidParameterValue", "c": "InvalidParameterValue"}
    clocks.pass_ms(1000)
    assert await sqs.bodies("q") == ["b"]


@pytest.mark.slow
async def test_invalid_sends_are_rejected_by_name_and_store_nothing(sqs):
    await sqs.create("q", MaximumMessageSize=100_000)
    await sqs.create("q.fifo")
    invalid_attributes = [
        {"AWS.x": text("v")}, {"a..b": text("v")}, {"n" * 252: text("v")}, {"n": text("")}, {"n": text("v" * 65_535)},
        {"n": text("x", "Number")}, {"n": text("x", "Binary")}, {"n": text("x", "Text")}, {"n": text("\1")},
        {f"n{number}": text("v") for number in range(11)}, {"a": text("v" * 60_000), "b": text("v" * 60_000)},
    ]  # fmt: skip
    group = {"MessageGroupId": "g"}
    for queue, fields, expected in [
        *(("q", {"MessageAttributes": one}, "InvalidParameterValue") for one in invalid_attributes),
        ("q", {"MessageAttributes": {"n": text("v") | {"StringListValues": ["v"]}}}, "UnsupportedOperation"),
        ("q", {"MessageSystemAttributes": {"SenderId": text("v")}}, "InvalidParameterValue"),
        ("q", {"MessageBody": ""}, "MissingParameter"),
        ("q", {"MessageBody": "é" * 50_001}, "InvalidParameterValue"),
        ("q", {"MessageBody": "\uffff"}, "InvalidMessageContents"),
        ("q", {"MessageBody": "\ud800"}, "SerializationException"),
        ("q", {"DelaySeconds": 901}, "InvalidParameterValue"),
        ("q", {"MessageDeduplicationId": "d"}, "InvalidParameterValue"),
        ("q.fifo", {"MessageDeduplicationId": "d"}, "MissingParameter"),
        ("q.fifo", group, "InvalidParameterValue"),
        ("q.fifo", group | {"MessageDeduplicationId": "a b"}, "InvalidParameterValue"),
        ("q.fifo", group | {"MessageDeduplicationId": "d", "DelaySeconds": 1}, "InvalidParameterValue"),
        ("missing", {}, "QueueDoesNotExist"),
    ]:
        assert await sqs.error("SendMessage", queue, **{"MessageBody": "m"} | fields) == expected, str(fields)[:200]
    for batch, expected in [
        ([], "EmptyBatchRequest"),
        (entries(*"abcdefghijk"), "TooManyEntriesInBatchRequest"),
        (entries("a", "b", Id="same"), "BatchEntryIdsNotDistinct"),
        (entries("a", Id="a.b"), "InvalidBatchEntryId"),
        (entries("a" * 600_000, "b" * 600_000), "BatchRequestTooLong"),
    ]:
        assert await sqs.error("SendMessageBatch", "q", Entries=batch) == expected
    assert (await end_offset(sqs, "q"), await end_offset(sqs, "q.fifo")) == (0, 0)


async def test_invalid_receives_lease_nothing(sqs):
    await sqs.send(await sqs.create("q"), "m")
    for fields in ({"MaxNumberOfMessages": 11}, {"MaxNumberOfMessages": 0}, {"WaitTimeSeconds": 21}, {"VisibilityTimeout": -1}):
        assert await sqs.error("ReceiveMessage", "q", **fields) == "InvalidParameterValue"
    assert await sqs.error("ReceiveMessage", "q", MessageSystemAttributeNames=["Colour"]) == "InvalidAttributeName"
    assert await sqs.counts("q") == (1, 0, 0)


async def test_attributes_keep_their_case_and_type_and_cannot_control_delivery(sqs, clocks):
    await sqs.create("q", VisibilityTimeout=0)
    attributes = {
        "Order.Id": text("1.50", "Number.a:b%"),
        "Order.Raw": {"DataType": "Binary", "BinaryValue": base64.b64encode(b"\xff\0:").decode()},
        "ayder-only-for": text("another-group"),
    }
    trace = {"AWSTraceHeader": text("Root=1")}
    sent = await sqs.ok("SendMessage", "q", MessageBody="m", MessageAttributes=attributes, MessageSystemAttributes=trace)
    (message,) = await sqs.receive("q", MessageAttributeNames=["All"], MessageSystemAttributeNames=["All"])
    assert (message["MessageAttributes"], message["MD5OfMessageAttributes"]) == (attributes, sent["MD5OfMessageAttributes"])
    now = str(clocks.wall_ms)
    assert message["Attributes"] == {
        "ApproximateReceiveCount": "1", "ApproximateFirstReceiveTimestamp": now, "SentTimestamp": now,
        "SenderId": "123456789012", "AWSTraceHeader": "Root=1",
    }  # fmt: skip
    clocks.pass_ms(1)
    (message,) = await sqs.receive("q", MessageAttributeNames=["Order.*"])
    assert message["MessageAttributes"].keys() == {"Order.Id", "Order.Raw"}
    checksummed = (
        b"\0\0\0\x08Order.Id\0\0\0\x0bNumber.a:b%\1\0\0\0\x041.50" + b"\0\0\0\x09Order.Raw\0\0\0\6Binary\2\0\0\0\3\xff\0:"
    )
    assert message["MD5OfMessageAttributes"] == hashlib.md5(checksummed).hexdigest()
    await sqs.client.get("/broker/topics/q/0/records")


async def test_native_records_are_delivered_with_their_headers_and_binary_ones_as_base64(sqs):
    await sqs.create("q")
    headers = {b"ayder-header-event": b"push", b"ayder-header-sqs.count": b"Number:3", b"ayder-header-sqs.odd": b"untyped"}
    await sqs.client.call("POST", "/broker/topics/q/produce", b"from curl", headers=headers, ok=200)
    await sqs.client.post("/broker/topics/q/produce", b"\xff\0")
    (plain,) = await sqs.receive("q", MaxNumberOfMessages=1, MessageAttributeNames=[".*"])
    assert plain["Body"] == "from curl"
    assert plain["MessageAttributes"] == {"event": text("push"), "count": text("3", "Number"), "odd": text("untyped")}
    (binary,) = await sqs.receive("q")
    assert (binary["Body"], binary["MD5OfBody"]) == ("/wA=", hashlib.md5(b"/wA=").hexdigest())
    assert binary["MessageAttributes"] == {"ayder.encoding": text("base64")}


@pytest.mark.parametrize("names", [[], ["All"], ["other"]])
@pytest.mark.parametrize("mark", [{"ayder-tombstone": "1"}, {"Ayder-Tombstone": ""}])
async def test_a_tombstone_is_marked_whichever_attributes_are_requested(sqs, names, mark):
    await sqs.create("q")
    await sqs.client.post("/broker/topics/q/produce-ndjson?format=records", {"key": "k", "value": "{}", "headers": mark})
    (message,) = await sqs.receive("q", MessageAttributeNames=names)
    assert message["MessageAttributes"] == {"ayder-tombstone": text("1")}


async def test_delayed_messages_are_counted_before_and_after_the_queue_has_read_them(sqs, clocks):
    await sqs.create("q", DelaySeconds=60)
    await sqs.send("q", "default")
    await sqs.send("q", "short", DelaySeconds=5)
    await sqs.send("q", "now", DelaySeconds=0)
    assert await sqs.counts("q") == (1, 0, 2)
    assert await sqs.bodies("q") == ["now"]
    assert await sqs.counts("q") == (0, 1, 2)
    clocks.pass_ms(30_000)
    assert await sqs.counts("q") == (2, 0, 1), "an expired lease and an ended delay are visible"
    assert sorted(await sqs.bodies("q")) == ["now", "short"]


async def test_a_fifo_group_is_delivered_in_order_and_its_backlog_counts_as_visible(sqs):
    await sqs.create("q.fifo", ContentBasedDeduplication="true")
    await sqs.ok("SendMessageBatch", "q.fifo", Entries=entries("a1", "a2", "a3", MessageGroupId="a"))
    await sqs.send("q.fifo", "b1", MessageGroupId="b")
    a1, b1 = await sqs.receive("q.fifo", AttributeNames=["MessageGroupId", "SequenceNumber"])
    assert (a1["Body"], b1["Body"], b1["Attributes"]["MessageGroupId"]) == ("a1", "b1", "b")
    assert a1["Attributes"]["SequenceNumber"] < b1["Attributes"]["SequenceNumber"]
    assert await sqs.counts("q.fifo") == (2, 2, 0)
    assert await sqs.bodies("q.fifo") == []
    await sqs.ok("DeleteMessage", "q.fifo", ReceiptHandle=a1["ReceiptHandle"])
    assert await sqs.bodies("q.fifo") == ["a2"]


@pytest.mark.parametrize(("scope", "stored"), [("queue", 3), ("messageGroup", 4)])
async def test_a_deduplication_id_lasts_five_minutes_whatever_the_body(sqs, clocks, scope, stored):
    await sqs.create("q.fifo", DeduplicationScope=scope)
    ids = {"MessageGroupId": "g", "MessageDeduplicationId": "d"}
    first = await sqs.send("q.fifo", "one", **ids)
    clocks.pass_ms(299_000)
    batch = entries("two", "three", "four", **ids)
    batch[1]["MessageDeduplicationId"] = batch[2]["MessageDeduplicationId"] = "other"
    two, three, four = (await sqs.ok("SendMessageBatch", "q.fifo", Entries=batch))["Successful"]
    assert first == two["MessageId"] != three["MessageId"] == four["MessageId"]
    assert two["MD5OfMessageBody"] == hashlib.md5(b"two").hexdigest()
    await sqs.send("q.fifo", "five", **ids | {"MessageGroupId": "h"})
    clocks.pass_ms(2000)
    assert await sqs.send("q.fifo", "one", **ids) != first
    assert await end_offset(sqs, "q.fifo") == stored


@pytest.mark.parametrize("is_native_topic", [False, True])
async def test_an_sdk_retry_is_stored_once(sqs, is_native_topic):
    if is_native_topic:
        await sqs.client.post("/broker/topics", {"name": "q", "partitions": 4})
    await sqs.create("q")

    async def send(invocation, *bodies):
        batch = entries(*bodies)
        batch[0]["MessageGroupId"] = "tenant"
        headers = {"amz-sdk-invocation-id": invocation}
        return (await sqs.request("SendMessageBatch", {"QueueUrl": "q", "Entries": batch}, headers=headers)).json()

    assert await send("1", "a", "b") == await send("1", "a", "b") != await send("2", "a", "b")
    await send("1", "c", "d")
    assert sorted(await sqs.bodies("q")) == [*"aabbcd"]


async def test_a_dead_letter_keeps_its_id_and_attributes(sqs, clocks):
    await sqs.create("dead")
    await sqs.send("dead", "unrelated")
    await sqs.bodies("dead", VisibilityTimeout=1000)
    url = await sqs.create("q", RedrivePolicy=redrive_policy("dead", "2"), VisibilityTimeout=1)
    message_id = await sqs.send("q", "poison", MessageAttributes={"Kind": text("bad")})
    for expected in (["poison"], ["poison"], []):
        assert await sqs.bodies("q") == expected
        clocks.pass_ms(1000)
    (letter,) = await sqs.receive("dead", MessageAttributeNames=["All"], AttributeNames=["DeadLetterQueueSourceArn"])
    assert (letter["MessageId"], letter["MessageAttributes"]) == (message_id, {"Kind": text("bad")})
    assert letter["Attributes"] == {"DeadLetterQueueSourceArn": "arn:aws:sqs:us-east-1:123456789012:q"}
    assert await sqs.ok("ListDeadLetterSourceQueues", "dead") == {"queueUrls": [url]}


@pytest.mark.slow
async def test_erased_messages_are_neither_counted_nor_delivered(tmp_path):
    async with running(storage__log="aof", storage__data_dir=tmp_path) as client:
        sqs = Sqs(client)
        await sqs.send(await sqs.create("q"), "private", MessageGroupId="ann")
        await sqs.send("q", "kept")
        await client.post("/broker/erase", {"keys": ["ann"], "topics": ["q"]})
        assert await sqs.counts("q") == (1, 0, 0)
        assert await sqs.bodies("q") == ["kept"]


async def test_a_send_is_checked_against_the_topics_schema(sqs):
    await sqs.create("q")
    schema = '{"type":"record","name":"Job","fields":[{"name":"n","type":"int"}]}'
    await sqs.client.call("PUT", "/schemas/job", {"type": "avro", "schema": schema}, ok=200)
    await sqs.client.call("PUT", "/broker/topics/q/schema", {"name": "job"}, ok=200)
    assert await sqs.error("SendMessage", "q", MessageBody='{"n":"x"}') == "InvalidMessageContents"
    await sqs.send("q", '{"n":1}')
    assert await sqs.bodies("q") == ['{"n":1}']


async def test_a_long_poll_ends_with_a_message_or_the_deletion_of_its_queue(sqs):
    await sqs.create("q", ReceiveMessageWaitTimeSeconds=20)
    replies = []

    async def poll():
        replies.append(await sqs.request("ReceiveMessage", {"QueueUrl": "q"}))

    for operation, fields in (("SendMessage", {"MessageBody": "m"}), ("DeleteQueue", {})):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(poll)
            await trio.testing.wait_all_tasks_blocked()
            await sqs.ok(operation, "q", **fields)
    assert replies[0].json()["Messages"][0]["Body"] == "m"
    assert error_name(replies[1]) == "QueueDoesNotExist"


async def test_a_full_queue_is_an_empty_long_poll_and_an_error_otherwise(monkeypatch):
    monkeypatch.setattr("ayder.http.sqs.receiving._FULL_QUEUE_PAUSE_S", 0)
    async with running(topics__max_in_flight=1) as client:
        sqs = Sqs(client)
        await sqs.ok("SendMessageBatch", await sqs.create("q"), Entries=entries("a", "b"))
        assert await sqs.bodies("q") == ["a"]
        assert await sqs.error("ReceiveMessage", "q") == "OverLimit"
        assert await sqs.ok("ReceiveMessage", "q", WaitTimeSeconds=1) == {}
