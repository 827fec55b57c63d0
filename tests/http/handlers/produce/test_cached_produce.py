"""Produce requests get the same responses and store the same records with and without head templates."""

from __future__ import annotations

import gzip
from typing import Any

import pytest

from ayder.http.connection.listener import HttpServer
from tests.http.conversations import (
    AUTH,
    ORIGIN,
    Act,
    begin_drain,
    compare,
    delete_topic,
    produce,
    read_everything,
    refuse_writes,
)
from tests.support.in_process import Client


def same(*values: bytes, **rest: Any) -> list[tuple[bytes, int]]:
    """Return steps that send each request after the previous response has arrived."""
    return [(produce(value, **rest), 1) for value in values]


async def create_with_partitions(client: Client, _server: HttpServer) -> None:
    await client.post("/broker/topics", {"name": "t", "partitions": 2})


async def check_values(client: Client, _server: HttpServer) -> None:
    await client.call("PUT", "/schemas/s", {"type": "avro", "schema": '"string"'}, ok=200)
    await client.call("PUT", "/broker/topics/t/schema", {"name": "s"}, ok=200)


async def create_rocket(client: Client, _server: HttpServer) -> None:
    client.node.rocket._new_epoch = lambda: "e" * 16
    await client.post("/broker/topics", {"name": "t", "partitions": 3, "storage": "rocket"})


async def fill_memory(client: Client, _server: HttpServer) -> None:
    client.node.rocket.memory.limit_bytes = client.node.rocket.memory.used_bytes + 96


CONVERSATIONS: dict[str, list[tuple[bytes, int] | Act]] = {
    "the same again and again": same(b"one", b"two", b"six", b"ten"),
    "of every length": same(b"1", b"22", b"x" * 999, b"", b"y" * 1000, b"z" * 70_000, b"1"),
    "a length with a zero before it": [
        *same(b"one", b"two"),
        (produce(b"six").replace(b"Length: 3", b"Length: 03"), 1),
        (produce(b"six").replace(b"Length: 3", b"Length: +3"), 1),
    ],
    "another length between": same(b"one", b"two", b"three", b"six", b"ten"),
    "without a partition": same(b"one", b"two", b"six", query=""),
    "a partition that is not there": same(b"one", b"two", query="?partition=99"),
    "another path between": [*same(b"one", b"two"), (b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n", 1), *same(b"six", b"ten")],
    "in a pipeline": [*same(b"one", b"two"), (b"".join(produce(b"%03d" % n) for n in range(20)), 20), *same(b"end")],
    "a read behind a write": [
        *same(b"one", b"two"),
        (produce(b"six") + f"GET /broker/topics/t/0/records HTTP/1.1\r\nHost: localhost\r\n{AUTH}\r\n\r\n".encode(), 2),
    ],
    "in pieces": [
        *same(b"one", b"two"),
        (produce(b"six")[:-2], 0),
        (b"ix", 1),
        (produce(b"ten")[:20], 0),
        (produce(b"ten")[20:], 1),
    ],
    "a body that looks like the request before": [
        *same(b"one", b"two"),
        (produce(produce(b"six"))[: -len(produce(b"six"))], 0),
        read_everything,
        (produce(b"six"), 1),
        *same(b"end"),
    ],
    "packed bodies": [
        (produce(gzip.compress(value, mtime=0), "Content-Encoding: gzip"), 1) for value in (b"one", b"two", b"six", b"ten")
    ],
    "two calls in turn": [
        step for pair in zip(same(b"one", b"two", b"six"), same(b"a", b"b", b"c", topic="u"), strict=True) for step in pair
    ],
    "a longer body than declared": [*same(b"one", b"two"), (produce(b"six") + b"and more", 1)],
    "asked to close": [*same(b"one", b"two"), (produce(b"six", "Connection: close"), 1)],
    "as HTTP/1.0": [(produce(b"one", "Connection: keep-alive").replace(b"/1.1", b"/1.0"), 1) for _ in range(3)],
    "with a key": same(b"one", b"two", b"six", query="?partition=0&key=k"),
    "with other keys": [
        step
        for key in (b"a", b"bb", b"a", b"user:7", b"%41", b"a+b", b"", b"x" * 300, b"null", b"z&partition=1", b"end")
        for step in same(b"of " + key[:9], query=f"?key={key.decode()}")
    ],
    "with other keys and a partition": [
        step for key in "abc" for step in same(b"one", b"two", query=f"?partition=0&key={key}&timeout_ms=5000")
    ],
    "with other headers": [(produce(b"one", f"Ayder-Header-A: {value}"), 1) for value in "aaaabb"],
    "with idempotency keys": [
        step
        for key, value in (
            ("a", b"1"),
            ("b", b"2"),
            ("b", b"2"),
            ("b", b"3"),
            ("c", b"4"),
            ("null", b"5"),
            ("a", b"1"),
            ("d%20", b"6"),
        )
        for step in same(value, query=f"?idempotency_key={key}")
    ],
    "with idempotency keys as headers": [
        (produce(value, f"Idempotency-Key: {key}", query="?key=k"), 1)
        for key, value in (
            ("a", b"1"),
            ("b", b"2"),
            ("b", b"2"),
            ("b", b"3"),
            ("undefined", b"5"),
            ("a a", b"1"),
            ("x" * 300, b"6"),
        )
    ],
    "with an idempotency key behind the length": [
        (b"Length: 3\r\nIdempotency-Key: %b\r\n".join(produce(b"one").split(b"Length: 3\r\n")) % key, 1)
        for key in (b"a", b"b", b"b", b"c")
    ],
    "with both kinds of idempotency keys": [
        (produce(b"one", f"Idempotency-Key: {key}", query=f"?idempotency_key={asked}"), 1) for key, asked in ("ax", "by", "az")
    ],
    "with escaped names of parameters": [
        *same(b"one", b"two", b"six", query="?%6Bey=a"),
        *same(b"one", b"one", b"one", query="?idempotency%5Fkey=a"),
        *same(b"one", b"two", b"six", query="?%6Bey=a&key=b"),
    ],
    "from a page whose address has a key": [
        (produce(b"one", "Referer: http://localhost/?key=a&idempotency_key=b", "Ayder-Header-A: b"), 1) for _ in range(3)
    ],
    "with two idempotency keys": [(produce(b"one", "Idempotency-Key: a", f"Idempotency-Key: {key}"), 1) for key in "bbcb"],
    "traced": [(produce(b"one", f"traceparent: 00-{number:032x}-{number:016x}-01", query="?key=k"), 1) for number in (1, 2, 3)],
    "with timing": same(b"one", b"two", b"six", query="?partition=0&timing=1"),
    "with a receipt": same(b"one", b"two", b"six", query="?partition=0&receipt=1&ack=all"),
    "acknowledged early": same(b"one", b"two", b"six", query="?partition=0&ack=leader"),
    "from a page of another origin": [(produce(value, f"Origin: {ORIGIN}"), 1) for value in (b"one", b"two", b"six")],
    "with headers and an idempotency key": [
        (produce(value, "Ayder-Header-A: b", "Idempotency-Key: once"), 1) for value in (b"one", b"one", b"two")
    ],
    "an unknown token": [*same(b"one", b"two"), (produce(b"six").replace(b"dev", b"vet"), 1), *same(b"ten", b"end")],
    "a topic that goes": [*same(b"one", b"two"), delete_topic, *same(b"six", b"ten")],
    "a topic made anew": [*same(b"one", b"two"), delete_topic, create_with_partitions, *same(b"six", b"ten")],
    "a topic with keys that is made anew": [
        *same(b"one", b"two", query="?key=a"),
        delete_topic,
        create_with_partitions,
        *same(b"six", b"ten", query="?key=b"),
    ],
    "no room for keys": [*same(b"one", b"two", query="?key=a"), refuse_writes, *same(b"six", b"ten", query="?key=b")],
    "a schema that comes": [*same(b"one", b"two"), check_values, *same(b"six", b'"ten"')],
    "no room on the disk": [*same(b"one", b"two"), refuse_writes, *same(b"six", b"ten")],
    "into a rocket topic": [create_rocket, *same(b"one", b"two", b"", b"six"), *same(b"ten", b"end", query="")],
    "into a rocket topic, with options": [
        create_rocket,
        *same(b"one", b"two", query="?epoch=eeeeeeeeeeeeeeee"),
        *same(b"one", b"two", query="?receipt=1"),
        *same(b"one", b"two", query="?key=a"),
        *same(b"one", b"two", query="?partition=9"),
    ],
    "into a rocket topic, in a pipeline": [
        create_rocket,
        *same(b"one", b"two"),
        (b"".join(produce(b"%03d" % n) for n in range(20)), 20),
        *same(b"end"),
    ],
    "a rocket topic that goes": [create_rocket, *same(b"one", b"two"), delete_topic, *same(b"six", b"ten")],
    "a rocket topic that gets a schema": [create_rocket, *same(b"one", b"two"), check_values, *same(b"six", b'"ten"')],
    "a rocket topic without room": [create_rocket, *same(b"one", b"two"), fill_memory, *same(b"six", b"ten")],
    "a server that stops": [*same(b"one", b"two"), begin_drain, *same(b"six")],
}


@pytest.mark.slow
@pytest.mark.parametrize("steps", CONVERSATIONS.values(), ids=CONVERSATIONS)
async def test_templates_make_no_difference(steps: list[tuple[bytes, int] | Act]) -> None:
    await compare(steps)
