"""A node in this process, with or without frontends, and connections to it that exchange raw bytes."""

import contextlib
import json
from dataclasses import dataclass

import trio

from ayder.config.loading import token_hash
from ayder.http.connection.listener import HttpServer
from ayder.http.serve import ServedNode
from tests.http.sockets import read_some
from tests.support import frontends
from tests.support.in_process import Client, config_of, started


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
    config = config_of(toml, **{"http__port": 0, **settings})
    async with started(config) as parts, trio.open_nursery() as nursery:
        server = HttpServer(parts.served.application, config.http, parts.served.poller)
        parts.served.add_server(server.state)
        tasks = await nursery.start(frontends.serve, server, count)
        yield Running(parts.client, parts.served, server, tasks)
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


def tokens(**extras):
    table = '[[auth.tokens]]\nname = "{0}"\nsha256 = "{1}"\n{2}\n'
    return "".join(table.format(name, token_hash(name), extra) for name, extra in {"dev": 'scopes = ["*"]', **extras}.items())
