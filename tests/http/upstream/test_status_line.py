"""A receiver's status line decides a delivery, whatever follows it."""

import contextlib

import pytest
import trio
import trio.testing

from ayder.http.upstream.connection import UpstreamError
from ayder.http.upstream.third_party import ThirdPartyClient
from ayder.http.upstream.trust import client_context

BUSY = b"HTTP/1.1 503 Busy\r\nRetry-After: 7\r\n"
UNUSUAL = {
    "repeated coding": BUSY + b"Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    "two codings": BUSY + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
    "identity coding": BUSY + b"Transfer-Encoding: identity\r\n\r\n",
    "two lengths": BUSY + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nx",
    "invalid name": BUSY + b"A b: \0\r\n\r\n",
    "incomplete head": BUSY + b"Content-Le",
    "long head": BUSY + b"A: " + b"a" * 300_000,
    "bare line feeds": b"HTTP/1.0 503\nretry-after:7\nnonsense\n\n",
    "empty lines first": b"\r\n\r\n\r\n" + BUSY + b"\r\n",
    "malformed interim response": b"HTTP/1.1 100 Continue\r\nnonsense\r\nRetry-After: 1\r\n\r\n" + BUSY + b"\r\n",
}


@pytest.fixture
def post(monkeypatch):
    """Post twice to a receiver in memory that sends ``response`` on each connection, in pieces of ``step`` bytes."""

    async def post(response, step, *, closes):
        async def respond(stream):
            with contextlib.suppress(trio.BrokenResourceError):
                await stream.receive_some()
                for start in range(0, len(response), step):
                    await stream.send_all(response[start : start + step])
                if closes:
                    await stream.aclose()

        async def connect(_host, _port):
            ours, theirs = trio.testing.lockstep_stream_pair()
            nursery.start_soon(respond, theirs)
            return Stream(ours, trio.socket.socket())

        monkeypatch.setattr(trio, "open_tcp_stream", connect)
        async with trio.open_nursery() as nursery:
            client = ThirdPartyClient("http://127.0.0.1", client_context, 1000)
            try:
                return [await client.post([], b"") for _ in range(2)]
            except UpstreamError as error:
                return error
            finally:
                nursery.cancel_scope.cancel()

    return post


class Stream:
    def __init__(self, stream, socket):
        self.send_all, self.receive_some, self.socket = stream.send_all, stream.receive_some, socket


@pytest.mark.sampled
@pytest.mark.parametrize("closes", [False, True])
@pytest.mark.parametrize("response", UNUSUAL.values(), ids=UNUSUAL)
async def test_the_status_and_retry_after_count(autojump_clock, post, response, closes):
    for step in (1 + len(response) // 200, len(response)):
        heads = await post(response, step, closes=closes)
        assert [(head.status_code, dict(head.headers)[b"retry-after"]) for head in heads] == [(503, b"7")] * 2


@pytest.mark.sampled
@pytest.mark.parametrize("closes", [False, True])
@pytest.mark.parametrize(
    "response", [b"HTTP/1.1 20", b"HTTP/1.1 2000 OK\r\n\r\n", b"HTTP/1.1 100 Continue\r\n\r\n", b"x\r\nHTTP/1.1 200 OK\r\n\r\n"]
)
async def test_a_response_without_a_final_status_line_fails(autojump_clock, post, response, closes):
    assert (await post(response, 1, closes=closes)).was_sent
