"""Every kind of waiting client, as raw sockets that have no task of their own, so that all counted work is the node's."""

import contextlib
import json
import socket
from collections.abc import Callable
from dataclasses import dataclass

import pytest
import trio

from tests.http.frontends.nodes import request, running
from tests.support.http2 import Session
from tests.support.sqs import Sqs, signed_headers

STREAM = "Accept: text/event-stream"
WAIT = "wait_ms=600000"
TOPIC = "/broker/topics/{topic}/records"
PARTITION = "/broker/topics/{topic}/{partition}/records"
SEVERAL = "/broker/records"
GROUP = "/broker/consume/{topic}/{group}/{partition}"
KEY = "/kv/{ns}/{key*}"
NAMESPACE = "/kv/{ns}"
RECEIVE = "/broker/queue/{topic}/{group}/receive"
SQS = "/"


@dataclass(frozen=True)
class Kind:
    """A kind of waiting client. Only client 0 wants the write ``for_one``, and nobody wants ``for_nobody``."""

    template: str
    request: Callable[[int], bytes]
    """Returns the request of a client, given its number."""
    for_nobody: str
    for_one: str
    is_stream: bool = False
    max_wait_s: float = 60


def produce(topic, query=""):
    return f"POST /broker/topics/{topic}/produce?partition=0&{query}"


def _reads():
    """Yield each way to read records, with each filter, as a stream and as a long poll."""
    paths = {
        "topic": (TOPIC, "/broker/topics/{}/records"),
        "partition": (PARTITION, "/broker/topics/{}/0/records"),
        "group": (GROUP, "/broker/consume/{}/reader/0"),
    }
    filters = {
        "key": lambda number: f"key=u{number}",
        "prefix": lambda number: f"key_prefix=u{min(number, 1)}",
        "header": lambda number: f"header=to:u{min(number, 1)}",
        "key and header": lambda number: f"key=u0&header=to:u{min(number, 1)}",
    }
    for path_name, (template, path) in paths.items():
        for mode, lines in {"stream": (STREAM,), "poll": ()}.items():

            def unfiltered(number, path=path, lines=lines):
                return request("GET", f"{path.format('t' if number else 'own')}?from=latest&{WAIT}", b"", *lines)

            yield f"{path_name} {mode}", Kind(template, unfiltered, produce("other"), produce("own"), bool(lines))
            for filter_name, query in filters.items():
                if path_name != "topic" and filter_name != "key":
                    continue

                def filtered(number, path=path, lines=lines, query=query):
                    return request("GET", f"{path.format('t')}?from=latest&{WAIT}&{query(number)}", b"", *lines)

                kind = Kind(template, filtered, produce("t", "key=other"), produce("t", "key=u0"), bool(lines))
                yield f"{path_name} {mode} by {filter_name}", kind


def _reads_of_several_topics():
    for mode, lines in {"stream": (STREAM,), "poll": ()}.items():

        def read(number, lines=lines):
            return request("GET", f"{SEVERAL}?topics={'t*' if number else 'ow*'},later&from=latest&{WAIT}", b"", *lines)

        yield f"several topics {mode}", Kind(SEVERAL, read, produce("other"), produce("own"), bool(lines))


def _watches():
    for name, template, target in (("key", KEY, "/kv/n/u{:03}?"), ("prefix", NAMESPACE, "/kv/n?prefix=u{:03}&")):
        for mode, lines in {"stream": (STREAM,), "poll": ()}.items():

            def watch(number, target=target, lines=lines):
                return request("GET", f"{target.format(number)}watch=1&{WAIT}", b"", *lines)

            yield f"KV {mode} by {name}", Kind(template, watch, "PUT /kv/n/other", "PUT /kv/n/u000", bool(lines))


def _receive(group):
    return lambda number: request("POST", f"/broker/queue/t/{group}/receive?{WAIT}&lease_ms=600000&worker=w{number}")


def _sqs_receive(_number):
    body = json.dumps({"QueueUrl": "jobs", "WaitTimeSeconds": 20}).encode()
    lines = [f"{name}: {value}" for name, value in signed_headers("ReceiveMessage", body).items()]
    return "\r\n".join(["POST / HTTP/1.1", *lines, f"Content-Length: {len(body)}", "", ""]).encode() + body


KINDS = {
    "idle connection": Kind("/health", lambda _: request("GET", "/health"), produce("t"), "", max_wait_s=25),
    **dict(_reads()),
    **dict(_reads_of_several_topics()),
    **dict(_watches()),
    "receive": Kind(RECEIVE, _receive("shared"), produce("other"), produce("t")),
    "receive in partition order": Kind(RECEIVE, _receive("ordered"), produce("other"), produce("t")),
    "SQS receive": Kind(SQS, _sqs_receive, produce("other"), produce("jobs"), max_wait_s=15),
}


class Crowd:
    """The clients of one node."""

    def __init__(self, port):
        self.port = port
        self.sockets = []

    def close(self):
        while self.sockets:
            self.sockets.pop().close()

    async def add(self, *requests):
        """Connect one client for each request, and wait until the node has handled them."""
        for one in requests:
            self.sockets.append(sock := socket.create_connection(("127.0.0.1", self.port)))
            sock.sendall(one)
            sock.setblocking(False)
            if len(self.sockets) % 50 == 0:
                await trio.sleep(0.001)
        await trio.sleep(0.05)

    def received(self):
        """Return what each client has been sent since the last call."""
        found = []
        for sock in self.sockets:
            found.append(b"")
            with contextlib.suppress(BlockingIOError, ConnectionResetError):
                found[-1] = sock.recv(1 << 20)
        return found


class Http2Crowd(Crowd):
    """The same clients as the streams of one HTTP/2 connection. ``received`` writes each status as HTTP/1.1 does."""

    def __init__(self, port):
        super().__init__(port)
        self.session = Session()

    async def add(self, *requests):
        if not self.sockets:
            await super().add(self.session.take_output())
            self.sockets[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for count, one in enumerate(requests, 1):
            self.session.translate(one)
            if count % 20 == 0 or count == len(requests):
                self.sockets[0].sendall(self.session.take_output())
                await trio.sleep(0.001)
        await trio.sleep(0.05)

    def received(self):
        while data := super().received()[0]:
            self.session.receive(data)
        found = []
        for exchange in self.session.exchanges.values():
            head = b"HTTP/1.1 %d \r\n\r\n" % exchange.status if exchange.status else b""
            found.append(head + exchange.body)
            exchange.status = None
            exchange.body = b""
        return found


CROWDS = {"http1": Crowd, "http2": Http2Crowd}
over_both_protocols = pytest.mark.parametrize("protocol", CROWDS)


@contextlib.asynccontextmanager
async def node_with_crowd(frontends=0, toml="", protocol="http1", **settings):
    """Run a node with the topics and queues that ``KINDS`` use."""
    async with running(frontends, toml, http__max_long_poll_ms=600_000, **settings) as node:
        for topic in ("t", "own", "other"):
            await node.client.post("/broker/topics", {"name": topic, "partitions": 4})
        await node.client.call("PUT", "/broker/queue/t/shared", {}, ok=200)
        await node.client.call("PUT", "/broker/queue/t/ordered", {"order": "partition"}, ok=200)
        await Sqs(node.client).create("jobs")
        with contextlib.closing(CROWDS[protocol](node.port)) as crowd:
            yield node, crowd


async def write(client, method_and_target):
    method, target = method_and_target.split()
    headers = {b"ayder-header-to": b"u0"} if target.endswith("key=u0") else {}
    await client.call(method, target, b"payload", headers=headers, ok=200)
