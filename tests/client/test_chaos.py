"""A producer, a consumer and workers while leaders crash, stop and hang: no loss, no duplicates and no reordering."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

import pytest

from ayder.client import Client, Conflict
from ayder.client.testing import Cluster, Node
from tests.support.waiting import wait_for

PARTITIONS = 3
KEYS = 20
END = "end"
PATIENCE_S = 60.0


def produce(ayder: Client, done: threading.Event, sent: list[str]) -> None:
    """Send numbered records as fast as they are accepted, until ``done`` is set."""
    with ayder.topic("war").producer(linger=0.002) as producer:
        while not done.is_set():
            number = len(sent)
            producer.send(str(number), key=str(number % KEYS))
            sent.append(str(number))
            time.sleep(0.002)
        for partition in range(PARTITIONS):
            producer.send(END, partition=partition)


def consume(ayder: Client, seen: list[str]) -> None:
    """Read and commit records until the end of every partition."""
    ends = 0
    for record in ayder.group("readers").read("war", follow=True):
        if record.text == END:
            ends += 1
        else:
            seen.append(record.text)
        if ends == PARTITIONS or len(seen) % 500 == 0:
            record.commit()
        if ends == PARTITIONS:
            return


def work(ayder: Client, done: threading.Event, asked: list[str], name: str) -> None:
    """Produce questions and answer those of all workers. Each answer is in one transaction with its acknowledgement."""
    queue = ayder.queue("questions", "workers")
    while not done.is_set() or any(queue.info()[state] for state in ("ready", "in_flight", "delayed")):
        if not done.is_set():
            asked.append(f"{name}-{len(asked)}")
            ayder.topic("questions").send(asked[-1])
            time.sleep(0.03)
        for job in queue.jobs(lease=10, follow=False):
            try:
                with job, ayder.transaction() as answer:
                    answer.send("answers", job.value)
                    answer.ack(job)
            except Conflict:  # the lease expired, so another worker has the record
                continue


def strike(leader: Node, how: str, goes_on: Callable[[], None]) -> None:
    """Disable the leader, check that work continues, and restore it."""
    {"kill": leader.kill, "stop": leader.stop, "freeze": leader.freeze}[how]()
    goes_on()
    if how == "freeze":
        leader.thaw()
    else:
        leader.start()


@pytest.mark.slow
@pytest.mark.chaos
def test_nothing_is_lost_or_duplicated_while_leaders_fail(ayder_cluster: Cluster) -> None:
    sent: list[str] = []
    seen: list[str] = []
    asked: list[list[str]] = [[], []]
    done = threading.Event()
    others = ayder_cluster.urls[::-1]
    with (
        Client(ayder_cluster.urls, token="dev", timeout=PATIENCE_S) as ours,
        Client(others, token="dev", timeout=PATIENCE_S) as theirs,
    ):
        for topic in ("war", "questions", "answers"):
            ours.topic(topic).create(partitions=PARTITIONS)
        threads = [
            threading.Thread(target=produce, args=(ours, done, sent)),
            threading.Thread(target=consume, args=(theirs, seen)),
            threading.Thread(target=work, args=(ours, done, asked[0], "a")),
            threading.Thread(target=work, args=(theirs, done, asked[1], "b")),
        ]
        for thread in threads:
            thread.start()

        def goes_on() -> None:
            goal = len(seen) + 300
            wait_for(lambda: len(seen) >= goal, "records stopped")

        try:
            goes_on()
            for how in ("kill", "stop", "freeze", "kill"):
                strike(ayder_cluster.leader(), how, goes_on)
        finally:
            done.set()
            for thread in threads:
                thread.join(2 * PATIENCE_S)
        stored = list(ours.topic("war").read())
        answers = [record.text for record in ours.topic("answers").read()]
    assert len(stored) == len(sent) + PARTITIONS
    assert sorted(seen, key=int) == sent
    assert sorted(answers) == sorted(asked[0] + asked[1])
    for key in range(KEYS):
        mine = [int(number) for number in seen if int(number) % KEYS == key]
        assert mine == sorted(mine)
