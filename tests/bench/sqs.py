"""The SQS protocol against the native API: ``python -m tests.bench.sqs [--messages 30000] [--rounds 3]``.

Both APIs send, receive and delete 100-byte messages in batches of ten, on 32 connections to a queue with one partition. Each of
the three phases is timed separately, and its requests are built and signed beforehand, so that the client's cost is small and
equal. Prints the medians of the cycle rate and of the node's CPU time per message.

Every send is deduplicated, as with the real clients: by its invocation id for SQS, and by an idempotency key for the native API.

``--scaling`` instead prints two ratios of the node's CPU time: for ``GetQueueAttributes`` on backlogs of 100,000 and 1,000
messages (target: about 1), and for being idle with 10,000 and 1,000 queues (target: at most 2).
"""

from __future__ import annotations

import argparse
import json
import selectors
import socket
import statistics
import time
import uuid
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.bench.node import AUTH, Node, fresh_directory, interpreter_line
from tests.support.sqs import signed_headers

BATCH = 10
CONNECTIONS = 32
BODY = "x" * 100


def encode(target: str, headers: dict[str, str], body: bytes) -> bytes:
    lines = "".join(f"{name}: {value}\r\n" for name, value in {"Host": "127.0.0.1:1109", **headers}.items())
    return f"POST {target} HTTP/1.1\r\n{lines}Content-Length: {len(body)}\r\n\r\n".encode() + body


class NativeApi:
    name = "native"

    def __init__(self, node: Node, queue: str) -> None:
        node.create_topic(queue, 1)
        self._topic, self._queue = f"/broker/topics/{queue}", f"/broker/queue/{queue}/workers"
        node.call("PUT", self._queue, b"{}")

    def send(self) -> bytes:
        return encode(
            f"{self._topic}/produce-ndjson", AUTH | {"Idempotency-Key": str(uuid.uuid4())}, "\n".join([BODY] * BATCH).encode()
        )

    def receive(self) -> bytes:
        return encode(f"{self._queue}/receive?limit={BATCH}&lease_ms=600000", AUTH, b"")

    def delete(self, received: Any) -> bytes:
        return encode(
            f"{self._queue}/ack", AUTH, json.dumps({"receipts": [one["receipt"] for one in received["messages"]]}).encode()
        )

    def deleted(self, response: Any) -> int:
        return response["acked"]


class SqsApi:
    name = "SQS"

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


def exchange(port: int, requests: Sequence[bytes]) -> list[bytes]:
    """Send the requests, one at a time on each connection, and return the response bodies."""
    unsent, bodies = list(requests), []
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        for _ in range(CONNECTIONS):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            selector.register(connection, selectors.EVENT_READ, bytearray())
            connection.sendall(unsent.pop())
        while len(bodies) < len(requests):
            for key, _ in selector.select():
                data = key.fileobj.recv(1 << 16)
                assert data, "the node closed a connection"
                key.data.extend(data)
                head, separator, body = bytes(key.data).partition(b"\r\n\r\n")
                if separator and len(body) == int(head.lower().partition(b"content-length: ")[2].partition(b"\r")[0]):
                    assert head.startswith(b"HTTP/1.1 200"), body
                    bodies.append(body)
                    key.data.clear()
                    if unsent:
                        key.fileobj.sendall(unsent.pop())
    return bodies


def cycle(node: Node, api: NativeApi | SqsApi, messages: int) -> tuple[float, float]:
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


def signed(operation: str, **fields: object) -> bytes:
    body = json.dumps(fields).encode()
    return encode("/", signed_headers(operation, body), body)


def attributes_cpu_s(node: Node, backlog: int) -> float:
    """Return the CPU time of 2,000 polls, after a first one, of a queue whose messages are all delayed."""
    name, entries = f"backlog-{backlog}", [{"Id": str(at), "MessageBody": BODY, "DelaySeconds": 900} for at in range(BATCH)]
    exchange(node.port, [signed("CreateQueue", QueueName=name)] * CONNECTIONS)
    exchange(node.port, [signed("SendMessageBatch", QueueUrl=name, Entries=entries)] * (backlog // BATCH))
    poll = signed("GetQueueAttributes", QueueUrl=name, AttributeNames=["All"])
    exchange(node.port, [poll] * CONNECTIONS)
    before_s = node.cpu_s()
    exchange(node.port, [poll] * 2000)
    return node.cpu_s() - before_s


def idle_cpu_s(node: Node, numbers: range) -> float:
    """Add queues, and return the CPU time of 20 idle seconds."""
    exchange(node.port, [signed("CreateQueue", QueueName=f"idle-{number}") for number in numbers])
    time.sleep(5)
    before_s = node.cpu_s()
    time.sleep(20)
    return node.cpu_s() - before_s


def scaling(node: Node) -> None:
    for subject, small_s, large_s in (
        ("GetQueueAttributes", attributes_cpu_s(node, 1000), attributes_cpu_s(node, 100_000)),
        ("idle", idle_cpu_s(node, range(1000)), idle_cpu_s(node, range(1000, 9990))),
    ):
        print(f"{subject}: {large_s:.2f} s of CPU against {small_s:.2f} s, {large_s / small_s:.2f} ×")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--messages", type=int, default=30_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    parser.add_argument("--scaling", action="store_true")
    options = parser.parse_args()
    print(interpreter_line(), flush=True)
    found: dict[str, list[tuple[float, float]]] = {"native": [], "SQS": []}
    with fresh_directory(options.data_root) as directory, Node(directory) as node:
        if options.scaling:
            scaling(node)
            return
        for number in range(options.rounds):
            for api in (NativeApi, SqsApi):
                found[api.name].append(cycle(node, api(node, f"{api.name}-{number}"), options.messages))
    medians = {name: [statistics.median(column) for column in zip(*runs, strict=True)] for name, runs in found.items()}
    for name, (rate, cpu_us) in medians.items():
        print(
            f"{name:7} {rate:>9,.0f} messages/s, {rate / medians['native'][0]:.2f} × native, {cpu_us:.1f} µs of CPU per message"
        )


if __name__ == "__main__":
    main()
