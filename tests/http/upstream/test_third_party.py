"""The h11 client against loopback servers that end their responses and connections in unusual ways."""

from __future__ import annotations

import contextlib

import pytest
import trio

from ayder.http.upstream import third_party
from ayder.http.upstream.connection import UpstreamError
from ayder.http.upstream.third_party import ThirdPartyClient
from ayder.http.upstream.trust import client_context

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
CLOSE = None


@contextlib.asynccontextmanager
async def scripted(*scripts):
    """Yield a client. Each script is for one connection: the responses to its requests, or ``CLOSE`` in place of one."""
    remaining = [list(script) for script in scripts]

    async def serve(stream):
        with contextlib.suppress(trio.BrokenResourceError):
            for response in remaining.pop(0):
                await stream.receive_some()
                if response is CLOSE:
                    return
                await stream.send_all(response.removesuffix(b"<close>"))
                if response.endswith(b"<close>"):
                    return
            await trio.sleep_forever()

    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    client = ThirdPartyClient(f"http://127.0.0.1:{listeners[0].socket.getsockname()[1]}", client_context, 60_000)
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, serve, listeners)
        with contextlib.closing(client):
            yield client
        nursery.cancel_scope.cancel()
    assert not remaining, "a connection was expected"


@pytest.mark.sampled
@pytest.mark.parametrize(
    "rest",
    [
        b"\r\n",
        b"Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n",
        b"Transfer-Encoding: chunked\r\n\r\nnot a chunk\r\n",
        b"Content-Length: 9\r\n\r\nok<close>",
        b"Content-Length: 1\r\n\r\ntoo long",
        b"Connection: close\r\nContent-Length: 0\r\n\r\n",
    ],
)
async def test_the_status_counts_however_the_body_ends(rest, monkeypatch):
    monkeypatch.setattr(third_party, "_DISCARD_S", 0.01)
    async with scripted([b"HTTP/1.1 202 Accepted\r\n" + rest], [OK]) as client:
        assert [(await client.post([], b"")).status_code for _ in range(2)] == [202, 200]


async def test_interim_responses_are_skipped_and_the_connection_is_reused(monkeypatch):
    monkeypatch.setattr(third_party, "_MAX_IDLE_S", 3600)
    async with scripted([b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\n\r\n" + OK, OK]) as client:
        assert [(await client.post([], b"")).status_code for _ in range(2)] == [200, 200]


@pytest.mark.parametrize("ending", [CLOSE, b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\n\r\n<close>"])
async def test_a_request_on_a_closing_connection_is_repeated(ending):
    async with scripted([OK, ending], [OK]) as client:
        assert [(await client.post([], b"")).status_code for _ in range(2)] == [200, 200]


@pytest.mark.parametrize("scripts", [([OK, CLOSE], [CLOSE]), ([OK, b"hidden\r\n\r\n"],)])
async def test_other_failures_are_not_repeated_or_quoted(scripts, monkeypatch):
    monkeypatch.setattr(third_party, "_MAX_IDLE_S", 3600)
    async with scripted(*scripts) as client:
        await client.post([], b"")
        with pytest.raises(UpstreamError) as raised:
            await client.post([], b"")
    assert raised.value.was_sent and "hidden" not in str(raised.value)


async def test_a_response_may_arrive_before_the_body_is_sent():
    async with scripted([b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n"], [OK]) as client:
        assert [(await client.post([], body)).status_code for body in (bytes(16 << 20), b"")] == [413, 200]
