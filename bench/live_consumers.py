"""The production case of ``three_nodes.py`` with one live consumer for each topic, driven by ``live_load.py``.

ayder's consumers send the requests of the Python client. Those of NATS are durable pull consumers with three replicas.
"""

from __future__ import annotations

import enum
import json
import random
import re
import secrets
import select
import socket
import struct
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from bench import nats, produce, three_nodes
from bench.closed_loop import WARM_UP_S
from bench.cluster import Nodes
from bench.live_load import STAMP, Connection, Consumer, Producer, Result, Turn

PRODUCERS = 64
REQUESTS_PER_PRODUCER = 100
COMMIT_INTERVAL_S = 1.0
PULL_BATCH = 250
NATS_ACKS = "Each message, without waiting"
_RUN_HEADER = struct.Struct("<IIQ8xI")
"""The start of a run in a binary page: the size of its other bytes, its partition, its first offset and its count."""
_CONTENT_LENGTH = re.compile(rb"content-length: (\d+)", re.IGNORECASE)
_NEXT_CURSOR = re.compile(rb"ayder-next-cursor: (\S+)")
_MESSAGE = re.compile(rb"HMSG \S+ \S+ (\$JS\.ACK\S+) \d+ (\d+)\r\n")
_COMMON_HEADERS = f"host: 127.0.0.1\r\naccept-encoding: identity\r\nauthorization: Bearer {produce.UNLIMITED}\r\n".encode()

Load = Callable[[float, float], Result]
"""Measures for some seconds at a rate, or unthrottled if that is 0."""


class Commits(enum.StrEnum):
    INTERVAL = "Every second"
    PAGE = "Each page"
    RECORD = "Each record"


def stamped_value() -> bytes:
    return STAMP + three_nodes.value()[len(STAMP) :]


# -- ayder --------------------------------------------------------------------------------------------------------
def whole_response(data: bytes) -> tuple[bytes, bytes] | None:
    """Return the head and the body of a response, or ``None`` if it is incomplete."""
    head, separator, body = data.partition(b"\r\n\r\n")
    if not separator or len(body) < int(_CONTENT_LENGTH.search(head)[1]):
        return None
    if not head.startswith(b"HTTP/1.1 200"):
        raise RuntimeError(f"a request failed: {data!r}")
    return head, body


class Committer(Connection):
    """The connection on which a consumer commits."""

    def __init__(self, turn: Turn, sock: socket.socket, committed: Callable[[], None]) -> None:
        super().__init__(turn, sock)
        self._committed = committed
        self.is_busy = False

    def send(self, topic: bytes, next_offsets: dict[int, int]) -> None:
        one = b'{"topic":"%b","group":"g","partition":%d,"next_offset":%d}'
        body = b"[%b]" % b",".join([one % (topic, *position) for position in next_offsets.items()])
        self.socket.send(b"POST /broker/commit HTTP/1.1\r\n%bcontent-length: %d\r\n\r\n%b" % (_COMMON_HEADERS, len(body), body))
        self.turn.open_commits += 1
        self.is_busy = True

    def parse(self, data: bytes) -> bytes:
        if whole_response(data) is None:
            return data
        self.turn.open_commits -= 1
        self.is_busy = False
        self._committed()
        return b""


class GroupConsumer(Consumer):
    """Reads a topic with long polls. It waits for each commit, except for those at an interval."""

    def __init__(self, turn: Turn, connect: Callable[[], socket.socket], topic: str, cursor: str, commits: Commits) -> None:
        super().__init__(turn, connect())
        self._committer = Committer(turn, connect(), self._committed)
        self._topic = topic.encode()
        self._cursor = cursor.encode()
        self._commits = commits
        self._commit_at_s = turn.elapsed_s() + random.uniform(0, COMMIT_INTERVAL_S)
        self._unhandled: deque[tuple[int, int]] = deque()
        self._uncommitted: dict[int, int] = {}
        self._poll()

    def _poll(self) -> None:
        self.socket.send(
            b"GET /broker/topics/%b/records?limit=2000&max_bytes=8388608&wait_ms=5000&group=g HTTP/1.1\r\n"
            b"%baccept: application/octet-stream\r\nlast-event-id: %b\r\n\r\n" % (self._topic, _COMMON_HEADERS, self._cursor)
        )

    def parse(self, data: bytes) -> bytes:
        response = whole_response(data)
        if response is None:
            return data
        head, page = response
        self._cursor = _NEXT_CURSOR.search(head)[1]
        self.turn.delivered(page)
        start = 0
        while start < len(page):
            size, partition, first, count = _RUN_HEADER.unpack_from(page, start)
            self._unhandled += [(partition, offset) for offset in range(first, first + count)]
            start += 4 + size
        self._handle_records()
        return b""

    def _handle_records(self) -> None:
        while self._unhandled:
            partition, offset = self._unhandled.popleft()
            self._uncommitted[partition] = offset + 1
            self.turn.handled += 1
            if self._commits is Commits.RECORD:
                break
        if self._uncommitted and self._commits is not Commits.INTERVAL:
            self.commit()
            return
        self._poll()
        if self.turn.elapsed_s() >= self._commit_at_s and not self._committer.is_busy:
            self._commit_at_s += COMMIT_INTERVAL_S
            self.commit()

    def commit(self) -> None:
        if self._uncommitted:
            self._committer.send(self._topic, self._uncommitted)
            self._uncommitted = {}

    def _committed(self) -> None:
        if self._commits is not Commits.INTERVAL:
            self._handle_records()


def connect_to_ayder(nodes: Nodes, commits: Commits, turn: Turn, stack: ExitStack) -> None:
    leader = nodes.nodes[nodes.leader()]
    turn.leader_cpu_s = leader.cpu_s
    connect = partial(three_nodes.connect, stack, leader)
    topics = [f"t{number}" for number in range(produce.TOPICS)]

    def request() -> bytes:
        user = random.randrange(three_nodes.DISTINCT_REQUESTS)
        return three_nodes.client_request(leader.port, random.choice(topics), user, stamped_value(), three_nodes.unique_key())

    for _ in range(PRODUCERS):
        Producer(turn, connect(), [request() for _ in range(REQUESTS_PER_PRODUCER)], three_nodes.HTTP)
    for topic in topics:
        page, _ = leader.call("GET", f"/broker/topics/{topic}/records?from=latest")
        GroupConsumer(turn, connect, topic, json.loads(page)["next_cursor"], commits)


# -- NATS ---------------------------------------------------------------------------------------------------------
class PullConsumer(Consumer):
    """Keeps two pull requests open, and acknowledges each message without waiting for a confirmation."""

    def __init__(self, turn: Turn, sock: socket.socket, name: str, inbox: str) -> None:
        super().__init__(turn, sock)
        body = json.dumps({"batch": PULL_BATCH})
        self._pull = f"PUB $JS.API.CONSUMER.MSG.NEXT.t.{name} {inbox} {len(body)}\r\n{body}\r\n".encode()
        self._received = 0
        sock.sendall(2 * self._pull)

    def parse(self, data: bytes) -> bytes:
        replies = []
        parsed = 0
        for message in _MESSAGE.finditer(data):
            end = message.end() + int(message[2])
            if end > len(data):
                break
            parsed = end
            replies.append(b"PUB %b 4\r\n+ACK\r\n" % message[1])
            self.turn.handled += 1
            self._received += 1
            if self._received % PULL_BATCH == 0:
                replies.append(self._pull)
        if replies:
            self.turn.delivered(data[:parsed])
            self.socket.sendall(b"".join(replies))
        return data[parsed:]


def create_consumers(servers: nats.Servers) -> None:
    servers.create_stream("t", "t.*")
    for number in range(produce.TOPICS):
        hour_ns = 3600 * 10**9  # so that no message is delivered twice
        config = {"durable_name": f"c{number}", "ack_policy": "explicit", "ack_wait": hour_ns, "filter_subject": f"t.{number}"}
        servers.call(f"CONSUMER.DURABLE.CREATE.t.c{number}", {"stream_name": "t", "config": config})


def connect_to_nats(servers: nats.Servers, turn: Turn, stack: ExitStack) -> None:
    def connect(port: int) -> tuple[socket.socket, str]:
        inbox = f"inbox.{secrets.token_hex(8)}"
        return stack.enter_context(nats.connect(port, inbox, servers.tls)), inbox

    stream_leader = servers.call("STREAM.INFO.t")
    for _ in range(PRODUCERS):
        sock, inbox = connect(stream_leader)
        requests = [three_nodes.publication(inbox, stamped_value(), is_production=True) for _ in range(REQUESTS_PER_PRODUCER)]
        Producer(turn, sock, requests, three_nodes.JETSTREAM)
    for number in range(produce.TOPICS):
        sock, inbox = connect(servers.call(f"CONSUMER.INFO.t.c{number}"))
        PullConsumer(turn, sock, f"c{number}", inbox)


# -- both ---------------------------------------------------------------------------------------------------------
def measure(connect: Callable[[Turn, ExitStack], None], seconds: float, rate: float) -> Result:
    with select.epoll() as poller, ExitStack() as stack:
        turn = Turn(poller)
        connect(turn, stack)
        turn.run(WARM_UP_S, rate)
        return turn.run(seconds, rate)


@contextmanager
def systems(root: Path) -> Iterator[dict[tuple[str, str], Load]]:
    """Start the clusters, and yield a load for each system and way of committing."""
    with (
        nats.cluster(root, tls=True, syncs=True) as synced,
        nats.cluster(root, tls=True) as default,
        three_nodes.ayder_cluster(root, is_production=True) as (nodes, _),
    ):
        assert all(node.uses_accelerator for node in nodes.nodes.values()), "the accelerator is not compiled"
        connectors = {(three_nodes.AYDER, commits): partial(connect_to_ayder, nodes, commits) for commits in Commits}
        for name, servers in {three_nodes.NATS_SYNCED: synced, three_nodes.NATS_DEFAULT: default}.items():
            create_consumers(servers)
            connectors[name, NATS_ACKS] = partial(connect_to_nats, servers)
        yield {key: partial(measure, connect) for key, connect in connectors.items()}
