"""A node in this process, with or without frontends, and connections to it that exchange raw bytes."""

import contextlib
import json
from dataclasses import dataclass

import trio

from ayder.config.loading import load_config
from ayder.http.connection.listener import HttpServer
from ayder.http.serve import ServedNode
from ayder.node.node import open_node
from tests.http.sockets import PATIENCE_S, read_some
from tests.support import frontends
from tests.support.in_process import Client


@dataclass
class Running:
    client: Client
    """Calls the node directly, so that the frontends know nothing of the call."""
    served: ServedNode
    server: HttpServer
    started: list

    @property
    def port(self):
        return self.server.addresses[0][1]

    async def connect(self):
        return await trio.open_tcp_stream("127.0.0.1", self.port)


@contextlib.asynccontextmanager
async def running(count=1, toml="", **settings):
    flags = {"storage.log": "memory", "http.port": "0"} | {
        name.replace("__", "."): str(value) for name, value in settings.items()
    }
    config = load_config(flags, {}, toml)
    async with open_node(config) as node, trio.open_nursery() as nursery:
        served = ServedNode(node)
        server = HttpServer(served.application, config.http, served.poller)
        served.add_server(server.state)
        await node.wait_ready()
        started = await nursery.start(frontends.serve, server, count)
        yield Running(Client(node, served.application), served, server, started)
        nursery.cancel_scope.cancel()


def request(method, target, body=b"", *lines, token="dev"):
    body = body if isinstance(body, bytes) else json.dumps(body).encode()
    head = [f"{method} {target} HTTP/1.1", "Host: localhost", f"Authorization: Bearer {token}", *lines]
    return "\r\n".join([*head, f"Content-Length: {len(body)}", "", ""]).encode() + body


def produce(value=b"1", query="?partition=0", *lines, topic="t", endpoint="produce", token="dev"):
    return request("POST", f"/broker/topics/{topic}/{endpoint}{query}", value, *lines, token=token)


async def exchange(stream, *requests):
    """Pipeline the requests, and return their responses."""
    await stream.send_all(b"".join(requests))
    return await read_some(stream, len(requests))


async def warm_up(stream, **options):
    """Produce until the connection's frontend knows the head and the topic."""
    for _ in range(4):
        assert (await exchange(stream, produce(**options)))[0].status == 200


async def until(condition):
    with trio.fail_after(PATIENCE_S):
        while not condition():
            await trio.sleep(0.002)
