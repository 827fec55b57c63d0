"""Outbound webhooks on three nodes, checked by a model of what their receiver may see.

The model knows only the guide's promises: at-least-once delivery, the queue's order, attempts and pause, and ``concurrency``.
"""

import json
import random
from collections import Counter
from contextlib import asynccontextmanager

import h11
import pytest
import trio

from ayder.http.upstream.connection import UpstreamError
from ayder.http.upstream.third_party import ThirdPartyClient
from ayder.http.webhooks import delivery, receiver_health
from ayder.http.webhooks.registry import Webhooks
from ayder.model.errors import AyderError, ErrorCode
from tests.http.webhooks.hooks import SECRET, inline, records, secret_file
from tests.support.three_nodes import name_of, three_nodes, until

TYPED = {b"content-type": b"application/vnd.ayder.records+ndjson"}
PARTITIONS, KEYS, MAX_ATTEMPTS = 3, 6, 3
NO_CONNECTION = 0


class Receiver:
    """Replaces the HTTP client. Record ``n`` has the value ``n``, the key ``n % KEYS`` and the partition ``n % PARTITIONS``."""

    def __init__(self, order, concurrency, rng):
        self.order, self.concurrency, self.rng = order, concurrency, rng
        self.statuses = [204]
        self.delays_s = [0]
        self.is_paused = False
        self.accepted = set()
        self.may_repeat = set()
        """The records whose acknowledgements or nacks a crash may have lost."""
        self.rejections = Counter()
        self.in_progress = []
        self.violations = []

    def is_finished(self, number):
        return number in self.accepted or self.rejections[number] >= MAX_ATTEMPTS

    def check(self, number):
        step = {"key": KEYS, "partition": PARTITIONS}.get(self.order)
        rules = {
            "the queue is paused": self.is_paused,
            "too many requests": len(self.in_progress) >= self.concurrency,
            "sent twice at once": number in self.in_progress,
            "already finished": self.is_finished(number) and number not in self.may_repeat,
            "out of order": step and number >= step and not self.is_finished(number - step),
            "its predecessor is in progress": step and any(other % step == number % step for other in self.in_progress),
        }
        self.violations += [(number, rule) for rule, is_broken in rules.items() if is_broken]

    async def post(self, _headers, body):
        self.check(number := int(body))
        self.in_progress.append(number)
        try:
            await trio.sleep(self.rng.choice(self.delays_s))
        finally:
            self.in_progress.remove(number)
        status = self.rng.choice(self.statuses)
        print(f"{trio.current_time():.3f} record {number}: {status}")  # shown if the test fails
        if status == NO_CONNECTION:
            raise UpstreamError("refused", was_sent=False)
        if status == 204:
            self.accepted.add(number)
        elif status != 503:
            self.rejections[number] += 1
        return h11.Response(status_code=status, headers=[])


@asynccontextmanager
async def delivering(tmp_path, monkeypatch, receiver, disks=None):
    monkeypatch.setattr(ThirdPartyClient, "post", receiver.post)
    files = [secret_file(tmp_path, "secret", SECRET)]
    hook = inline(topic="t", group="g", url="http://127.0.0.1:1/", secret_files=files, concurrency=receiver.concurrency)
    async with three_nodes(disks, webhooks__out=hook) as cluster:
        await cluster.leader.post("/broker/topics", {"name": "t", "partitions": PARTITIONS})
        settings = {"order": receiver.order, "max_attempts": MAX_ATTEMPTS, "dead_letter": "dead", "backoff_ms": [0]}
        await cluster.leader.call("PUT", "/broker/queue/t/g", settings, ok=200)
        yield cluster


async def produce(cluster, numbers):
    lines = [json.dumps({"value": str(n), "key": str(n % KEYS), "partition": n % PARTITIONS}) for n in numbers]
    await cluster.leader.call("POST", "/broker/topics/t/produce-ndjson", "\n".join(lines).encode(), headers=TYPED, ok=200)


def unfinished(cluster):
    state = cluster.leader.node.broker.state
    topic = state.catalogue.by_name["t"]
    held = state.queues.by_name[topic.topic_id, "g"].in_flight
    return sum(held[one.uid].size + held[one.uid].unread(one.next_offset) for one in topic.partitions)


def delay_replies_to_the_leader(cluster, delay_s):
    async def forward(messages, send):
        async for due, to, message in messages:
            await trio.sleep_until(due)
            send(to, message)

    for client in cluster.followers:
        network, (link, messages) = client.node.members.network, trio.open_memory_channel(10_000)
        cluster.nursery.start_soon(forward, messages, network.send)
        network.send = lambda to, message, link=link: link.send_nowait((trio.current_time() + delay_s, to, message))


class Faults:
    """The steps of a random run."""

    def __init__(self, cluster, receiver, monkeypatch):
        self.cluster, self.receiver, self.rng = cluster, receiver, receiver.rng
        self.refusals = 0
        self.hooks = {}
        settle, reconcile = delivery.Delivery._settle, Webhooks._reconcile

        async def unreliable_settle(*arguments):
            if self.refusals:
                self.refusals -= 1
                raise AyderError(ErrorCode.OVERLOADED, "overloaded")
            await settle(*arguments)

        def note_hooks(hooks, nursery):
            self.hooks[hooks._node] = hooks
            reconcile(hooks, nursery)

        monkeypatch.setattr(delivery.Delivery, "_settle", unreliable_settle)
        monkeypatch.setattr(Webhooks, "_reconcile", note_hooks)

    async def change_responses(self):
        self.receiver.statuses = self.rng.choice([[204], [204, 204, 400], [204, 500, 503], [500], [NO_CONNECTION], [503]])
        self.receiver.delays_s = self.rng.choice([[0], [0, 0.01, 0.05], [0.02, 0.02, 0.02, 3]])

    async def refuse_commits(self):
        self.refusals = 3
        await trio.sleep(0.2)
        self.refusals = 0
        await trio.sleep(2 * delivery._RETRY_S)

    async def pause(self):
        await self.cluster.leader.post("/broker/queue/t/g/pause")
        await trio.sleep(0.001)  # the leases that preceded the pause are still sent
        self.receiver.is_paused = True
        await trio.sleep(0.2)
        self.receiver.is_paused = False
        await self.cluster.leader.post("/broker/queue/t/g/resume")

    async def crash_the_leader(self):
        await self.restart(is_crash=True)

    async def shut_the_leader_down(self):
        await until(lambda: self.cluster.leader.node in self.hooks)
        await self.hooks[self.cluster.leader.node].stop()
        assert (await self.cluster.leader.get("/broker/queue/t/g"))["in_flight"] == 0
        await self.restart(is_crash=False)

    async def restart(self, *, is_crash):
        await self.cluster.stop(name := name_of(self.cluster.leader))
        if is_crash:
            self.receiver.may_repeat |= {*self.receiver.accepted, *self.receiver.rejections}
        await self.cluster.start(name)
        await self.cluster.settle()
        await trio.sleep(0.05)  # the new leader takes the leases back


async def run(tmp_path, monkeypatch, order, seed, steps):
    monkeypatch.setattr(delivery, "_RETRY_S", 0.05)
    monkeypatch.setattr(delivery, "_STOP_GRACE_S", 0.1)
    monkeypatch.setattr(receiver_health, "_FIRST_PAUSE_S", 0.02)
    monkeypatch.setattr(receiver_health, "_MAX_PAUSE_S", 0.1)
    rng = random.Random(f"{order} {seed}")
    receiver, count = Receiver(order, rng.choice([1, 2, 4, 8]), rng), 0
    async with delivering(tmp_path, monkeypatch, receiver, disks=tmp_path) as cluster:
        faults = Faults(cluster, receiver, monkeypatch)
        kinds = [faults.refuse_commits, faults.pause, faults.crash_the_leader, faults.shut_the_leader_down]
        for fault in rng.sample(kinds * (steps // len(kinds)), steps):
            await faults.change_responses()
            await produce(cluster, range(count, count := count + 15))
            await trio.sleep(rng.choice([0, 0.001, 0.03, 0.3]))
            print(f"{trio.current_time():.3f} {fault.__name__}")
            await fault()
        receiver.statuses, receiver.delays_s = [204], [0]
        with trio.fail_after(delivery._LEASE_MARGIN_MS / 1000):  # nothing may have to wait for a lease to expire
            await until(lambda: not unfinished(cluster))
        dead = [int(letter["value"]) for letter in await records(cluster.leader, "dead")]
    assert receiver.violations == []
    assert receiver.accepted | set(dead) == set(range(count))
    assert len(dead) == len(set(dead)) and all(receiver.rejections[number] >= MAX_ATTEMPTS for number in dead)


@pytest.mark.slow
@pytest.mark.parametrize("order", ["none", "key", "partition"])
async def test_the_receiver_sees_what_the_model_allows(tmp_path, monkeypatch, virtual_time, order):
    await run(tmp_path, monkeypatch, order, seed=0, steps=4)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 13))
@pytest.mark.parametrize("order", ["none", "key", "partition"])
async def test_longer_runs(tmp_path, monkeypatch, virtual_time, order, seed):
    await run(tmp_path, monkeypatch, order, seed, steps=8)


@pytest.mark.slow
async def test_a_record_waits_for_one_commit_only(tmp_path, monkeypatch, virtual_time):
    receiver, round_trip_s, count = Receiver("none", 8, random.Random(0)), 0.08, 96
    receiver.delays_s = [0.001, 0.002, 0.003]  # so that the slots become free at different times
    async with delivering(tmp_path, monkeypatch, receiver) as cluster:
        delay_replies_to_the_leader(cluster, round_trip_s)
        await produce(cluster, range(count))
        await until(lambda: receiver.accepted)
        started = trio.current_time()
        await until(lambda: len(receiver.accepted) == count)
        assert trio.current_time() - started < 1.2 * round_trip_s * count / receiver.concurrency
    assert receiver.violations == []
