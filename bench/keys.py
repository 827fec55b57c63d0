"""What a read by key costs a node, beside NATS JetStream with a subject for each key.

Each case has two topics, of which one is ten times the other. The keys that are read have the same number of records in both,
spread among those of 5,000 other keys. No key is read twice in a case.
"""

from __future__ import annotations

import itertools
import json
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from ayder.client import Client
from bench import baselines, nats
from bench.node import AUTH, Node, free_port, fresh_directory
from bench.waiting_clients import PATIENCE_S
from tests.support.waiting import wait_for

OTHER_KEYS = 5000
ROUNDS = 5
READS_PER_ROUND = 20
PROBES = ROUNDS * READS_PER_ROUND


class Topic(NamedTuple):
    """``history`` is the number of records of each key that is read, and ``batch`` that in each produce request."""

    size: int
    history: int
    batch: int
    partitions: int

    @property
    def name(self) -> str:
        return f"t{self.batch}x{self.size}"

    def records(self, probes: int = PROBES) -> Iterator[tuple[str, str]]:
        """Yield each record's key and JSON value. The keys ``probe-N`` have one record in each equal part of the topic."""
        draw = random.Random(self.size)
        stride = self.size // self.history
        for number in range(self.size):
            if number % stride == 0:
                places = {place: f"probe-{probe}" for probe, place in enumerate(draw.sample(range(stride), min(probes, stride)))}
            key = places.get(number % stride) or f"account-{draw.randrange(OTHER_KEYS)}"
            fields = f'"amount":{draw.randrange(1000)},"id":"{draw.getrandbits(64):016x}","sequence":{number}'
            yield key, f'{{{fields},"type":"payment.received","currency":"EUR","note":"paid by card at the counter"}}'


def fill(node: Node, topic: Topic, records: Iterator[tuple[str, str]]) -> None:
    lines = [f'{{"key":"{key}","json":{value}}}' for key, value in records]
    bodies = ["\n".join(lines[first : first + topic.batch]) for first in range(0, len(lines), topic.batch)]
    writers = 12 if topic.batch == 1 else 1  # single writes would otherwise wait for one sync each

    def write(writer: int) -> None:
        with closing(node.connect()) as connection:
            for body in bodies[writer::writers]:
                connection.request("POST", f"/broker/topics/{topic.name}/produce-ndjson?format=records", body, AUTH)
                response = connection.getresponse()
                assert response.status == 200, response.read()
                response.read()

    with ThreadPoolExecutor(writers) as pool:
        list(pool.map(write, range(writers)))


class Ayder:
    """The operations on one node. Each reads the key ``probe-{number}``, and checks how many records it gets."""

    def __init__(self, stack: ExitStack, node: Node) -> None:
        self.cpu_s = node.cpu_s
        self._node = node
        self._client = stack.enter_context(Client(node.url, token="dev"))
        self._connection = stack.enter_context(closing(node.connect()))

    def _get(self, path: str, **headers: str) -> Any:
        self._connection.request("GET", path, headers=AUTH | headers)
        return json.loads(self._connection.getresponse().read())

    def _count(self, topic: Topic, query: str) -> int:
        path = f"/broker/topics/{topic.name}/records?limit=1000&{query}"
        pages = [self._get(path)]
        while pages[-1]["truncated"]:
            pages.append(self._get(path, **{"Last-Event-ID": pages[-1]["next_cursor"]}))
        return sum(page["count"] for page in pages)

    def page(self, topic: Topic, number: int) -> None:
        assert self._count(topic, f"key=probe-{number}") == topic.history

    def last(self, topic: Topic, number: int) -> None:
        assert self._count(topic, f"key=probe-{number}&from=last:1") == 1

    def absent(self, topic: Topic, number: int) -> None:
        assert not self._count(topic, f"key=absent-{number}")

    def export(self, topic: Topic, number: int) -> None:
        body, _ = self._node.call("GET", f"/broker/topics/{topic.name}/export?key=probe-{number}")
        assert len(body.splitlines()) == topic.history

    def stream(self, topic: Topic, number: int) -> None:
        with closing(self._node.connect()) as connection:
            headers = AUTH | {"Accept": "text/event-stream"}
            connection.request("GET", f"/broker/topics/{topic.name}/records?key=probe-{number}", headers=headers)
            with connection.getresponse() as response:
                events = (line for line in response if line.startswith(b"data: {"))
                assert len(list(itertools.islice(events, topic.history))) == topic.history

    def append(self, topic: Topic, number: int) -> None:
        """Do the optimistic append of the guide to transactions."""
        key = f"probe-{number}"
        version = self._client.kv(topic.name).get(key)
        amounts = [record.json()["amount"] for record in self._client.topic(topic.name).read(key=key)]
        assert len(amounts) == topic.history
        with self._client.transaction() as changes:
            changes.put(topic.name, key, "", cas=version.cas if version else 0)
            changes.send(topic.name, {"amount": 1, "balance": sum(amounts)}, key=key)


class Nats:
    """The same operations on one NATS server with default settings. Pages are direct gets, and a stream is a consumer."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        port = free_port()
        command = ["nats-server", "--addr", "127.0.0.1", "--port", str(port), "--jetstream", "--store_dir", str(directory)]
        self._pid = stack.enter_context(baselines.process(command, directory / "log"))
        wait_for(lambda: b"Server is ready" in (directory / "log").read_bytes(), "NATS does not start")
        self._socket = stack.enter_context(nats.connect(port, "inbox"))
        self._socket.settimeout(PATIENCE_S)
        self._file = stack.enter_context(self._socket.makefile("rb"))

    def cpu_s(self) -> float:
        return time.clock_gettime(~self._pid << 3 | 2)  # the id of that process's CPU clock

    def _receive(self) -> tuple[bytes, bytes]:
        """Return the next message's headers and body."""
        while not (line := self._file.readline()).startswith((b"MSG", b"HMSG")):
            assert line and not line.startswith(b"-ERR"), line
            if line.startswith(b"PING"):
                self._socket.sendall(b"PONG\r\n")
        words = line.split()
        data = self._file.read(int(words[-1]) + 2)[:-2]
        header_bytes = int(words[-2]) if words[0] == b"HMSG" else 0
        return data[:header_bytes], data[header_bytes:]

    def _request(self, subject: str, body: object, header: str = "") -> tuple[bytes, bytes]:
        head = f"NATS/1.0\r\n{header}\r\n\r\n" if header else ""
        data = head + json.dumps(body)
        self._socket.sendall(f"HPUB {subject} inbox {len(head)} {len(data)}\r\n{data}\r\n".encode())
        return self._receive()

    def fill(self, topic: Topic) -> None:
        config = {"name": topic.name, "subjects": [f"{topic.name}.*"], "storage": "file", "allow_direct": True}
        assert b'"error"' not in self._request(f"$JS.API.STREAM.CREATE.{topic.name}", config)[1]
        records = topic.records()
        while batch := list(itertools.islice(records, 1000)):
            replies = [""] * (len(batch) - 1) + [" inbox"]  # waiting for each batch's last record limits the backlog
            lines = [
                f"PUB {topic.name}.{key}{reply} {len(value)}\r\n{value}\r\n"
                for (key, value), reply in zip(batch, replies, strict=True)
            ]
            self._socket.sendall("".join(lines).encode())
            _, receipt = self._receive()
        assert json.loads(receipt)["seq"] == topic.size

    def _sequences(self, topic: Topic, key: str) -> list[int]:
        found = [0]
        while True:
            query = {"seq": found[-1] + 1, "next_by_subj": f"{topic.name}.{key}"}
            headers, _ = self._request(f"$JS.API.DIRECT.GET.{topic.name}", query)
            if headers.startswith(b"NATS/1.0 404"):
                return found[1:]
            found.append(int(headers.partition(b"Nats-Sequence: ")[2].split()[0]))

    def page(self, topic: Topic, number: int) -> None:
        assert len(self._sequences(topic, f"probe-{number}")) == topic.history

    def last(self, topic: Topic, number: int) -> None:
        assert self._request(f"$JS.API.DIRECT.GET.{topic.name}", {"last_by_subj": f"{topic.name}.probe-{number}"})[1]

    def absent(self, topic: Topic, number: int) -> None:
        assert not self._sequences(topic, f"absent-{number}")

    def stream(self, topic: Topic, number: int) -> None:
        config = {"filter_subject": f"{topic.name}.probe-{number}", "deliver_subject": "inbox", "ack_policy": "none"}
        config |= {"name": "reader", "mem_storage": True}
        messages = [self._request(f"$JS.API.CONSUMER.CREATE.{topic.name}.reader", {"stream_name": topic.name, "config": config})]
        messages += [self._receive() for _ in range(topic.history)]
        assert sum(b"payment.received" in body for _, body in messages) == topic.history
        self._socket.sendall(f"PUB $JS.API.CONSUMER.DELETE.{topic.name}.reader inbox 0\r\n\r\n".encode())
        self._receive()

    def append(self, topic: Topic, number: int) -> None:
        sequences = self._sequences(topic, f"probe-{number}")
        assert len(sequences) == topic.history
        condition = f"Nats-Expected-Last-Subject-Sequence: {sequences[-1]}"
        assert b'"error"' not in self._request(f"{topic.name}.probe-{number}", {"amount": 1}, condition)[1]


class Row(NamedTuple):
    """The CPU milliseconds of one operation in the small and the large topic. ``theirs`` is empty if NATS lacks the case."""

    label: str
    ours: list[float]
    theirs: list[float]


def _row(label: str, systems: list[Ayder | Nats], operation: str, topics: list[Topic]) -> Row:
    medians = _costs(operation, [(system, topic) for system in systems for topic in topics])
    return Row(label, medians[: len(topics)], medians[len(topics) :])


def _costs(operation: str, cases: list[tuple[Ayder | Nats, Topic]]) -> list[float]:
    """Return the CPU milliseconds of an operation in each case, as the median of alternating turns."""
    costs: dict[tuple[Ayder | Nats, Topic], list[float]] = {case: [] for case in cases}
    for turn in range(ROUNDS):
        for system, topic in cases[:: -1 if turn % 2 else 1]:
            before_s = system.cpu_s()
            for number in range(turn * READS_PER_ROUND, (turn + 1) * READS_PER_ROUND):
                getattr(system, operation)(topic, number)
            costs[system, topic].append(1000 * (system.cpu_s() - before_s) / READS_PER_ROUND)
    return list(map(median, costs.values()))


def _first_row(label: str, ayder: Ayder, topics: list[Topic]) -> Row:
    costs = []
    for topic in topics:
        before_s = ayder.cpu_s()
        ayder.page(topic, 0)
        costs.append(1000 * (ayder.cpu_s() - before_s))
    return Row(label, costs, [])


@contextmanager
def _node(directory: Path, pack_after_ms: int = 86_400_000) -> Iterator[tuple[Node, Ayder]]:
    """The read cache is off, because it would hold all of the small topic and little of the large one."""
    settings = {"storage__read_cache_bytes": 0, "storage__pack_after_ms": pack_after_ms, "http__idle_timeout_ms": 600_000}
    with Node(directory, **settings) as node, ExitStack() as stack:
        yield node, Ayder(stack, node)


def _pack(node: Node) -> None:
    def is_packed() -> bool:
        node.call("POST", "/broker/topics/other/produce", b"x")
        node.call("POST", "/admin/snapshot")
        return node.metric("ayder_log_bytes") - node.metric("ayder_log_packed_bytes") < 50_000

    wait_for(is_packed, "the node does not pack its log", PATIENCE_S, interval=1)


def reads(root: Path, scaled: Callable[[int], int]) -> list[Row]:
    singles = [Topic(max(scaled(size), 4 * PROBES), 4, 1, 2) for size in (2000, 20_000)]
    batches = [Topic(scaled(size), 20, 2000, 8) for size in (100_000, 1_000_000)]
    with ExitStack() as stack:
        directory = stack.enter_context(fresh_directory(root))
        peer = Nats(stack, stack.enter_context(fresh_directory(root)))
        with _node(directory) as (node, ayder):
            for topic in (*batches, *singles):
                node.create_topic(topic.name, topic.partitions)
                fill(node, topic, topic.records())
                peer.fill(topic)
            both = partial(_row, systems=[ayder, peer])
            _first_row("", ayder, singles)
            rows = [
                both("Single writes: a page", operation="page", topics=singles),
                both("Single writes: an optimistic append", operation="append", topics=singles),
                _first_row("Batches: the first read", ayder, batches),
                both("Batches: a page", operation="page", topics=batches),
                both("Batches: an event stream", operation="stream", topics=batches),
                _row("Batches: an export", [ayder], "export", batches),
                both("Batches: `last:1`", operation="last", topics=batches),
                both("Batches: an absent key", operation="absent", topics=batches),
            ]
        with _node(directory, pack_after_ms=1) as (node, _):
            _pack(node)
        with _node(directory) as (_, ayder):
            rows.append(_first_row("Packed: the first read", ayder, batches))
            rows.append(_row("Packed: a page", [ayder], "page", batches))
            rows.append(_row("Packed: an event stream", [ayder], "stream", batches))
    return rows
