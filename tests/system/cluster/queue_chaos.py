"""Queue chaos test: leaders are killed, workers crash or outlast their leases, and the topic gains partitions.

It covers all three ordering modes. Every record must be processed, and then either acknowledged once or dead-lettered once.
An ordered queue must complete its records in order. The worker process is ``queue_worker.py``.
"""

from __future__ import annotations

import json
import random
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Self

import attrs

from tests.system.cluster.local import Cluster
from tests.system.cluster.queue_worker import LEASE_MS

__all__ = ["Findings", "check_run", "run_queue_chaos"]

PARTITIONS = 3
QUEUES = {"none": "work/any", "key": "work/by-key", "partition": "work/in-order"}
"""Queue name, by ordering mode."""
WORKERS = 2
ATTEMPTS = 4
KEYS = ("", "a", "b", "c", "d")
_PROGRESS_S = 60.0
"""Maximum time, in seconds, without progress while the queues drain."""


@attrs.define
class Findings:
    """The anomalies and statistics of one run."""

    anomalies: list[str]
    events: Counter[str]
    dead: int
    faults: Counter[str]

    def assert_enough_coverage(self) -> None:
        """Assert that the run exercised enough to be conclusive."""
        assert self.events["acked"] > 400 and self.dead > 0 and self.events["late"] > 0, self


class Workers:
    """The worker processes. As a context manager, it kills them all on exit."""

    def __init__(self, cluster: Cluster, log: Path, chance: random.Random) -> None:
        self._ports = ",".join(str(port) for port in cluster.client_ports.values())
        self._log = log
        self._errors = log.with_suffix(".err")
        self._chance = chance
        self._processes: dict[tuple[str, int], subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        for queue in QUEUES.values():
            for number in range(WORKERS):
                self._start(queue, number)
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()

    def _start(self, queue: str, number: int) -> None:
        words = [self._ports, queue, f"w{number}", str(self._log), str(self._chance.randrange(1 << 30))]
        command = [sys.executable, "-m", "tests.system.cluster.queue_worker", *words]
        with self._errors.open("ab") as errors:
            self._processes[queue, number] = subprocess.Popen(command, stderr=errors)

    def crash(self) -> None:
        """Kill one worker of each queue and start a replacement with the same name."""
        for queue in QUEUES.values():
            number = self._chance.randrange(WORKERS)
            self._processes[queue, number].kill()
            self._processes[queue, number].wait()
            self._start(queue, number)

    def sleep(self, seconds: float) -> None:
        """Pause one worker of each queue for ``seconds``. It resumes with the records that it had received."""
        asleep = [self._processes[queue, self._chance.randrange(WORKERS)] for queue in QUEUES.values()]
        for process in asleep:
            process.send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        for process in asleep:
            process.send_signal(signal.SIGCONT)

    def check(self) -> None:
        """Assert that no worker has exited by itself."""
        ended = any(process.poll() is not None for process in self._processes.values())
        assert not ended, f"a worker gave up: {self._errors.read_text()}"


def run_queue_chaos(directory: Path, *, seed: int, rounds: int = 2, records: int = 30) -> Findings:
    """Produce records and inject every fault ``rounds`` times, then drain the queues and check the outcome."""
    chance, faults, sent = random.Random(seed), Counter[str](), list[dict[str, Any]]()
    log = directory / "workers.ndjson"
    with Cluster(directory, stable_leader=False) as cluster:
        cluster.start()
        cluster.wait_founded()
        _set_up(cluster)
        with Workers(cluster, log, chance) as workers:
            for number in range(rounds):
                sent += _produce(cluster, chance, number, records)
                workers.sleep(1.5 * LEASE_MS / 1000)
                faults["workers slept"] += 1
                leader = cluster.wait_leader()
                cluster.kill(leader)
                faults["leader killed"] += 1
                workers.crash()
                faults["workers crashed"] += 1
                cluster.start(leader)
                workers.check()
            sent += _produce(cluster, chance, rounds, records)
            _wait_empty(cluster, workers)
        dead = _dead_letters(cluster)
    events = [json.loads(line) for line in log.read_text().splitlines()]
    return Findings(check_run(sent, events, dead), Counter(event["event"] for event in events), len(dead), faults)


def _set_up(cluster: Cluster) -> None:
    for topic in ("work", "dead"):
        cluster.call_until_done("POST", "/broker/topics", json.dumps({"name": topic, "partitions": PARTITIONS}).encode())
    for order, queue in QUEUES.items():
        settings = {"order": order, "max_attempts": ATTEMPTS, "dead_letter": "dead", "backoff_ms": [10]}
        reply = cluster.call_until_done("PUT", f"/broker/queue/{queue}", json.dumps(settings).encode())
        assert reply.status == 200, reply


def _produce(cluster: Cluster, chance: random.Random, number: int, records: int) -> list[dict[str, Any]]:
    """Grow the topic to ``PARTITIONS + number`` partitions, send a batch to each, and return the records with offsets."""
    sent, partitions = [], PARTITIONS + number
    reply = cluster.call_until_done("PUT", "/broker/topics/work", json.dumps({"partitions": partitions}).encode())
    assert reply.json["partitions"] == partitions, reply
    for partition in range(partitions):
        made = [
            {"key": chance.choice(KEYS), "value": "poison" if chance.random() < 0.05 else "good", "partition": partition}
            for _ in range(records)
        ]
        body = "\n".join(map(json.dumps, made)).encode()
        target = f"/broker/topics/work/produce-ndjson?idempotency_key=batch-{number}-{partition}"
        headers = {"content-type": "application/vnd.ayder.records+ndjson"}
        reply = cluster.call_until_done("POST", target, body, headers=headers)
        assert reply.status == 200, reply
        sent += [record | {"offset": reply.json["first_offset"] + at} for at, record in enumerate(made)]
    return sent


def _wait_empty(cluster: Cluster, workers: Workers) -> None:
    left, deadline = 0, 0.0
    while True:
        facts = [cluster.call("GET", f"/broker/queue/{queue}").json for queue in QUEUES.values()]
        before, left = left, sum(one["ready"] + one["in_flight"] + one["delayed"] for one in facts)
        if not left:
            return
        if left != before:
            deadline = time.monotonic() + _PROGRESS_S
        workers.check()
        assert time.monotonic() < deadline, f"they do not come to an end: {facts}"
        time.sleep(0.2)


def _dead_letters(cluster: Cluster) -> list[dict[str, str]]:
    found = []
    for partition in range(PARTITIONS):
        page = cluster.call("GET", f"/broker/topics/dead/{partition}/records?limit=10000").json
        found += [message["headers"] for message in page["messages"]]
    return found


# -- checking ----------------------------------------------------------------------------------------------------------
Place = tuple[int, int]


def check_run(sent: list[dict[str, Any]], events: list[dict[str, Any]], dead: list[dict[str, str]]) -> list[str]:
    """Return all anomalies. ``dead`` holds the headers of all dead letters."""
    anomalies = []
    for order, queue in QUEUES.items():
        own = [event for event in events if event["queue"] == queue]
        buried = Counter(
            (int(letter["ayder-dead-partition"]), int(letter["ayder-dead-offset"]))
            for letter in dead
            if letter["ayder-dead-group"] == queue.partition("/")[2]
        )
        anomalies += [f"{queue}: {anomaly}" for anomaly in (*_fates(sent, own, buried), *_order(order, own))]
    return anomalies


def _fates(sent: list[dict[str, Any]], events: list[dict[str, Any]], buried: Counter[Place]) -> Iterable[str]:
    """Check that every record was processed, and was acknowledged or dead-lettered exactly once."""
    by_kind: dict[str, Counter[Place]] = defaultdict(Counter)
    for event in events:
        by_kind[event["event"]][event["partition"], event["offset"]] += 1
    for record in sent:
        place = record["partition"], record["offset"]
        acked, letters = by_kind["acked"][place], buried[place]
        unanswered = by_kind["asks"][place] - acked - by_kind["nacked"][place] - by_kind["late"][place]
        if not by_kind["got"][place]:
            yield f"{place} was never processed"
        if acked + letters > 1:
            yield f"{place} was acknowledged {acked} times and is {letters} dead letters"
        if not acked + unanswered + letters:
            yield f"{place} is lost"
        if record["value"] == "poison" and letters != 1:
            yield f"{place} is poison, and {letters} dead letters"
    if set(buried) - {(record["partition"], record["offset"]) for record in sent}:
        yield "there are dead letters of records that never were"


def _order(order: str, events: list[dict[str, Any]]) -> Iterable[str]:
    """Check that the records of a partition, or of a key, were completed in log order."""
    if order == "none":
        return
    finished: dict[object, list[tuple[int, int]]] = defaultdict(list)
    leases: dict[object, dict[int, list[int]]] = defaultdict(lambda: defaultdict(list))
    for event in events:
        follows = event["partition"], event["key"] if order == "key" else ""
        if order == "partition" or event["key"]:
            if event["event"] == "acked":
                finished[follows].append((event["index"], event["offset"]))
            elif event["event"] == "got":
                leases[follows][event["offset"]].append(event["lease"])
    for follows, acks in finished.items():
        offsets = [offset for _, offset in sorted(acks)]
        if offsets != sorted(offsets):
            yield f"{follows}: finished in the order {offsets}"
    for follows, by_offset in leases.items() if order == "key" else ():
        newest = 0
        for offset, numbers in sorted(by_offset.items()):
            if min(numbers) <= newest:
                yield f"{follows}: {offset} was given out while one before it was not finished"
            newest = max(newest, *numbers)
