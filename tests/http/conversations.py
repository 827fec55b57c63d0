"""Replay the same requests with and without head templates, and compare the results."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import trio
import trio.testing

from ayder.config.loading import load_config
from ayder.http.connection.head_templates import HeadTemplates
from ayder.http.connection.listener import HttpServer
from tests.http.sockets import PATIENCE_S, connect
from tests.http.template_helpers import EagerTemplates, NoTemplates
from tests.http.toy import read_answers
from tests.support.in_process import Client, started

AUTH = "Authorization: Bearer dev"
ORIGIN = "https://app.example"
FLAGS = {"storage.log": "memory", "http.port": "0", "http.cors_origins": f'["{ORIGIN}"]'}
VARYING = re.compile(
    rb"(?i)(?<=date: )[^\r]+|(?<=reset: )\d+|(?<=after: )\d+|(?<=dur=)[\d.]+|(?<=_us\":)\d+|(?<=_ms\":)\d+|(?<=length: )\d+"
    rb"|(?<=_after\":)\d+|(?<=topic-id: )\w+|(?<=instance: )[^\r]+"
)
Act = Callable[[Client, HttpServer], Awaitable[object]]


def produce(value: bytes, *lines: str, topic: str = "t", query: str = "?partition=0") -> bytes:
    fields = [f"POST /broker/topics/{topic}/produce{query} HTTP/1.1", "Host: localhost", AUTH, *lines]
    return "\r\n".join([*fields, f"Content-Length: {len(value)}", "", ""]).encode() + value


async def delete_topic(client: Client, _server: HttpServer) -> None:
    await client.call("DELETE", "/broker/topics/t", ok=200)


async def refuse_writes(client: Client, _server: HttpServer) -> None:
    client.node.broker.driver.refuse_until_ns = 1 << 62


async def begin_drain(_client: Client, server: HttpServer) -> None:
    server.state.drain()


async def read_everything(_client: Client, _server: HttpServer) -> None:
    await trio.testing.wait_all_tasks_blocked(0.01)


async def converse(
    steps: list[tuple[bytes, int] | Act],
    templates: HeadTemplates,
    toml: str | None = None,
) -> tuple[bytes, list[dict[str, Any]], Counter[Any]]:
    """Return what the client read, the records in the topic, and the request metrics."""
    config = load_config(FLAGS, {}, toml)
    async with started(config, listen=True) as parts:
        node, server, client = parts.node, parts.server, parts.client
        server.state.templates = templates
        received = b""
        async with await connect(server) as stream:
            for step in steps:
                if callable(step):
                    await step(client, server)
                    continue
                sent, answers = step
                await stream.send_all(sent)
                received += await read_answered(stream, answers) if answers else b""
                await trio.testing.wait_all_tasks_blocked(0 if answers else 0.01)
            await stream.send_eof()
            with trio.fail_after(PATIENCE_S):
                async for data in stream:
                    received += data
        body = await client.call("GET", "/broker/topics/t/0/records?limit=100")
        held = [one | {"timestamp_ms": 0} for one in body.json()["messages"]] if body.status == 200 else []
        counted = Counter({key: sum(each.counts) for key, each in node.metrics._requests.items()})
    return VARYING.sub(b"*", received), held, counted


async def read_answered(stream: trio.SocketStream, count: int) -> bytes:
    received = b""
    with trio.fail_after(PATIENCE_S):
        while True:
            data = await stream.receive_some()
            received += data
            try:
                if not data or len(read_answers(received)) >= count:
                    return received
            except (AssertionError, KeyError, ValueError):
                continue


async def compare(steps: list[tuple[bytes, int] | Act], toml: str | None = None) -> bytes:
    """Check that templates make no difference to a conversation, and return what the client read."""
    cached = await converse(steps, EagerTemplates(), toml)
    assert cached == await converse(steps, NoTemplates(), toml)
    assert cached[0].startswith(b"HTTP/1.")
    return cached[0]
