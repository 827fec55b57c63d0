"""Consumers that share a group's partitions.

Every consumer is the Python client's ``consume``, in a process that ``workers/group_consumer.py`` runs.
"""

from __future__ import annotations

import itertools
import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from ayder.client import Client
from bench import nats, timed_node
from bench.baselines import process
from bench.cluster import NAMES
from bench.node import REPOSITORY, Node, free_port, fresh_directory
from bench.workers.progress import Progress
from tests.support.waiting import wait_for

PARTITIONS = 6
HANDLER_S = 0.005
LIVE_RATE = 200
WIDE_PARTITIONS = 1024
WIDE_RATE = 20
"""Records a second beside 100 members. Their reads cost more, and must not saturate the node."""
MEMBER_PROCESSES = 4
MEMBERS_PER_PROCESS = 25
VALUE = b"x" * 64
_names = (f"n{number}" for number in itertools.count())

Load = Callable[[], Sequence[float]]


class Group:
    """The processes of a new group. ``mode`` is ``shared``, ``unshared`` or ``nats``."""

    def __init__(self, stack: ExitStack, root: Path, mode: str, port: int, topics: str, handler_s: float = 0) -> None:
        self.name = next(_names)
        self.progress = Progress(root / f"{self.name}.progress")
        self._stack = stack
        self._mode = mode
        self._arguments = (mode, port, topics, self.name, self.progress.path, handler_s)
        self._running: list[tuple[subprocess.Popen, range]] = []
        self._next_number = 0

    @property
    def handled(self) -> int:
        return int(sum(self.progress.handled[: self._next_number]))

    def prepare(self, processes: int, consumers_each: int = 1) -> Callable[[], None]:
        """Start processes, and return a function that makes them consume. That keeps their imports out of a measurement."""
        added = []
        for _ in range(processes):
            numbers = range(self._next_number, self._next_number + consumers_each)
            self._next_number = numbers.stop
            arguments = map(str, (*self._arguments, numbers.start, consumers_each))
            command = [sys.executable, "-m", "bench.workers.group_consumer", *arguments]
            worker = subprocess.Popen(command, cwd=REPOSITORY, stdin=subprocess.PIPE, start_new_session=True)  # like a node
            self._stack.enter_context(worker)
            self._stack.callback(worker.kill)
            added.append((worker, numbers))
        wait_for(lambda: all(self.progress.is_ready[numbers.start] for _, numbers in added), "a consumer does not start")

        def begin() -> None:
            for worker, _ in added:
                worker.stdin.close()
            self._running += added

        return begin

    def start(self, processes: int) -> None:
        self.prepare(processes)()
        if self._mode == "shared":
            self.wait_until_even()

    def remove_oldest(self, end: Callable[[subprocess.Popen], None]) -> None:
        worker, _ = self._running.pop(0)
        end(worker)
        worker.wait()

    def wait_until_even(self, partitions: int = PARTITIONS) -> None:
        def is_even() -> bool:
            owned = [self.progress.owned[number] for _, numbers in self._running for number in numbers]
            return sum(owned) == partitions and max(owned) - min(owned) <= 1

        wait_for(is_even, "the partitions are not divided evenly")

    def wait_until_handled(self, count: int) -> None:
        wait_for(lambda: self.handled >= count, lambda: f"{self.handled} of {count} records were handled", interval=0.005)
        assert self.handled == count, "records were repeated"


@contextmanager
def node_with_topic(root: Path, **options: object) -> Iterator[tuple[Node, Client]]:
    with fresh_directory(root) as directory, Node(directory, **options) as node, Client(node.url, token="dev") as client:
        node.create_topic("t", PARTITIONS)
        yield node, client


def fill(client: Client, records: int) -> None:
    """Give every partition of ``t`` the same number of records, in batches that take turns."""
    for first in range(0, records // PARTITIONS, 500):
        for partition in range(PARTITIONS):
            client.topic("t").send_batch([VALUE] * min(500, records // PARTITIONS - first), partition=partition)


def send_live(client: Client, places: Sequence[tuple[str, int]], rate: int, keep_going: Callable[[int], bool]) -> None:
    """Send single records at ``rate`` a second, to each topic and partition in turn, while ``keep_going(sent)`` is true."""
    began = time.monotonic()
    for sent, (topic, partition) in enumerate(itertools.cycle(places)):
        if not keep_going(sent):
            return
        time.sleep(max(0, began + sent / rate - time.monotonic()))
        client.topic(topic).send(VALUE, partition=partition)


@contextmanager
def live_traffic(client: Client, places: Sequence[tuple[str, int]], rate: int) -> Iterator[None]:
    stopped = threading.Event()
    with ThreadPoolExecutor(1) as threads:
        sending = threads.submit(send_live, client, places, rate, lambda _sent: not stopped.is_set())
        try:
            yield
        finally:
            stopped.set()
        sending.result()


def places_of(topics: Sequence[str], partitions: int) -> list[tuple[str, int]]:
    return [(topic, partition) for partition in range(partitions) for topic in topics]


# -- the rate of slow handlers ------------------------------------------------------------------------------------
def rate_load(group: Group, records: int, send: Callable[[], None]) -> Load:
    def load() -> tuple[float]:
        wanted = group.handled + records
        began = time.monotonic()
        send()
        group.wait_until_handled(wanted)
        return (records / (time.monotonic() - began),)

    return load


def ayder_rate(stack: ExitStack, root: Path, processes: int, records: int) -> Load:
    node, client = stack.enter_context(node_with_topic(root))
    group = Group(stack, root, "shared", node.port, "t", HANDLER_S)
    group.start(processes)
    return rate_load(group, records, lambda: fill(client, records))


def nats_rate(stack: ExitStack, root: Path, processes: int, records: int) -> Load:
    directory = stack.enter_context(fresh_directory(root))
    port = free_port()
    command = ["nats-server", "--jetstream", "--store_dir", str(directory), "--addr", "127.0.0.1", "--port", str(port)]
    stack.enter_context(process(command, directory / "log"))
    wait_for(lambda: "Server is ready" in (directory / "log").read_text(), "NATS does not start")

    server = nats.Servers({NAMES[0]: port}, None)
    group = Group(stack, root, "nats", port, "t", HANDLER_S)
    consumer = {"stream_name": "t", "config": {"durable_name": group.name, "ack_policy": "explicit"}}
    for subject, body in {"STREAM.CREATE.t": {"name": "t"}, f"CONSUMER.DURABLE.CREATE.t.{group.name}": consumer}.items():
        response = server.request(subject, body)
        assert "error" not in response, response
    group.start(processes)

    def send() -> None:
        with ExitStack() as connections:
            connection = nats.Connection(connections, port, "producer")
            for _ in range(records):
                connection.publish("t", VALUE)
            for _ in range(records):
                connection.message()

    return rate_load(group, records, send)


# -- the node's CPU time, in microseconds for each record -------------------------------------------------------------
def backlog_cost(root: Path, node: Node, mode: str, processes: int, records: int) -> tuple[float]:
    with ExitStack() as stack:
        group = Group(stack, root, mode, node.port, "t")
        begin = group.prepare(processes)
        before_s = node.cpu_s()
        begin()
        group.wait_until_handled(records)
        return ((node.cpu_s() - before_s) / records * 1e6,)


def live_cost(stack: ExitStack, root: Path, mode: str, processes: int, records: int) -> Load:
    node, client = stack.enter_context(node_with_topic(root))
    group = Group(stack, root, mode, node.port, "t")
    group.start(processes)

    def load() -> tuple[float]:
        wanted = group.handled + records
        before_s = node.cpu_s()
        send_live(client, places_of(["t"], PARTITIONS), LIVE_RATE, lambda sent: sent < records)
        group.wait_until_handled(wanted)
        return ((node.cpu_s() - before_s) / records * 1e6,)

    return load


# -- pauses and steps ---------------------------------------------------------------------------------------------
class Pauses(NamedTuple):
    join_s: float
    stop_s: float
    kill_s: float


def longest_pauses(root: Path, rounds: int) -> Pauses:
    """Add a third consumer to two, and then stop or kill the oldest."""
    with node_with_topic(root) as (node, client), ExitStack() as stack:
        group = Group(stack, root, "shared", node.port, "t")
        group.start(2)
        stack.enter_context(live_traffic(client, places_of(["t"], PARTITIONS), LIVE_RATE))

        def pause_during(change: Callable[[], None]) -> float:
            group.progress.take_longest_pause_s()
            change()
            group.wait_until_even()
            time.sleep(random.uniform(1, 2))  # the next change comes at another point between two heartbeats
            return group.progress.take_longest_pause_s()

        joins, stops, kills = [], [], []
        for _ in range(rounds):
            for pauses, end in ((stops, subprocess.Popen.terminate), (kills, subprocess.Popen.kill)):
                joins.append(pause_during(group.prepare(1)))
                pauses.append(pause_during(partial(group.remove_oldest, end)))
        return Pauses(max(joins), max(stops), max(kills))


class Steps(NamedTuple):
    joins_s: float
    steady_s: float
    leaves_s: float


def longest_steps(root: Path, topics: int, steady_s: float) -> Steps:
    """Return the longest step of a task while 100 members join, while they read live records, and while 75 of them leave."""
    with node_with_topic(root, program=timed_node.STEP_PROGRAM) as (node, client), ExitStack() as stack:
        names = [f"wide{number}" for number in range(topics)]
        for name in names:
            node.create_topic(name, WIDE_PARTITIONS // topics)
        group = Group(stack, root, "shared", node.port, "wide*")
        begin = group.prepare(MEMBER_PROCESSES, MEMBERS_PER_PROCESS)
        stack.enter_context(live_traffic(client, places_of(names, WIDE_PARTITIONS // topics), WIDE_RATE))

        def step_during(change: Callable[[], None]) -> float:
            timed_node.take_stalls(node.data)
            change()
            group.wait_until_even(WIDE_PARTITIONS)
            return timed_node.take_stalls(node.data).turn_s

        def leave() -> None:
            for _ in range(MEMBER_PROCESSES - 1):
                group.remove_oldest(subprocess.Popen.terminate)

        return Steps(step_during(begin), step_during(lambda: time.sleep(steady_s)), step_during(leave))
