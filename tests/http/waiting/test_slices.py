"""Whatever concerns many waiting clients at once is done in slices, between which Raft can run."""

import pytest
import trio
import trio.testing

from ayder.http.connection.http1 import LINGER_SECONDS
from ayder.http.connection.transport import SocketTransport
from ayder.http.fan_out.records import Hub
from ayder.runtime import slices
from tests.http.access.route_requests import grant
from tests.http.frontends.nodes import request
from tests.http.waiting.clients import KINDS, STREAM, node_with_crowd, over_both_protocols, produce, write
from tests.support.in_process import scoped_tokens
from tests.support.waiting import until

CLIENTS = 60
SLICE = 4


class Iterations(trio.abc.Instrument):
    """Finds the most task steps, and the most sends, in one iteration of the event loop."""

    def __init__(self, monkeypatch):
        self.most = self.steps = self.sends = 0
        try_send = SocketTransport.try_send

        def counting(transport, pieces):
            self.sends += 1
            return try_send(transport, pieces)

        monkeypatch.setattr(SocketTransport, "try_send", counting)
        trio.lowlevel.add_instrument(self)

    def before_task_step(self, task):
        self.steps += 1

    def before_io_wait(self, timeout):
        self.most = max(self.most, self.steps, self.sends)
        self.steps = self.sends = 0


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(slices, "SLICE_SIZE", SLICE)
    monkeypatch.setattr("ayder.http.connection.server_state.MAX_CHECKS_PER_ITERATION", SLICE)
    monkeypatch.setattr("ayder.http.connection.server_state.MAX_CHECKS_WHEN_BEHIND", SLICE)
    monkeypatch.setattr("ayder.runtime.poller.MAX_CALLBACKS_PER_ITERATION", SLICE)
    # During a write, the poller polls repeatedly until its time slice ends, which it never does in virtual time.
    monkeypatch.setattr("ayder.runtime.poller._MAX_CONSECUTIVE_ITERATIONS", 1)
    monkeypatch.setattr("ayder.http.fan_out.groups._SENDS_PER_SLICE", SLICE)


async def delete(node, crowd, monkeypatch):
    await node.client.call("DELETE", "/broker/topics/t", ok=200)


async def revoke(node, crowd, monkeypatch):
    grant(node.client)


async def stop(node, crowd, monkeypatch):
    await node.served.begin_stop()
    node.server.state.drain()


async def isolate(node, crowd, monkeypatch):
    monkeypatch.setattr(type(node.client.application.isolation), "leaderless_s", 60.0)
    with trio.move_on_after(0.5):
        await node.client.application.isolation.run()


async def close(node, crowd, monkeypatch):
    crowd.close()


async def record(node, crowd, monkeypatch):
    await write(node.client, produce("t", "key=u1"))


async def record_on_disk(node, crowd, monkeypatch):
    monkeypatch.setattr(Hub, "scan_in_memory", lambda *_: None)
    await record(node, crowd, monkeypatch)


STREAMS = ("topic stream", "topic stream by key", "KV stream by key")
POLLS = ("topic poll", "topic poll by prefix", "KV poll by key", "receive", "receive in partition order")
CASES = [
    *((event, name) for event in (revoke, stop, close) for name in (*STREAMS, *POLLS)),
    *((delete, name) for name in (*STREAMS, *POLLS) if not name.startswith("KV")),
    *((isolate, name) for name in STREAMS),
    *((record, name) for name in ("topic stream", "topic poll", "topic poll by prefix")),
    (record_on_disk, "topic stream by key"),
    (stop, "idle connection"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("event", "name"), CASES)
@over_both_protocols
async def test_many_clients_are_served_in_slices(protocol, event, name, monkeypatch):
    async with node_with_crowd(protocol=protocol, toml=scoped_tokens(user="*")) as (node, crowd):
        await crowd.add(*(KINDS[name].request(number).replace(b"Bearer dev", b"Bearer user") for number in range(1, CLIENTS + 1)))
        await trio.sleep(2)
        crowd.received()
        iterations = Iterations(monkeypatch)
        await event(node, crowd, monkeypatch)
        await trio.sleep(2)
        if event is close or name == "idle connection":
            await trio.sleep(LINGER_SECONDS if protocol == "http2" else 0)
            assert not node.server.state.connections
        else:
            assert sum(map(bool, crowd.received())) == (1 if event is record_on_disk else CLIENTS)
        assert iterations.most <= CLIENTS // 2


@pytest.mark.slow
@over_both_protocols
async def test_streams_that_share_a_ticket_end_in_slices(protocol, monkeypatch):
    async with node_with_crowd(protocol=protocol) as (node, crowd):
        ticket = await node.client.post("/tickets", {"url": "/broker/topics/t/records", "end_at_expiry": True})
        monkeypatch.setattr("ayder.runtime.clocks.wall_clock_ms", lambda: ticket["expires_at_ms"] - 3000)
        await crowd.add(*[f"GET {ticket['url']} HTTP/1.1\r\nHost: localhost\r\n{STREAM}\r\n\r\n".encode()] * CLIENTS)
        await trio.sleep(2)
        crowd.received()
        iterations = Iterations(monkeypatch)
        with trio.move_on_after(2):
            await node.client.application.expiries.run()
        assert all(b'"unauthorized"' in data for data in crowd.received())
        assert iterations.most <= CLIENTS // 2


@pytest.mark.sampled
@pytest.mark.parametrize("name", STREAMS)
async def test_streams_that_are_reset_end_later_instead_of_in_the_poll(name):
    async with node_with_crowd() as (node, crowd):
        await crowd.add(*map(KINDS[name].request, range(1, 4)))
        crowd.close()  # a socket with unread data sends a reset
        await trio.sleep(0.05)
        assert len(node.server.state.connections) == 3
        await trio.sleep(2)
        assert not node.server.state.connections


@over_both_protocols
async def test_a_revoked_stream_gets_no_record_while_it_awaits_its_turn(protocol, monkeypatch):
    monkeypatch.setattr("ayder.http.middleware.revocation.call_in_turn", lambda _: None)  # that turn never comes
    async with node_with_crowd(protocol=protocol, toml=scoped_tokens(user="*")) as (node, crowd):
        await crowd.add(*[request("GET", "/broker/topics/t/records", b"", STREAM, token="user")] * 20)
        assert {data[:12] for data in crowd.received()} == {b"HTTP/1.1 200"}
        grant(node.client)
        await write(node.client, produce("t"))
        await trio.sleep(1)
        for data in crowd.received():
            assert b"payload" not in data
            assert b'"unauthorized"' in data


@pytest.mark.slow
async def test_no_heartbeat_passes_a_record_that_is_being_sent_to_a_group(monkeypatch):
    """All streams are offered a heartbeat after each send."""
    async with node_with_crowd() as (node, crowd):
        await crowd.add(*[request("GET", "/broker/topics/t/0/records?key=u1", b"", STREAM)] * 20)
        crowd.received()

        class Heartbeats(trio.abc.Instrument):
            def after_task_step(self, task):
                for connection in node.server.state.connections:
                    if node.server.state.subscriber_groups._groups and connection.responses.heartbeat:
                        connection.responses.heartbeat()

        trio.lowlevel.add_instrument(heartbeats := Heartbeats())
        await write(node.client, produce("t", "key=u1"))
        await trio.sleep(0.01)
        trio.lowlevel.remove_instrument(heartbeats)

        received = crowd.received()

        def all_have_the_record():
            """After many small writes, the last ones may arrive only after the first read."""
            received[:] = [earlier + later for earlier, later in zip(received, crowd.received(), strict=True)]
            return all(b"payload" in data for data in received)

        await until(all_have_the_record)
        for data in received:
            assert data.count(b"payload") == 1
            assert b"id: 0\n" not in data.partition(b"id: 0\ndata")[0]


async def test_callbacks_run_in_order_and_share_one_budget():
    called = []
    for number in range(3 * SLICE):
        slices.call_in_turn(lambda number=number: called.append(number))
    assert called == list(range(SLICE))
    await trio.testing.wait_all_tasks_blocked()
    assert called == list(range(3 * SLICE))
