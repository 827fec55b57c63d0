"""Calls of any kind over a front process: what a client reads is what it reads from the node alone, byte for byte."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

from ayder.config.settings import HttpConfig
from ayder.http.connection.listener import HttpServer
from ayder.http.messages import ChunkSender, Response
from tests.http.corpus import CASES, Case
from tests.http.sockets import GET, PATIENCE_S, connect, request
from tests.http.test_fronts import with_fronts
from tests.http.test_repeated_requests import AUTH, VARYING, Act, begin_drain, converse, produce
from tests.http.toy import Toy
from tests.support.in_process import scoped_tokens


def ask(line: str, body: bytes = b"", *lines: str) -> tuple[bytes, int]:
    """One request, and how many answers it has."""
    length = [f"Content-Length: {len(body)}"] if body or line.startswith(("POST", "PUT")) else []
    return "\r\n".join([f"{line} HTTP/1.1", "Host: localhost", AUTH, *lines, *length, "", ""]).encode() + body, 1


def together(*steps: tuple[bytes, int]) -> tuple[bytes, int]:
    """Requests in one piece."""
    return b"".join(sent for sent, _ in steps), sum(answers for _, answers in steps)


GET_K = ask("GET /kv/n/k")
PUT_K = ask("PUT /kv/n/k", b"one")
PAGE = ask("GET /broker/topics/t/0/records?offset=0")
RECORD = (produce(b'{"a":1}'), 1)
RECEIVE = ask("POST /broker/queue/t/g/receive?limit=1")

CONVERSATIONS: dict[str, list[tuple[bytes, int] | Act]] = {
    "a key": [PUT_K, GET_K, ask("PUT /kv/n/a/b?if_absent=1", b"two"), ask("GET /kv/n/a/b"), ask("DELETE /kv/n/k"), GET_K],
    "short paths": [
        PUT_K, ask("PUT /kv/m/j", b"two"), ask("GET /kv/n"), ask("GET /kv/m"), ask("GET /kv"), ask("GET /streams")
    ],
    "a key that is not there": [GET_K, GET_K, ask("GET /kv/n/"), ask("GET /kv//k"), ask("GET /kv/n/%6b"), ask("GET /kv/n/k?x=1")],
    "conditions": [PUT_K, ask("PUT /kv/n/k", b"two", "If-None-Match: *"), ask("PUT /kv/n/k", b"two", 'If-Match: "9"'), GET_K],
    "pages": [RECORD, RECORD, PAGE, ask("GET /broker/topics/t/0/records?offset=1"), PAGE, ask("GET /broker/consume/t/g/0")],
    "a page and its commit": [
        RECORD,
        ask("GET /broker/consume/t/g/0"),
        ask("POST /broker/commit", b'{"topic":"t","group":"g","partition":0,"offset":0}'),
        ask("GET /broker/consume/t/g/0"),
    ],
    "two calls in turn": [RECORD, GET_K, RECORD, PUT_K, RECORD, GET_K, RECORD],
    "a worker": [RECORD, RECORD, RECEIVE, RECEIVE, RECEIVE, ask("POST /broker/queue/t/g/ack", b'{"receipts":["0"]}')],
    "HEAD": [PUT_K, GET_K, (ask("HEAD /kv/n/k")[0], 0)],
    "methods and paths that are not there": [
        PUT_K, ask("PATCH /kv/n/k", b"x"), ask("GET /nowhere"), ask("DELETE /health"), ask("OPTIONS /kv/n/k"), GET_K
    ],
    "without a token": [GET_K, (GET_K[0].replace(b"Authorization", b"X"), 1), (GET_K[0].replace(b"dev", b"vet"), 1), GET_K],
    "headers that are asked for": [
        PUT_K, ask("GET /kv/n/k?timing=1"), ask("GET /kv/n/k", b"", "Origin: https://app.example"), ask("GET /kv/n/k?timing=1")
    ],
    "a value that is too large": [PUT_K, GET_K, ask("PUT /kv/n/k?ttl_ms=x", b"x"), ask("PUT /kv/n/k", b"x" * 60_000), GET_K],
    "a long value, in pieces": [PUT_K, GET_K, ask("PUT /kv/n/k", b"x" * 300_000), GET_K, PUT_K, GET_K],
    "in a pipeline": [PUT_K, GET_K, together(GET_K, PUT_K, GET_K), GET_K, together(*[GET_K] * 30), GET_K],
    "in pieces": [PUT_K, GET_K, (PUT_K[0][:30], 0), (PUT_K[0][30:-1], 0), (PUT_K[0][-1:], 1), GET_K],
    "behind an empty line": [PUT_K, GET_K, (b"\r\n" + GET_K[0], 1), (GET_K[0] + b"\r\n", 1), GET_K],
    "asked to close": [PUT_K, GET_K, ask("GET /kv/n/k", b"", "Connection: close")],
    "HTTP/1.0": [PUT_K, GET_K, (GET_K[0].replace(b"HTTP/1.1", b"HTTP/1.0"), 1)],
    "HTTP/1.0, kept open": [PUT_K, *[(ask("GET /kv/n/k", b"", "Connection: keep-alive")[0].replace(b"/1.1", b"/1.0"), 1)] * 3],
    "a chunked body": [
        PUT_K,
        GET_K,
        (PUT_K[0].replace(b"Content-Length: 3\r\n\r\none", b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n"), 1),
        GET_K,
    ],
    "a wait for a record": [RECORD, PAGE, ask("GET /broker/topics/t/0/records?offset=1&wait_ms=20"), PAGE],
    "a server that stops": [PUT_K, GET_K, begin_drain, GET_K],
    "records for a server that stops": [RECORD, RECORD, RECORD, begin_drain, RECORD],
    "a page in lines": [RECORD, PAGE, ask("GET /broker/topics/t/0/records?offset=0", b"", "Accept: application/x-ndjson")],
}  # fmt: skip


@pytest.mark.parametrize("name", CONVERSATIONS)
async def test_a_client_notices_no_difference(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ayder.http.connection.http1.STAY_SECONDS", 0.0)
    lent: list[int] = []
    assert await converse(CONVERSATIONS[name], partial(with_fronts, lent)) == await converse(CONVERSATIONS[name])
    assert 1 in lent, "or nothing was tested"


async def test_more_heads_than_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ayder.http.fronts.relay._MOST_HEADS", 3)
    monkeypatch.setattr("ayder.http.fronts.relay._MOST_PARSED", 4)
    monkeypatch.setattr("ayder.http.fronts.lent_requests._MOST_MEMOS", 2)
    steps = [PUT_K, GET_K, *[ask(f"GET /kv/n/{n % 3}", b"", f"X-{n % 5}: y", f"Accept: a/{n % 4}") for n in range(20)], GET_K]
    lent: list[int] = []
    assert await converse(steps, partial(with_fronts, lent)) == await converse(steps)
    assert lent[-1] == 1


async def test_the_limits_of_a_token_are_counted_and_told() -> None:
    tokens = scoped_tokens() + "\ndaily = 4"
    steps = [PUT_K, *[GET_K] * 5]
    lent: list[int] = []
    over_a_front = await converse(steps, partial(with_fronts, lent), tokens)
    assert over_a_front == await converse(steps, toml=tokens)
    assert b" 429 " in over_a_front[0] and b"x-ratelimit-remaining: 1" in over_a_front[0] and 1 in lent


async def test_anonymous_scopes_apply_behind_a_frontend() -> None:
    toml = '[auth]\nanonymous_scopes = ["kv:n", "produce:t"]\n' + scoped_tokens()
    asked = [PUT_K, GET_K, GET_K, *[RECORD] * 4, ask("GET /kv/m/k")]
    steps = [(sent.replace(b"Authorization", b"X"), answers) for sent, answers in asked]
    lent: list[int] = []
    over_a_front = await converse(steps, partial(with_fronts, lent), toml)
    assert over_a_front == await converse(steps, toml=toml)
    assert (over_a_front[0].count(b"HTTP/1.1 200 "), over_a_front[0].count(b"HTTP/1.1 401 ")) == (7, 1) and 1 in lent


async def found_later() -> Response:
    await trio.sleep(0.002)
    return Response(200, b"found")


async def pieces(send: ChunkSender) -> None:
    for piece in (b"one", b"two"):
        await send(piece)


async def after_two_calls(raw: bytes, *, with_a_front: bool) -> tuple[bytes, int, bool]:
    """What a client reads that sends ``raw`` after two calls, how many requests the application answered, and whether a front
    had this client."""
    toy, lent = Toy(), list[int]()
    toy.work, toy.stream = found_later, pieces
    async with trio.open_nursery() as nursery:
        server = HttpServer(toy, HttpConfig(port=0))
        await nursery.start(server.serve)
        after_step = with_fronts(lent, server, nursery) if with_a_front else None
        received = b""
        async with await connect(server) as stream:
            await trio.testing.wait_all_tasks_blocked()
            for sent in (GET, GET, raw):
                await stream.send_all(sent)
                if after_step is not None:
                    await trio.testing.wait_all_tasks_blocked(0.001)
                    await after_step(Any, server)
            await trio.testing.wait_all_tasks_blocked(0.002)
            await stream.send_eof()
            with trio.fail_after(PATIENCE_S):
                async for data in stream:
                    received += data
        nursery.cancel_scope.cancel()
    return VARYING.sub(b"*", received), len(toy.seen), 1 in lent[:2]


PATHS = ("large", "stream", "bye", "none", "split", "bug", "bug-in-open", "forbidden", "resolved", "work")


@pytest.mark.parametrize("path", PATHS)
async def test_answers_of_every_kind_are_the_same(path: str) -> None:
    """Streams, the last answer of a connection and what is too large for a front come from the node, once."""
    raw = request(f"/{path}") + GET
    for sent in (request(f"/{path}"), request(f"/{path}", "POST", b"x" * 999), raw):
        received, seen, _ = await after_two_calls(sent, with_a_front=False)
        assert await after_two_calls(sent, with_a_front=True) == (received, seen, True)


@pytest.mark.parametrize("case", CASES, ids=[case.name for case in CASES])
async def test_strange_bytes_mean_the_same(case: Case) -> None:
    received, seen, _ = await after_two_calls(case.raw, with_a_front=False)
    assert await after_two_calls(case.raw, with_a_front=True) == (received, seen, True)
