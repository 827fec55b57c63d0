"""The time from producing a record to its arrival at a waiting consumer, on three nodes of ayder and of NATS JetStream.

One record is under way at a time. Both systems get the same kind of client, blocking sockets without a library, which connects
to the responsible leader. Each kind of consumer has its own topic or stream.
"""

from __future__ import annotations

import re
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench import nats
from bench.node import Node

PAUSE_S = 0.003
"""The time before each record, in which the consumer's next request arrives and both systems become idle."""
Trial = Callable[[bytes], float]
"""Produces a value, and returns the seconds until the consumer had it."""


class Http:
    def __init__(self, stack: ExitStack, port: int) -> None:
        self.socket = stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=10))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.file = stack.enter_context(self.socket.makefile("rb"))

    def request(self, method: str, target: str, body: bytes = b"", accept: str = "*/*") -> None:
        head = f"{method} {target} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer dev\r\nAccept: {accept}\r\n"
        self.socket.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)

    def response(self) -> bytes:
        head = b"".join(iter(self._line, b"\r\n"))
        body = self.file.read(int(re.findall(rb"(?i)content-length: (\d+)", head)[0]))
        assert head.startswith(b"HTTP/1.1 200"), body
        return body

    def event(self) -> bytes:
        while not (line := self._line()).startswith(b"data:"):
            pass
        return line

    def _line(self) -> bytes:
        line = self.file.readline()
        assert line, "the node closed the connection"
        return line


def timed(value: bytes, produce: Callable[[bytes], None], receive: Callable[[], bytes]) -> tuple[float, bytes]:
    time.sleep(PAUSE_S)
    began = time.perf_counter()
    produce(value)
    received = receive()
    seconds = time.perf_counter() - began
    assert value in received, received
    return seconds, received


@contextmanager
def ayder_trials(leader: Node) -> Iterator[dict[str, Trial]]:
    with ExitStack() as stack:
        producer, poller, stream, worker = (Http(stack, leader.port) for _ in range(4))
        for topic in ("polled", "streamed", "queued"):
            leader.create_topic(topic, 1)
        leader.call("PUT", "/broker/queue/queued/g", b"{}")
        stream.request("GET", "/broker/topics/streamed/0/records?offset=0", accept="text/event-stream")
        offset = 0

        def deliver(topic: str, value: bytes, receive: Callable[[], bytes]) -> tuple[float, bytes]:
            found = timed(value, lambda body: producer.request("POST", f"/broker/topics/{topic}/produce", body), receive)
            producer.response()
            return found

        def long_poll(value: bytes) -> float:
            nonlocal offset
            poller.request("GET", f"/broker/topics/polled/0/records?offset={offset}&wait_ms=5000")
            offset += 1
            return deliver("polled", value, poller.response)[0]

        def queue_worker(value: bytes) -> float:
            worker.request("POST", "/broker/queue/queued/g/receive?limit=1&wait_ms=5000")
            seconds, body = deliver("queued", value, worker.response)
            worker.request(
                "POST", "/broker/queue/queued/g/ack", b'{"receipts":[%b]}' % re.findall(rb'"receipt":(".*?")', body)[0]
            )
            worker.response()
            return seconds

        yield {
            "Long poll": long_poll,
            "Event stream": lambda value: deliver("streamed", value, stream.event)[0],
            "Queue worker": queue_worker,
        }


@contextmanager
def nats_trials(directory: Path) -> Iterator[dict[str, Trial]]:
    """Run three servers with default settings. Streams and consumers have three replicas, and are stored in files."""
    with nats.cluster(directory) as servers, ExitStack() as stack:

        def connect(name: str, **consumer: str) -> tuple[nats.Connection, nats.Connection]:
            producer = nats.Connection(stack, servers.create_stream(name, name), f"acks.{name}")
            request = {"stream_name": name, "config": {"durable_name": "g", **consumer}}
            return producer, nats.Connection(stack, servers.call(f"CONSUMER.DURABLE.CREATE.{name}.g", request), f"inbox.{name}")

        def deliver(name: str, value: bytes) -> float:
            producer, consumer = connections[name]
            seconds, _ = timed(value, lambda body: producer.publish(name, body), consumer.message)
            assert b'"seq"' in (acknowledgement := producer.message()), acknowledgement
            return seconds

        def pull(value: bytes) -> float:
            _, consumer = connections["pulled"]
            consumer.publish("$JS.API.CONSUMER.MSG.NEXT.pulled.g", b"1")
            seconds = deliver("pulled", value)
            consumer.publish(consumer.reply_to, b"+ACK")
            consumer.message()
            return seconds

        connections = {
            "pushed": connect("pushed", ack_policy="none", deliver_subject="inbox.pushed"),
            "pulled": connect("pulled", ack_policy="explicit"),
        }
        yield {"Push consumer": lambda value: deliver("pushed", value), "Pull consumer with acknowledgements": pull}
