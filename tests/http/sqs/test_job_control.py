"""Pausing and cancelling apply to SQS queues."""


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
