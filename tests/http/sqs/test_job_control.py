"""Pausing, cancelling and late acknowledgements apply to SQS queues, and schedules can produce to them."""

import pytest

from ayder.formats.rfc3339 import parse_time
from tests.support.sqs import redrive_policy


async def test_a_paused_fifo_queue_keeps_its_groups_in_order_around_a_cancelled_message(sqs):
    path = "/broker/queue/q.fifo/sqs"
    await sqs.create("q.fifo")
    for body in "abc":
        await sqs.send("q.fifo", body, MessageGroupId="g", MessageDeduplicationId=body)
    await sqs.client.post(f"{path}/pause")
    assert await sqs.bodies("q.fifo") == []
    await sqs.client.post(f"{path}/cancel", {"jobs": [{"partition": 0, "offset": 1}]})
    assert await sqs.counts("q.fifo") == (2, 0, 0)
    await sqs.client.post(f"{path}/resume")
    for body in "ac":
        (message,) = await sqs.receive("q.fifo")
        assert message["Body"] == body
        await sqs.ok("DeleteMessage", "q.fifo", ReceiptHandle=message["ReceiptHandle"])


async def test_a_scheduled_message_has_the_time_of_its_occurrence(sqs):
    await sqs.create("q")
    schedule = {"topic": "q", "value": "v", "cron": "@yearly", "headers": {"ayder-deliver-after-ms": "0"}}
    await sqs.client.call("PUT", "/schedules/s", schedule, ok=200)
    run = await sqs.client.post("/schedules/s/run")
    (message,) = await sqs.receive("q", MessageAttributeNames=["All"])
    attributes = {name: attribute["StringValue"] for name, attribute in message["MessageAttributes"].items()}
    assert parse_time(attributes.pop("ayder-scheduled-at")) == run["scheduled_at_ms"]
    assert attributes == {"ayder-schedule": "s"}


@pytest.mark.parametrize("in_batch", [False, True])
async def test_a_late_delete_removes_the_message_from_the_dead_letter_queue(sqs, clocks, in_batch):
    await sqs.create("dead")
    await sqs.create("q", RedrivePolicy=redrive_policy("dead", 1))
    for body in ("failed", "slow"):
        await sqs.send("q", body)
    handle = (await sqs.receive("q"))[1]["ReceiptHandle"]
    clocks.pass_ms(30_000)
    assert await sqs.bodies("q") == []
    assert await sqs.counts("dead") == (2, 0, 0)
    if in_batch:
        await sqs.ok("DeleteMessageBatch", "q", Entries=[{"Id": "a", "ReceiptHandle": handle}])
    else:
        await sqs.ok("DeleteMessage", "q", ReceiptHandle=handle)
    assert await sqs.counts("dead") == (1, 0, 0)
    assert await sqs.bodies("dead") == ["failed"]
