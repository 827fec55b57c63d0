"""Sends, receives and deletes 100-byte messages over the SQS protocol, in batches of ten.

Each of the three phases is timed separately, and its requests are built and signed beforehand, so that the client's cost is
small. Every send is deduplicated by its invocation id, as with the AWS SDKs.
"""

from __future__ import annotations

import json
import time
import uuid
from typing import Any

from bench.node import Node
from bench.raw_http import encode, exchange
from tests.support.sqs import signed_headers

BATCH = 10
BODY = "x" * 100


class SqsApi:
    def __init__(self, node: Node, queue: str) -> None:
        body = json.dumps({"QueueName": queue, "Attributes": {"VisibilityTimeout": "600"}}).encode()
        self._url = json.loads(node.call("POST", "/", body, **signed_headers("CreateQueue", body))[0])["QueueUrl"]
        self._send = self._signed("SendMessageBatch", Entries=[{"Id": str(at), "MessageBody": BODY} for at in range(BATCH)])
        self._receive = encode("/", *self._signed("ReceiveMessage", MaxNumberOfMessages=BATCH))

    def _signed(self, operation: str, **fields: object) -> tuple[dict[str, str], bytes]:
        body = json.dumps({"QueueUrl": self._url, **fields}).encode()
        return signed_headers(operation, body), body

    def send(self) -> bytes:
        headers, body = self._send
        return encode("/", headers | {"amz-sdk-invocation-id": str(uuid.uuid4())}, body)

    def receive(self) -> bytes:
        return self._receive

    def delete(self, received: Any) -> bytes:
        entries = [{"Id": str(at), "ReceiptHandle": one["ReceiptHandle"]} for at, one in enumerate(received["Messages"])]
        return encode("/", *self._signed("DeleteMessageBatch", Entries=entries))

    def deleted(self, response: Any) -> int:
        return len(response["Successful"])


def cycle(node: Node, api: SqsApi, messages: int) -> tuple[float, float]:
    """Return the messages per second, and the node's CPU time per message in microseconds."""
    elapsed_s, cpu_before_s = 0.0, node.cpu_s()

    def phase(requests: list[bytes]) -> list[Any]:
        nonlocal elapsed_s
        started = time.perf_counter()
        bodies = exchange(node.port, requests)
        elapsed_s += time.perf_counter() - started
        return [json.loads(body) for body in bodies]

    phase([api.send() for _ in range(messages // BATCH)])
    received = phase([api.receive()] * (messages // BATCH))
    deleted = sum(map(api.deleted, phase([api.delete(one) for one in received])))
    assert deleted == messages, deleted
    return messages / elapsed_s, (node.cpu_s() - cpu_before_s) * 1e6 / messages
