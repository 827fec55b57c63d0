"""Many connections that send one request each at the same moment, and a record of what a client or an operator can observe."""

import contextlib
import json
import random
import re
import socket
import struct
from unittest import mock
from urllib.parse import unquote

import trio

from tests.http.frontends.nodes import produce, request
from tests.http.scrapes import only, scrape
from tests.http.sockets import read_some

CONNECTIONS = 10
ORIGIN = "https://app.example"
TRACE = f"00-{'1' * 32}-{'a' * 16}-01"
ODD_TRACES = ("x", TRACE.replace("1", "0"), TRACE.upper(), "01" + TRACE[2:], "01" + TRACE[2:] + "-x", "ff" + TRACE[2:])
ODD_PARAMETERS = (
    "key=", "key", "key=%4", "key=a=b?c", "key=" + "k" * 2000, "k%65y=z", "key=timing=1", "", "x=1", "partiton=1", "partition=3",
    "partition=-1", "partition=-2", "partition=x", "partition=%31", "idempotency_key=", "idempotency_key=null",
    "idempotency_key=%", "idempotency_key=" + "k" * 999, "ack=all", "ack=no", "ack=", "receipt=1", "receipt=0", "timing=1",
    "timeout_ms=9000", "timeout_ms=x", "epoch=1", "deliver_after_ms=5", "forward=yes", "durable=1", "format=csv", "priority=2",
)  # fmt: skip
ODD_HEADERS = (
    f"Origin: {ORIGIN}",
    "Ayder-Header-A: b",
    "X-Force-Overload: 1",
    "tracestate: a=b",
    "Ayder-Delay-Ms: 5",
    'If-Match: "1"',
)
VARYING_HEADERS = (b"date", b"x-ratelimit-reset", b"retry-after", b"server-timing", b"content-length", b"x-ratelimit-remaining")
VARYING_FIELDS = re.compile(
    r'"(\w+_us|\w+_ms|\w+_after|\w+_reset|\w*offset|batch_id|index)": \d+|"epoch": "\w+"|epoch, which is \w+'
)
TOPIC = re.compile(r"/topics/([^/]+)/")
NODES = re.compile(r"127\.0\.0\.1:\d+|\bn[123]\b")


async def check_same(run, *arguments, accelerators=(False, True)):
    """Check that ``run`` observes the same without coalescing, and with it for each value of ``http.accelerator``."""
    expected, coalesced = await run(*arguments, http__coalesce_produces=False)
    assert coalesced == 0
    for accelerator in accelerators:
        observed, coalesced = await run(*arguments, http__accelerator=accelerator)
        for ours, theirs in zip(observed, expected, strict=True):
            assert ours == theirs
        assert coalesced > 0


class Application:
    """Generates the requests of one connection. Like a real client, it mostly sends the same kind."""

    def __init__(self, seed, number):
        self.random = random.Random(f"{seed} {number}")
        self.name = f"c{number}"
        self.kind = (seed + number % 3) % 6
        self.sent = []

    def next_request(self):
        chance = self.random
        if self.sent and chance.random() < 0.1:
            earlier = chance.choice(self.sent)
            return chance.choice([earlier, earlier, earlier[:-1] + b"!"])  # a retry, or a conflict
        if chance.random() < 0.03:
            return request("GET", "/kv/a/b")

        name = f"{self.name}-{len(self.sent)}"
        parameters = chance.choice([[], ["partition=1"], *[[f"key=u{chance.randrange(9)}+%40%ff"]] * 5])
        headers = [f"traceparent: {self.rarely(ODD_TRACES) or TRACE}"] if self.kind % 2 else []
        if self.kind in (2, 3):
            headers.append(f"Idempotency-Key: {self.rarely(['None', 'k' * 999]) or name}")
        if self.kind in (3, 4):
            parameters = [*parameters, f"idempotency_key=q%2B{name}", "forward=1"]
        if (odd := self.rarely(ODD_PARAMETERS, 0.15)) is not None:
            parameters = [*parameters, odd]
        if odd := self.rarely(ODD_HEADERS):
            headers.append(odd)
        chance.shuffle(parameters)

        value = f"{name} ".encode() + b"x" * (self.rarely([4090, 5000, 20_000]) or 9)
        topic = self.rarely(["other", "%74", "bad%20name"]) or "t"
        token = self.rarely(["wrong", "reader"]) or ("app" if self.kind % 2 else "dev")
        self.sent.append(produce(value, "?" + "&".join(parameters), *headers, topic=topic, token=token))
        return self.sent[-1]

    def rarely(self, choices, probability=0.04):
        return self.random.choice(choices) if self.random.random() < probability else None


class Conversation:
    """``observed`` leaves out timings, batch ids and the order across connections."""

    def __init__(self, client, port, seed, connections=CONNECTIONS):
        self.client = client
        self.port = port
        self.applications = [Application(seed, number) for number in range(connections)]
        self.topics = ["t", "other"]
        self.streams = []
        self.responses = []
        """The responses of the latest turn."""
        self.observed = []
        self._unanswered = {}
        self._acknowledged = []

    async def __aenter__(self):
        for name in self.topics:
            await self.client.post("/broker/topics", {"name": name, "partitions": 3})
        self.streams = [await trio.open_tcp_stream("127.0.0.1", self.port) for _ in self.applications]
        return self

    async def __aexit__(self, *_):
        for stream in self.streams:
            await stream.aclose()

    def send(self, data=None):
        """Send ``data``, or else a generated request, on every connection, before the node can read any of them."""
        self.send_each([data or application.next_request() for application in self.applications[: len(self.streams)]])

    def send_each(self, requests):
        """Send one request on each connection, with that connection's name in place of ``NAME``."""
        for stream, application, data in zip(self.streams, self.applications, requests, strict=False):
            sent = data.replace(b"NAME", application.name.encode().ljust(4, b"_"))
            stream.socket._sock.sendall(sent)
            self._unanswered.setdefault(stream, []).append(sent)

    async def receive(self):
        """Read all outstanding responses, and return their distinct statuses."""
        exchanges = []
        for stream, requests in self._unanswered.items():
            exchanges += zip(requests, await read_some(stream, len(requests)), strict=True)
        self._unanswered.clear()
        self.responses = [response for _, response in exchanges]
        self.observed.append(sorted(self._comparable(*exchange) for exchange in exchanges))
        self.observed.append(sorted(response.headers.get(b"x-ratelimit-remaining", b"") for _, response in exchanges))
        return {response.status for _, response in exchanges}

    async def turns(self, count, data=None):
        statuses = set()
        for _ in range(count):
            self.send(data)
            statuses |= await self.receive()
        return statuses

    @contextlib.asynccontextmanager
    async def while_pending(self, data):
        """Let every connection join, and run the block while each has one more such request waiting for the log."""
        await self.join(data)
        with mock.patch.object(self.client.node.broker.proposals, "take_block", return_value=None):
            self.send(data)
            await trio.sleep(0.01)
            yield
            await trio.sleep(0.01)
        self.client.node.driver.poke()

    async def join(self, data):
        """Send ``data`` until every connection has joined the coalescer, if there is one."""
        await trio.sleep(0.3)  # renews the budget for compiling templates
        return await self.turns(4, data)

    async def recreate(self, **options):
        """Check the records of the topic ``t``, and replace it with one that has these options."""
        await self.check_records()
        await self.client.call("DELETE", "/broker/topics/t", ok=200)
        await self.client.post("/broker/topics", {"name": "t", "partitions": 3, **options})

    async def reset_one(self):
        stream = self.streams.pop()
        del self._unanswered[stream]
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await stream.aclose()

    def _comparable(self, sent, response):
        body = json.loads(response.body)
        head, _, value = sent.partition(b"\r\n\r\n")
        if response.status == 200 and "offset" in body:
            topic = unquote(TOPIC.search(head.decode())[1])
            self._acknowledged.append(((topic, body["partition"], body["offset"]), value.decode()))
            query = head.split()[1]
            is_placed = re.search(rb"key=[uq]|partition=1|Idempotency", head) and not re.search(rb"key=?(&|$)|=-1", query)
            if not is_placed:  # it depends on which requests arrived together
                del body["partition"]
        headers = {name: b"" if name in VARYING_HEADERS else value for name, value in response.headers.items()}
        headers.pop(b"ayder-term")
        return sent, response.status, NODES.sub("", repr(headers) + VARYING_FIELDS.sub(r"\1", json.dumps(body)))

    async def check_records(self, client=None):
        """Check that every acknowledged record is where its response said, and note what is stored."""
        stored = {}
        for topic in self.topics:
            page = await (client or self.client).get(f"/broker/topics/{topic}/records?limit=10000&max_bytes=8000000")
            for record in page["messages"]:
                del record["timestamp_ms"]
                stored[topic, record.pop("partition"), record.pop("offset")] = record
        for position, value in self._acknowledged:
            if position[0] in self.topics:
                assert stored[position]["value"] == value
        self._acknowledged.clear()
        self.observed.append(sorted(map(repr, stored.values())))

    async def note_counters(self):
        """Note the counters and each token's charges, and return the number of coalesced requests."""
        series = await scrape(self.client)
        names = ("ayder_http_route_requests_total", "ayder_topic_records_in_total", "ayder_commit_latency_seconds_count")
        self.observed.append([series[name] for name in names])
        # In a durable topic, this counter depends on which records have shared a run.
        topics = self.client.node.broker.state.catalogue.by_name
        sizes = series["ayder_topic_bytes_in_total"]
        self.observed.append({name: sizes.get((("topic", name),)) for name in topics if topics[name].storage == "rocket"})
        usages = self.client.application._context.rate_limiter._usage
        self.observed.append({token: usage._used_today for token, usage in usages.items()})
        return only(series, "ayder_http_coalesced_produces_total")
