"""The node's HTTP client: response framing, pipelining, and what a failure says about the request."""

from __future__ import annotations

import contextlib
import ssl

import pytest
import trio

from ayder.http.upstream.connection import UpstreamError
from ayder.http.upstream.pool import ConnectionPool
from ayder.runtime.poller import Poller
from tests.support.waiting import until

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n%d"
CLOSE = None


@contextlib.asynccontextmanager
async def server_that_sends(*replies):
    """Yield a pool and the reads of a server that answers each read with the next reply. ``CLOSE`` ends the connection."""
    script, reads = list(replies), []

    async def serve(stream):
        with contextlib.suppress(trio.BrokenResourceError):
            async for data in stream:
                reads.append(bytes(data))
                await stream.send_all(script.pop(0))
                if script and script[0] is CLOSE:
                    script.pop(0)
                    return

    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, serve, [listener])
        nursery.start_soon((poller := Poller()).run)
        pool = ConnectionPool(
            f"http://127.0.0.1:{listener.socket.getsockname()[1]}", ssl.create_default_context, poller, max_idle_s=600
        )
        with contextlib.closing(pool):
            yield pool, reads
        nursery.cancel_scope.cancel()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("replies", "body", "kept"),
    [
        ([OK % 7], b"7", 1),
        ([b"HTTP/1.1 100 Continue\r\nX: y\r\n\r\n" + OK % 7], b"7", 1),
        ([b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n"], b"ab", 1),
        ([b"HTTP/1.0 200 OK\r\n\r\nto the end", CLOSE], b"to the end", 0),
        ([b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n" + b"x" * 50], b"x" * 10, 0),
        ([OK % 7 + OK % 8], b"7", 0),
    ],
    ids=["sized", "interim", "chunked", "until closed", "too long", "unrequested second response"],
)
async def test_a_connection_is_kept_only_after_exactly_one_complete_response(replies, body, kept):
    async with server_that_sends(*replies) as (pool, _):
        response = await pool.request("POST", b"/", [], b"", max_body=10)
        assert (response.status, response.body, len(pool)) == (200, body, kept)
        assert b"x" not in dict(response.headers)


async def test_endless_headers_and_line_breaks_are_rejected():
    async with server_that_sends(b"HTTP/1.1 200 OK\r\nX: " + b"y" * (1 << 20)) as (pool, reads):
        with pytest.raises(ValueError, match="line break"):
            await pool.request("POST", b"/", [(b"a", b"b\r\nc: d")], b"", max_body=10)
        with pytest.raises(UpstreamError, match="too large"):
            await pool.request("POST", b"/", [], b"", max_body=10)
        assert len(reads) == 1


@pytest.mark.parametrize(
    ("replies", "outcomes"),
    [
        ([OK % 1 + OK % 2 + OK % 3], [b"1", b"2", b"3"]),
        ([OK % 1, CLOSE], [b"1", "unknown", "unknown"]),
        ([OK % 1 + b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 1\r\n\r\n", CLOSE], [b"1", "unknown", "unknown"]),
        ([OK % 1 + b"HTTP/1.1 431 x\r\nConnection: close\r\nContent-Length: 1\r\n\r\n2", CLOSE], [b"1", b"2", "not processed"]),
    ],
)
async def test_pipelined_requests_are_sent_together_and_get_their_own_outcomes(replies, outcomes):
    async with server_that_sends(OK % 0, *replies) as (pool, reads):
        head = pool.head("POST", b"/", b"", 0)
        assert pool.pipeline(head, b"", 10) is None, "no connection is idle"
        await pool.request("POST", b"/", [], b"", max_body=10)
        exchanges = [pool.pipeline(head, b"", 10) for _ in range(3)]
        await until(lambda: all(one.is_complete or one.error for one in exchanges))
        assert reads[1:] == [head * 3]
        assert [one.take() or ("unknown" if one.error.was_sent else "not processed") for one in exchanges] == outcomes
