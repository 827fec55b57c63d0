"""A burst of relayed requests is spread over the node's time slices."""

import socket
from itertools import pairwise

import trio
import trio.testing

from ayder.http.frontends import wire
from ayder.http.frontends.channel import Channel
from ayder.http.frontends.relay import Relay
from ayder.runtime import poller
from tests.http.sockets import request, serving
from tests.http.toy import Toy

CLIENTS = 10


async def test_relayed_requests_are_served_in_order_while_other_messages_pass(monkeypatch):
    application, served_by_iteration, served_at_pong = Toy(), [], []
    monkeypatch.setattr(poller, "monotonic_ns", lambda: len(application.seen) * poller.TIME_SLICE_NS * 2 // 3)
    ours, theirs = socket.socketpair()
    async with serving(application) as server, trio.open_nursery() as nursery:
        node, frontend = Channel(ours, server.state.poller, wire.ToNode), Channel(theirs, poller.Poller(), wire.ToFrontend)
        relay = Relay(server.state, node)
        node.handlers = {wire.Input: relay.receive, wire.Pong: lambda _: served_at_pong.append(len(application.seen))}
        nursery.start_soon(node.run)
        nursery.start_soon(frontend.run)
        for _ in range(CLIENTS):
            nursery.start_soon(relay.serve, socket.socket(), "127.0.0.1")
        await trio.testing.wait_all_tasks_blocked()

        def send(clients, *others):
            frontend.outbox += [*(wire.Input(client, request(f"/{client}"), True) for client in clients), *others]
            frontend.flush()

        def iteration_ended():
            served_by_iteration.append(len(application.seen))
            if len(served_by_iteration) == 1:
                send([0])  # it must not overtake the clients that are waiting

        server.state.poller.iteration_ended = iteration_ended
        send(range(CLIENTS), wire.Pong())
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert [int(seen.path[1:]) for seen in application.seen] == [*range(CLIENTS), 0]
    assert served_at_pong == [2]
    assert max(later - earlier for earlier, later in pairwise([0, *served_by_iteration])) <= 3
