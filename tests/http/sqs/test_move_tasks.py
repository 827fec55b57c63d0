"""Message move tasks."""

import json

import pytest
import trio

from ayder.broker.queues.dead_lettering.dead_letters import DeadLetterWriter
from tests.support.in_process import running
from tests.support.sqs import Sqs, arn, redrive_policy


async def dead_letters(sqs, clocks, queue, bodies, dead="dead"):
    """Create a queue and its dead-letter queue, and let each message fail."""
    await sqs.create(dead)
    await sqs.create(queue, RedrivePolicy=redrive_policy(dead, 1), VisibilityTimeout=1)
    for body in bodies:
        await sqs.send(queue, body, **({"MessageGroupId": "g", "MessageDeduplicationId": body} if "." in queue else {}))
        await sqs.receive(queue)
        clocks.pass_ms(1000)
        await sqs.receive(queue)


async def newest(sqs, condition=lambda task: task["Status"] != "RUNNING", dead="dead"):
    with trio.fail_after(20):
        while not condition(task := (await sqs.ok("ListMessageMoveTasks", SourceArn=arn(dead)))["Results"][0]):
            await trio.sleep(0.005)
    return task


@pytest.mark.slow
async def test_messages_return_to_their_queues_unless_deleted_purged_or_redriven(sqs, clocks):
    await dead_letters(sqs, clocks, "a", ["purged"])
    await sqs.ok("PurgeQueue", "dead")
    await dead_letters(sqs, clocks, "a", ["deleted", "redriven"])
    (deleted,) = await sqs.receive("dead", MaxNumberOfMessages=1)
    await sqs.ok("DeleteMessage", "dead", ReceiptHandle=deleted["ReceiptHandle"])
    await sqs.client.post("/broker/queue/a/sqs/redrive")
    assert await sqs.bodies("a", VisibilityTimeout=100) == ["redriven"]
    await dead_letters(sqs, clocks, "a", ["a1"])
    await dead_letters(sqs, clocks, "b", ["b1", "b2"])
    await sqs.ok("StartMessageMoveTask", SourceArn=arn("dead"))
    task = await newest(sqs)
    assert (task["Status"], task["ApproximateNumberOfMessagesMoved"], "TaskHandle" in task) == ("COMPLETED", 4, False)
    assert (await sqs.client.post("/broker/queue/b/sqs/redrive"))["redriven"] == 0
    assert (await sqs.bodies("a"), await sqs.bodies("b"), await sqs.counts("dead")) == (["a1"], ["b1", "b2"], (0, 0, 0))


async def test_a_fifo_group_keeps_its_order_in_another_queue(sqs, clocks):
    await dead_letters(sqs, clocks, "q.fifo", "abc", "dead.fifo")
    await sqs.create("other.fifo")
    await sqs.ok("StartMessageMoveTask", SourceArn=arn("dead.fifo"), DestinationArn=arn("other.fifo"))
    assert (await newest(sqs, dead="dead.fifo"))["Status"] == "COMPLETED"
    assert [record["value"] for record in (await sqs.client.get("/broker/topics/other.fifo/0/records"))["messages"]] == [*"abc"]


async def test_a_message_without_an_origin_fails_the_task_and_stays(sqs, clocks):
    await dead_letters(sqs, clocks, "q", "a")
    await sqs.send("dead", "direct")
    await sqs.ok("StartMessageMoveTask", SourceArn=arn("dead"))
    assert (await newest(sqs))["FailureReason"] == "CouldNotDetermineMessageSource"
    assert await sqs.counts("dead") == (1, 0, 0)
    await sqs.ok("StartMessageMoveTask", SourceArn=arn("dead"), DestinationArn=arn("q"))
    await newest(sqs)
    assert await sqs.bodies("q") == ["a", "direct"]


async def test_a_purge_between_the_lease_and_the_move_wins(sqs, clocks, monkeypatch):
    async def purge_first(*arguments, move=DeadLetterWriter.move_to_origin):
        await sqs.client.post("/broker/queue/dead/sqs/purge")
        return await move(*arguments)

    monkeypatch.setattr(DeadLetterWriter, "move_to_origin", purge_first)
    await dead_letters(sqs, clocks, "q", "a")
    await sqs.ok("StartMessageMoveTask", SourceArn=arn("dead"))
    assert ((await newest(sqs))["Status"], await sqs.bodies("q")) == ("COMPLETED", [])


@pytest.mark.slow
async def test_a_task_survives_a_restart_and_can_be_cancelled(tmp_path, clocks):
    disk = {"storage__log": "aof", "storage__data_dir": tmp_path}
    start = {"SourceArn": arn("dead"), "MaxNumberOfMessagesPerSecond": 1}
    async with running(**disk) as client:
        sqs = Sqs(client)
        await dead_letters(sqs, clocks, "q", "abcdefghij")
        handle = (await sqs.ok("StartMessageMoveTask", **start))["TaskHandle"]
        assert await sqs.error("StartMessageMoveTask", **start) == "InvalidParameterValue"
        await newest(sqs, lambda task: task["ApproximateNumberOfMessagesMoved"] >= 1)
    async with running(**disk) as client:
        sqs = Sqs(client)
        assert (await newest(sqs, lambda task: task["ApproximateNumberOfMessagesMoved"] >= 2))["TaskHandle"] == handle
        await sqs.ok("CancelMessageMoveTask", TaskHandle=handle)
        assert (await newest(sqs))["Status"] == "CANCELLED"
        assert await sqs.error("CancelMessageMoveTask", TaskHandle=handle) == "ResourceNotFoundException"
        assert (await sqs.counts("q"))[0] + sum(await sqs.counts("dead")) == 10


async def test_invalid_tasks_are_rejected(sqs, clocks):
    await dead_letters(sqs, clocks, "q", "")
    await sqs.create("q.fifo")
    for fields, expected in [
        ({"SourceArn": arn("q")}, "InvalidParameterValue"),
        ({"SourceArn": "dead"}, "InvalidParameterValue"),
        ({"SourceArn": arn("missing")}, "ResourceNotFoundException"),
        ({"DestinationArn": arn("missing")}, "ResourceNotFoundException"),
        ({"DestinationArn": arn("dead")}, "InvalidParameterValue"),
        ({"DestinationArn": arn("q.fifo")}, "InvalidParameterValue"),
        ({"MaxNumberOfMessagesPerSecond": 501}, "InvalidParameterValue"),
    ]:
        assert await sqs.error("StartMessageMoveTask", **{"SourceArn": arn("dead")} | fields) == expected, fields
    assert await sqs.error("CancelMessageMoveTask", TaskHandle="é") == "InvalidParameterValue"
    assert await sqs.ok("ListMessageMoveTasks", SourceArn=arn("dead")) == {"Results": []}


async def test_tasks_and_query_requests_are_audited_with_their_queues(sqs, clocks, caplog):
    await dead_letters(sqs, clocks, "a", ["1", "2"])
    caplog.set_level("INFO", "ayder.audit")
    caplog.clear()
    task = await sqs.ok("StartMessageMoveTask", SourceArn=arn("dead"), MaxNumberOfMessagesPerSecond=1)
    await sqs.ok("CancelMessageMoveTask", **task)
    await sqs.query("PurgeQueue", {"QueueUrl": "a"})
    await sqs.query("DeleteQueue", {}, "GET", "/123456789012/a")
    assert [(entry.message, json.loads(entry.details)) for entry in caplog.records if entry.name == "ayder.audit"] == [
        ("SQS StartMessageMoveTask", {"SourceArn": arn("dead")}),
        ("SQS CancelMessageMoveTask", task),
        ("SQS PurgeQueue", {"QueueUrl": "a"}),
        ("SQS DeleteQueue", {"QueueUrl": "a"}),
    ]


async def test_a_task_stops_at_a_message_from_elsewhere_that_the_schema_rejects(sqs, clocks):
    await dead_letters(sqs, clocks, "q", ["its own"])
    await dead_letters(sqs, clocks, "other", ["1"])
    for body in ("2", "not a number", "3"):
        await sqs.send("dead", body)
    await sqs.client.call("PUT", "/schemas/int", {"type": "avro", "schema": '"int"'}, ok=200)
    await sqs.client.call("PUT", "/broker/topics/q/schema", {"name": "int"}, ok=200)
    await sqs.ok("StartMessageMoveTask", SourceArn=arn("dead"), DestinationArn=arn("q"))
    task = await newest(sqs)
    assert (task["Status"], task["ApproximateNumberOfMessagesMoved"]) == ("FAILED", 3) and "schema" in task["FailureReason"]
    assert await sqs.bodies("q") == ["its own", "1", "2"]
    assert await sqs.bodies("dead") == ["not a number", "3"]
