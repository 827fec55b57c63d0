"""The ASGI application called directly, without a server: statuses, bodies, streams and start-up failures."""

import contextlib
import gzip
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import trio
from hypercorn.utils import LifespanFailureError

from ayder.config.settings import HttpConfig
from ayder.http import asgi
from ayder.http.connection.asgi_requests import handle_request
from ayder.http.connection.server_state import ServerState
from ayder.http.messages import Application, ChunkSender, Response
from tests.http.toy import Toy
from tests.support import in_process


async def call(
    application: Application, scope: dict[str, Any], *messages: dict[str, Any], **settings: Any
) -> list[dict[str, Any]]:
    """Run one request; after ``messages`` the client stays connected and silent."""
    server = ServerState(application, HttpConfig(**settings))
    sent: list[dict[str, Any]] = []
    waiting = list(messages)

    async def receive() -> dict[str, Any]:
        if not waiting:
            await trio.sleep_forever()
        return waiting.pop(0)

    async def send(message: dict[str, Any]) -> None:
        await trio.lowlevel.checkpoint()
        sent.append(message)

    base = {
        "type": "http",
        "method": "GET",
        "path": "/",
        "raw_path": b"/",
        "query_string": b"",
        "headers": [],
        "http_version": "2",
    }
    await handle_request(server, base | {"client": ("192.0.2.1", 1)} | scope, receive, send)
    assert server.bodies.held == 0
    return sent


def body(piece: bytes, *, more: bool = False) -> dict[str, Any]:
    return {"type": "http.request", "body": piece, "more_body": more}


@pytest.mark.parametrize(
    ("scope", "status"),
    [
        ({"raw_path": b"/" + b"a" * 8192}, 414),
        ({"headers": [(b"x", b"y")] * 65}, 431),
        ({"headers": [(b"x", b"y" * 17000)]}, 431),
        ({"headers": [(b"content-length", b"1"), (b"content-length", b"1")]}, 400),
        ({"headers": [(b"content-length", b"1"), (b"transfer-encoding", b"chunked")]}, 400),
        ({"headers": [(b"transfer-encoding", b"gzip, chunked")]}, 400),
        ({"headers": [(b"content-length", b"1_0")]}, 400),
        ({"headers": [(b"content-length", b"1001")]}, 413),
        ({"raw_path": b"/bug"}, 500),
        ({"raw_path": b"/bug-in-open"}, 500),
        ({"raw_path": b"/split"}, 500),
        ({"raw_path": b"/resolved"}, 200),
    ],
)
async def test_asgi_statuses(scope: dict[str, Any], status: int) -> None:
    sent = await call(Toy(), scope, body(b""))
    assert sent[0]["status"] == status
    assert [message["type"] for message in sent] == ["http.response.start", "http.response.body"]


async def test_asgi_sends_a_large_body_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ayder.http.connection.asgi_requests._PART_BYTES", 2)
    sent = await call(Toy(), {"method": "POST"}, body(b"abcd"))
    assert [(message["body"], message["more_body"]) for message in sent[1:]] == [(b"ab", True), (b"cd", False)]


async def test_asgi_body_is_joined_and_limited() -> None:
    application = Toy()
    sent = await call(application, {"method": "POST"}, body(b"a", more=True), body(b"b"))
    assert sent[1]["body"] == b"ab"
    sent = await call(application, {"method": "POST"}, *[body(b"x" * 400, more=True)] * 3)
    assert sent[0]["status"] == 413


async def test_asgi_bodies_are_decompressed_by_the_node() -> None:
    lines = b'{"n":1}\n{"n":2}\n'
    async with in_process.running() as node:
        for coding, status in ((b"gzip", 200), (b"br", 415)):
            fields = [(b"host", b"localhost"), (b"authorization", b"Bearer dev"), (b"content-encoding", coding)]
            scope = {"method": "POST", "raw_path": b"/broker/topics/t/produce-ndjson", "headers": fields}
            packed = gzip.compress(lines)
            sent = await call(node.application, scope, body(packed[:9], more=True), body(packed[9:]))
            assert sent[0]["status"] == status, sent
        assert sum(one["high_watermark"] for one in (await node.get("/broker/topics/t"))["partitions"]) == 2


async def test_asgi_body_has_a_deadline(autojump_clock: trio.testing.MockClock) -> None:
    sent = await call(Toy(), {"method": "POST"}, body(b"a", more=True))
    assert sent[0]["status"] == 408
    assert 5 <= trio.current_time() <= 6


async def test_asgi_deferred_response_and_disconnect(autojump_clock: trio.testing.MockClock) -> None:
    application = Toy()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call, application, {"method": "POST", "raw_path": b"/later"}, body(b""))
        await trio.sleep(1)
        application.deferred[0].resolve(Response(200, b"done"))
    await call(application, {"method": "POST", "raw_path": b"/later"}, body(b""), {"type": "http.disconnect"})
    assert application.deferred[1].abandoned


async def test_asgi_stream_ends_when_the_client_disconnects(autojump_clock: trio.testing.MockClock) -> None:
    application = Toy()

    async def stream(send: ChunkSender) -> None:
        while True:
            await send(b"tick")
            await trio.sleep(1)

    application.stream = stream
    sent = await call(application, {"raw_path": b"/stream"}, body(b""), {"type": "http.disconnect"})
    assert all(message.get("more_body", True) for message in sent)


async def test_a_startup_failure_fails_the_lifespan(caplog: pytest.LogCaptureFixture) -> None:
    @contextlib.asynccontextmanager
    async def broken() -> AsyncIterator[Any]:
        raise RuntimeError("the data directory is locked")
        yield

    async def receive() -> dict[str, Any]:
        return {"type": "lifespan.startup"}

    async def send(message: dict[str, Any]) -> None:
        raise AssertionError(message)

    with pytest.raises(LifespanFailureError, match="locked"):
        await asgi.AsgiLaunch(broken)({"type": "lifespan"}, receive, send)


async def test_startup_reports_where_to_find_the_token_when_none_is_configured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("AYDER_STORAGE__DATA_DIR", str(tmp_path))
    monkeypatch.setattr(logging.getLogger(), "handlers", [])  # the ASGI launcher installs its own
    async with asgi._open_real_node():
        token = (tmp_path / "token").read_text().strip()
    output = capfd.readouterr().err
    assert str(tmp_path / "token") in output and token not in output
