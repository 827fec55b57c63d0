"""Every way to put a record in a topic, behind one interface. ``tests/system/test_topic_rules.py`` runs them all."""

import trio

from tests.http.webhooks.hooks import send, signed
from tests.support.sqs import Sqs, arn, redrive_policy


class Writer:
    """``prepare`` sets up the write of a JSON value. ``write`` returns when it is stored or rejected, and may be repeated."""

    topic = "t"

    def __init__(self, client, value):
        self.client = client
        self.sqs = Sqs(client)
        self.value = value

    async def create_topic(self, **settings):
        await self.client.post("/broker/topics", {"name": self.topic, **settings})

    async def prepare(self):
        """Return whether the node accepts the topic for this writer."""
        return True

    async def write(self):
        """Return whether the node reports success."""
        raise NotImplementedError

    async def counts(self):
        """Return the number of records in each partition."""
        description = await self.client.get(f"/broker/topics/{self.topic}")
        return [partition["high_watermark"] for partition in description["partitions"]]

    async def _succeeds(self, method, target, body=b""):
        reply = await self.client.call(method, target, body)
        assert reply.status != 500, reply
        return reply.status == 200


class Produce(Writer):
    async def write(self):
        return await self._succeeds("POST", "/broker/topics/t/produce?idempotency_key=i&key=k", self.value.encode())


class Lines(Writer):
    async def write(self):
        return await self._succeeds("POST", "/broker/topics/t/produce-ndjson?idempotency_key=i&key=k", self.value.encode())


class TypedBatch(Writer):
    async def write(self):
        record = {"value": self.value, "key": "k"}
        return await self._succeeds("POST", "/broker/topics/t/produce-ndjson?idempotency_key=i&format=records", record)


class Transaction(Writer):
    async def write(self):
        operation = {"produce": {"topic": "t", "value": self.value, "key": "k"}}
        return await self._succeeds("POST", "/broker/transaction", {"operations": [operation], "idempotency_key": "i"})


class SqsStandard(Writer):
    async def prepare(self):
        return (await self.sqs.request("CreateQueue", {"QueueName": "t"})).status == 200

    async def write(self):
        message = {"QueueUrl": "t", "MessageBody": self.value, "MessageGroupId": "k"}
        return (await self.sqs.request("SendMessage", message, headers={"amz-sdk-invocation-id": "i"})).status == 200


class SqsFifo(Writer):
    topic = "t.fifo"

    async def create_topic(self, **settings):
        if settings:  # otherwise ``prepare`` creates it
            await super().create_topic(**settings)

    async def prepare(self):
        queue = {"QueueName": self.topic, "Attributes": {"FifoQueue": "true"}}
        return (await self.sqs.request("CreateQueue", queue)).status == 200

    async def write(self):
        message = {"QueueUrl": self.topic, "MessageBody": self.value, "MessageGroupId": "k", "MessageDeduplicationId": "i"}
        return (await self.sqs.request("SendMessage", message)).status == 200


class Webhook(Writer):
    """Needs an inbound hook named ``t``."""

    async def write(self):
        body = self.value.encode()
        return (await send(self.client, "/hooks/t", body, signed("i", body))).status == 200


class Schedule(Writer):
    async def prepare(self):
        schedule = {"topic": "t", "value": self.value, "key": "k", "every_ms": 366 * 86_400_000}
        return await self._succeeds("PUT", "/schedules/s", schedule)

    async def write(self):
        return await self._succeeds("POST", "/schedules/s/run")


class Query(Writer):
    async def prepare(self):
        await self.client.post("/broker/topics/in/produce?key=k", self.value.encode())
        return True

    async def write(self):
        if not await self._succeeds("PUT", "/streams/copy", {"source": {"topic": "in"}, "into": {"topic": "t"}}):
            return False
        with trio.fail_after(30):
            while True:
                status = await self.client.get("/streams/copy")
                if status["steps"] or status["state"] == "failed":
                    return status["state"] != "failed"
                await trio.sleep(0.002)


class DeadLetter(Writer):
    """A job fails, and the topic is its dead-letter topic."""

    async def prepare(self):
        await self.client.post("/broker/topics/in/produce?key=k", self.value.encode())
        if not await self._succeeds("PUT", "/broker/queue/in/g", {"max_attempts": 1, "dead_letter": "t"}):
            return False
        received = await self.client.post("/broker/queue/in/g/receive?lease_ms=600000")
        self.receipts = [job["receipt"] for job in received["messages"]]
        return True

    async def write(self):
        return (await self.client.post("/broker/queue/in/g/nack", {"receipts": self.receipts})).get("dead") == 1


class TransactionNack(DeadLetter):
    async def write(self):
        operation = {"nack": {"topic": "in", "group": "g", "receipts": self.receipts}}
        return await self._succeeds("POST", "/broker/transaction", {"operations": [operation]})


class ConsumerLetter(Writer):
    """A consumer gives up on a record, and the topic is its dead-letter topic."""

    async def prepare(self):
        await self.client.post("/broker/topics/in/produce?key=k&partition=0", self.value.encode())
        return await self._succeeds("PUT", "/broker/queue/in/g", {"dead_letter": "t"})

    async def write(self):
        commit = {"topic": "in", "group": "g", "partition": 0, "offset": 0, "dead_letter": {"reason": "failed", "attempts": 1}}
        return await self._succeeds("POST", "/broker/transaction", {"operations": [{"commit": commit}]})


class Redrive(Writer):
    """One of the topic's own dead letters returns."""

    async def prepare(self):
        if not await self._succeeds("PUT", "/broker/queue/t/g", {"max_attempts": 1, "dead_letter": "dead"}):
            return False
        await self.client.post("/broker/topics/t/produce?key=k&ack=majority", self.value.encode())
        [job] = (await self.client.post("/broker/queue/t/g/receive"))["messages"]
        await self.client.post("/broker/queue/t/g/nack", {"receipts": [job["receipt"]]})
        return True

    async def write(self):
        return not (await self.client.post("/broker/queue/t/g/redrive", {})).get("failed")


class MoveTask(SqsStandard):
    """A dead letter from elsewhere moves to the topic."""

    async def prepare(self):
        await self.sqs.create("dead")
        await self.sqs.create("in", RedrivePolicy=redrive_policy("dead", 1))
        await self.sqs.send("dead", self.value, MessageGroupId="k")
        return await super().prepare()

    async def write(self):
        await self.sqs.ok("StartMessageMoveTask", SourceArn=arn("dead"), DestinationArn=arn("t"))
        with trio.fail_after(30):
            while True:
                [task] = (await self.sqs.ok("ListMessageMoveTasks", SourceArn=arn("dead")))["Results"]
                if task["Status"] != "RUNNING":
                    return task["Status"] == "COMPLETED"
                await trio.sleep(0.005)
