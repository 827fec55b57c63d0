"""A parked long poll is linearizable, and its client cannot tell it from any other long poll."""

import contextlib
import gc
import json
import math

import pytest
import trio

from ayder.http.confirmed_read import ConfirmedRead
from ayder.http.connection.http1 import LINGER_SECONDS
from ayder.raft import reads
from ayder.raft.driver import Driver
from ayder.raft.leader import Leader
from ayder.raft.messages import AppendReply, HeartbeatReply
from tests.http.access.route_requests import grant
from tests.http.frontends.nodes import request
from tests.http.waiting.clients import CROWDS, over_both_protocols
from tests.http.waiting.polls import PATHS, for_each_path, poll_at_end, values
from tests.http.waiting.subscribers import send
from tests.support.frontends import frontends_bypassed
from tests.support.three_nodes import eligible, hand_over, three_nodes
from tests.support.waiting import until
from tests.system.sim.parked_reads_scenario import confirm_by_any_commit

RARE_HEARTBEATS = {"raft__heartbeat_interval_ms": 2000, "raft__election_timeout_ms": 10_000, "raft__tick_ms": 500}
pytestmark = pytest.mark.slow


def parked(client):
    return len(client.node.driver.reads._parked)


class Pollers:
    """Clients that poll the first leader over sockets."""

    def __init__(self, cluster, crowd, target):
        self.crowd = crowd
        self.target = target
        self.leader = cluster.leader
        self.limiter = cluster.running[cluster.leader_name].served.context.stream_limiter
        (self.connections,) = self.limiter.servers

    async def add(self, token="dev"):
        await self.crowd.add(request("GET", self.target).replace(b"Bearer dev", f"Bearer {token}".encode()))

    async def response(self):
        """Wait for the latest client's status and body."""
        data = await until(lambda: self.crowd.received()[-1])
        assert b"ayder-leader" not in data, "the poll was forwarded"
        return int(data[9:12]), json.loads(data.partition(b"\r\n\r\n")[2])


@contextlib.asynccontextmanager
async def polled_cluster(protocol, path=PATHS["topic"], wait_ms=20_000, **settings):
    # Frontends speak only HTTP/1.1.
    routing = frontends_bypassed() if protocol == "http2" else contextlib.nullcontext()
    async with three_nodes(**settings) as cluster:
        with routing, contextlib.closing(CROWDS[protocol](cluster.http_port(cluster.leader_name))) as crowd:
            yield cluster, Pollers(cluster, crowd, await poll_at_end(cluster, path, wait_ms))


@pytest.fixture
def stays_parked(monkeypatch):
    monkeypatch.setattr(reads, "MAX_PARKED_S", 3600)


def hold_messages(monkeypatch, client, kinds):
    """Keep some kinds of message from a node, and return a function that delivers those of one kind."""
    driver, held = client.node.driver, []
    receive = driver.receive

    def hold(peer, message):
        return held.append((peer, message)) if isinstance(message, kinds) else receive(peer, message)

    monkeypatch.setattr(driver, "receive", hold)
    return lambda kind: [receive(peer, message) for peer, message in held if isinstance(message, kind)]


# -- linearizability ----------------------------------------------------------------------------------------------
async def writes_missed_by_a_deposed_leader(monkeypatch, path):
    """Return the writes that were acknowledged before a poll began, and that its page lacks.

    The old leader learns that its last entry is committed only after its successor has acknowledged another write.
    """
    async with three_nodes(cluster__forward=False) as cluster, trio.open_nursery() as nursery:
        target, old, others = await poll_at_end(cluster, path), cluster.leader, cluster.followers
        for other in others:
            await eligible(other)
        monkeypatch.setattr(Driver, "may_park_reads", property(lambda driver: driver.ready))
        monkeypatch.setattr(Leader, "has_contact", lambda _leader: True)  # as if the old leader's clock had stopped
        deliver = hold_messages(monkeypatch, old, object)
        index = old.node.driver.consensus.last_index + 1
        old.submit("POST", "/broker/topics/t/produce?partition=0", b"1")
        await until(lambda: all(other.node.driver.consensus.persisted_index == index for other in others))
        monkeypatch.setattr(old.node.members.network, "send", lambda _to, _message: None)
        monkeypatch.setattr(old.node.members.network, "wake", lambda _to: None)
        (new,) = await until(lambda: [other for other in others if other.node.driver.ready])
        await new.post("/broker/topics/t/produce?partition=0", b"2")

        async def deliver_late():
            await until(lambda: parked(old))
            deliver(AppendReply)
            assert old.node.broker.applied_index == index

        nursery.start_soon(deliver_late)
        reply = await old.call("GET", target)
    if reply.status == 503:
        return set()
    return {"1", "2"} - set(values(reply.json()))


@for_each_path
async def test_a_deposed_leader_serves_no_stale_page(virtual_time, monkeypatch, path):
    assert await writes_missed_by_a_deposed_leader(monkeypatch, path) == set()


@for_each_path
async def test_the_page_would_be_stale_if_an_earlier_entry_could_confirm_it(virtual_time, monkeypatch, path):
    monkeypatch.setattr(Leader, "is_confirmed_since", confirm_by_any_commit)
    assert await writes_missed_by_a_deposed_leader(monkeypatch, path) == {"2"}


@for_each_path
async def test_a_leader_that_is_cut_off_serves_no_empty_page(virtual_time, monkeypatch, path):
    async with three_nodes() as cluster:
        target, leader = await poll_at_end(cluster, path, wait_ms=1000), cluster.leader
        hold_messages(monkeypatch, leader, object)
        await leader.get(target, ok=503)


@for_each_path
async def test_its_record_confirms_a_poll_without_heartbeats_or_a_task(virtual_time, monkeypatch, path):
    async with three_nodes() as cluster:
        target = await poll_at_end(cluster, path)
        hold_messages(monkeypatch, cluster.leader, HeartbeatReply)
        poll = cluster.leader.submit("GET", target)
        await send(cluster, "1")
        response = await until(lambda: poll.response)
        assert values(json.loads(response.body)) == ["1"]


# -- an ordinary long poll ----------------------------------------------------------------------------------------
@for_each_path
@pytest.mark.parametrize(("wait_ms", "max_ms"), [(100, 9000), (9000, 100), (1000, 9000), (9000, 1000)])
async def test_the_deadline_counts_from_the_arrival(virtual_time, path, wait_ms, max_ms):
    async with three_nodes(http__max_long_poll_ms=max_ms) as cluster:
        target = await poll_at_end(cluster, path, wait_ms)
        began = trio.current_time()
        assert values(await cluster.leader.get(target)) == []
        assert trio.current_time() - began == pytest.approx(min(wait_ms, max_ms) / 1000, abs=0.05)


@over_both_protocols
@for_each_path
async def test_the_limit_rejects_new_polls_and_never_a_waiting_one(virtual_time, stays_parked, protocol, path):
    limits = {"http__max_connections": 3, "http__max_connections_loopback": 3, "http__max_stream_subscribers": 2}
    async with polled_cluster(protocol, path, **limits) as (_, pollers):
        pollers.connections.member_addresses = tuple  # the members' address is exempt, and the clients share it
        for _ in range(4):
            await pollers.add()
        assert (await pollers.response())[0] == 503
        assert (parked(pollers.leader), pollers.limiter.long_polls) == (2, 3)

        await pollers.crowd.add(request("GET", PATHS["topic"], b"", "Accept: text/event-stream"))
        assert pollers.limiter.long_poll_refusal()
        pollers.leader.node.driver.reads.expire(math.inf)
        await trio.sleep(LINGER_SECONDS + 1)  # until the rejected connection is closed
        assert (parked(pollers.leader), pollers.limiter.long_polls) == (0, 3)
        assert pollers.connections.waiting + pollers.connections.further_waiting_streams == 4


@over_both_protocols
async def test_revocation_ends_a_poll(virtual_time, stays_parked, protocol):
    async with polled_cluster(protocol) as (_, pollers):
        grant(pollers.leader, reader=("*",))
        await pollers.add("reader")
        assert parked(pollers.leader) == 1
        grant(pollers.leader)
        assert (await pollers.response())[0] == 401
        assert parked(pollers.leader) == pollers.limiter.long_polls == 0


@over_both_protocols
@for_each_path
async def test_a_poll_stays_on_the_old_leader_after_a_transfer(virtual_time, stays_parked, protocol, path):
    async with polled_cluster(protocol, path, **RARE_HEARTBEATS) as (cluster, pollers):
        await eligible(cluster.followers[0])
        await pollers.add()
        assert parked(pollers.leader) == 1
        await hand_over(cluster)
        assert pollers.limiter.long_polls == 1
        await send(cluster, "1")
        assert values((await pollers.response())[1]) == ["1"]


async def test_a_transfer_waits_until_the_parked_polls_are_confirmed(virtual_time, stays_parked, monkeypatch):
    async with polled_cluster("http1", **RARE_HEARTBEATS) as (cluster, pollers):
        driver, successor = pollers.leader.node.driver, await eligible(cluster.followers[0])
        deliver = hold_messages(monkeypatch, pollers.leader, HeartbeatReply)
        await pollers.add()
        driver.consensus.transfer_leadership(successor)
        driver.advance()
        await trio.sleep(1)
        assert driver.ready
        deliver(HeartbeatReply)
        await trio.sleep(1)
        assert cluster.leader_name == successor


@over_both_protocols
async def test_a_stop_ends_a_poll_with_an_empty_page(virtual_time, stays_parked, protocol):
    async with polled_cluster(protocol, **RARE_HEARTBEATS) as (cluster, pollers):
        await eligible(cluster.followers[0])
        await pollers.add()
        assert parked(pollers.leader) == 1
        await cluster.running[cluster.leader_name].served.begin_stop()
        assert values((await pollers.response())[1]) == []


async def test_deleting_its_topic_ends_a_poll(virtual_time, stays_parked):
    async with polled_cluster("http1") as (cluster, pollers):
        await pollers.add()
        await cluster.leader.call("DELETE", "/broker/topics/t", ok=200)
        assert (await pollers.response())[0] == 404


@over_both_protocols
@pytest.mark.parametrize("ending", ["record", "error", "disconnection"])
async def test_a_poll_is_freed_without_garbage_collection(virtual_time, request, protocol, ending):
    async with polled_cluster(protocol) as (cluster, pollers):
        gc.collect()
        gc.disable()
        request.addfinalizer(gc.enable)
        await pollers.add()
        assert parked(pollers.leader) == 1
        if ending == "record":
            await send(cluster, "1")
        elif ending == "error":
            await cluster.leader.call("DELETE", "/broker/topics/t", ok=200)
        pollers.crowd.close()
        await trio.sleep(3)
        assert pollers.limiter.long_polls == pollers.connections.waiting == 0
        assert not [each for each in gc.get_objects() if issubclass(type(each), ConfirmedRead)]
