"""A client leaves a node that is gone, waits for one that is slow, and keeps its loops, locks and leases through an outage."""

import queue
import socket
import threading
import time
from dataclasses import replace

import anyio
import pytest

from ayder.client import AsyncClient, Client, OutcomeUnknown, Record, Unavailable
from ayder.client.kv import _Changes
from ayder.client.reading import Options, Reader
from ayder.client.requests import retry_policy
from ayder.client.requests.following import Following
from ayder.client.requests.plans import Broken, Exchange, Reply, Unreachable
from ayder.client.requests.renewal import Renewal
from ayder.client.requests.retry_policy import Call, json_of
from tests.client.fake_cluster import DOWN, FakeCluster, answer, names

WRITE = Call("POST", "/write", json_of, headers={"idempotency-key": "k"})
POLL = Call("GET", "/poll", json_of, changes=False, wait_s=10)


class Election(FakeCluster):
    """Nodes a, b and c, of which a leads. A node in ``silent`` takes that long to respond, and b leads from ``elected_at``."""

    def __init__(self):
        super().__init__(a=DOWN, b=DOWN, c=DOWN)
        self.silent = {}
        self.elected_at = float("inf")
        self.sent = []

    def _do(self, effect):
        if not isinstance(effect, Exchange):
            return super()._do(effect)
        name, began = self.where(effect)[7], self.now
        is_probe = effect.url.endswith("/ready")
        if not is_probe:
            self.sent.append(name)
        while self.now < began + self.silent.get(name, 0):
            self.now += 0.5
            if self.now >= began + effect.silence_s or (effect.is_gone and effect.is_repeatable and self.run(effect.is_gone())):
                return Broken("timed out", silent=True)
        leader, term = ("b", 2) if self.now >= self.elected_at else ("a", 1)
        reply = answer(200, {"leader": leader, "term": term}) if is_probe or name == leader else names(f"http://{leader}:80")
        return replace(reply, headers={**reply.headers, "ayder-node": name, "ayder-term": str(term)})


@pytest.mark.sampled
@pytest.mark.parametrize("given", ["abc", "ac", "c"])
@pytest.mark.parametrize("call", [WRITE, POLL])
@pytest.mark.parametrize("election_s", [1.0, 2.2, 3.6, 4.9])
def test_a_request_moves_soon_after_the_election(given, call, election_s):
    nodes = Election()
    policy = nodes.policy(*given)
    nodes.run(policy.execute(call))
    nodes.silent["a"], nodes.elected_at, nodes.sent = 1000, nodes.now + election_s, []
    assert nodes.run(policy.execute(call))["leader"] == "b"
    assert nodes.now - nodes.elected_at <= 1.6
    assert nodes.sent.count("a") == 1


@pytest.mark.parametrize("given", ["abc", "acb", "c"])
@pytest.mark.parametrize("elected_in", [-5, 2])
def test_the_first_request_of_a_client_moves_too(given, elected_in):
    nodes = Election()
    nodes.silent["a"], nodes.elected_at, began = 1000, nodes.now + elected_in, nodes.now
    assert nodes.run(nodes.policy(*given).execute(POLL))["leader"] == "b"
    assert nodes.now - max(began, nodes.elected_at) <= 1.6


@pytest.mark.parametrize("given", ["abc", "ab", "c"])
def test_a_slow_leader_gets_each_request_once(given):
    nodes = Election()
    nodes.silent["a"] = 5
    policy = nodes.policy(*given)
    for _ in range(3):
        nodes.run(policy.execute(WRITE))
    assert nodes.sent.count("a") == 3


def test_a_silent_follower_is_left_without_an_election():
    nodes = Election()
    nodes.silent["c"], began = 1000, nodes.now
    assert nodes.run(nodes.policy("c", "b", "a").execute(POLL))["leader"] == "a"
    assert nodes.now - began <= 2


def test_a_write_that_is_not_safe_to_repeat_is_sent_once():
    nodes = Election()
    nodes.silent["a"], nodes.elected_at = 1000, nodes.now + 1
    with pytest.raises(OutcomeUnknown):
        nodes.run(nodes.policy().execute(Call("POST", "/write", json_of, repeatable=False)))
    assert nodes.sent == ["a"]


def test_loops_wait_for_a_node_from_their_first_request():
    nodes = FakeCluster(a=[*[DOWN] * 50, answer(200, {"changes": [], "next_since": 7})])
    assert nodes.run(_Changes(Following(nodes.policy(timeout=1), None, follow=True), "/kv/n", "", None).next_page()) == []
    page = Reply(200, {"ayder-high-watermark": "0", "ayder-next-offset": "0", "ayder-next-cursor": "c"}, b"")
    topic = answer(200, {"partitions": [{"partition": 0, "high_watermark": 0}]})
    nodes = FakeCluster(a=[*[DOWN] * 50, topic, *[DOWN] * 50, page, page, topic])
    assert nodes.run(Reader(nodes.policy(timeout=1), "t", Record, Options(None, True, None, None)).next_page()) == []


@pytest.mark.parametrize(("failure", "idle_timeout"), [(Unreachable("CERTIFICATE_VERIFY_FAILED"), None), (DOWN, 60)])
def test_a_loop_raises_for_an_untrusted_certificate_and_with_an_idle_timeout(failure, idle_timeout):
    nodes = FakeCluster(a=failure)
    with pytest.raises(Unavailable):
        nodes.run(Following(nodes.policy(), idle_timeout, follow=True).execute(POLL))


def test_a_renewal_outlasts_a_failover_and_gives_up_before_the_expiry():
    clock = FakeCluster()
    renewal = Renewal(lambda: clock.now, 30)
    assert renewal.due_in == 5
    clock.now += 5
    assert (renewal.due_in, renewal.timeout) == (0, 15)


@pytest.mark.slow
@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize("library", ["blocking", "trio", "asyncio"])
def test_each_transport_leaves_a_silent_address(ayder_node, monkeypatch, library, is_connected):
    """Without the probes, the client's timeout would expire during the first attempt."""
    monkeypatch.setattr(retry_policy, "CONNECT_S", 3600)
    monkeypatch.setattr(retry_policy, "SILENCE_S", 3600)
    with socket.create_server(("127.0.0.1", 0), backlog=0) as silent, socket.socket() as filler:
        if not is_connected:  # with its backlog full, the listener drops connection attempts
            filler.connect(silent.getsockname())
        arguments = {"url": [f"127.0.0.1:{silent.getsockname()[1]}", ayder_node.url], "token": ayder_node.token, "timeout": 30}

        async def send():
            async with AsyncClient(**arguments) as client:
                return await client.topic("failover").send("x")

        if library == "blocking":
            with Client(**arguments) as client:
                assert not client.topic("failover").send("x").duplicate
        else:
            assert not anyio.run(send, backend=library).duplicate


@pytest.mark.soak
def test_everything_resumes_after_the_leader_freezes(ayder_cluster, monkeypatch):
    """The timeouts outlast the test, so a request resumes only if the client notices that the leader is frozen."""
    monkeypatch.setattr(retry_policy, "SILENCE_S", 3600)
    leader, events = ayder_cluster.leader(), queue.Queue()

    def report(name, items):
        for item in items:
            if name == "jobs":
                with item:
                    pass
            events.put(name)

    with Client(ayder_cluster.urls, token=ayder_cluster.token, timeout=3600) as client:
        topic, keys = client.topic("t"), client.kv("n")
        topic.create(2)
        client.topic("held").send("x")
        loops = {"jobs": client.queue("t", "g").jobs(), "read": topic.read(follow=True), "watch": keys.watch("k", since=0)}
        threads = [threading.Thread(target=report, args=loop, daemon=True) for loop in loops.items()]
        for thread in threads:
            thread.start()
        with keys.lock("lock", ttl=10) as lock, next(client.queue("held", "g").jobs(lease=10)) as job:
            time.sleep(1.5)  # so that the fault hits the first renewal
            leader.freeze()
            try:
                topic.send("x")
                keys["k"] = "v"
                assert sorted(events.get(timeout=60) for _ in loops) == sorted(loops)
                time.sleep(6)
            finally:
                leader.thaw()
        assert not lock.lost and not job.lost
    for thread in threads:
        thread.join(10)
        assert not thread.is_alive()
