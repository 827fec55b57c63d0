"""Forwarding from a follower to the leader, and the errors returned when forwarding fails."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from ayder.config.loading import load_config
from ayder.http.messages import Request
from ayder.http.middleware import forwarding
from ayder.http.middleware.forwarding import Forwarder
from ayder.model.errors import AyderError, ErrorCode
from tests.support.three_nodes import name_of, three_nodes

PRODUCE = "/broker/topics/t/produce?partition=0"


async def test_a_follower_relays_the_response_of_the_leader() -> None:
    async with three_nodes() as cluster:
        follower = cluster.followers[0]
        assert (await follower.call("POST", PRODUCE, b"x")).status == 307
        headers = {b"ayder-header-source": b"web", b"idempotency-key": b"k"}
        first = await follower.call("POST", PRODUCE + "&forward=1&receipt=1", b"value", headers=headers, ok=200)
        assert (first.json()["offset"], first.json()["ack"]["voters"]) == (0, 3)
        again = (await follower.call("POST", PRODUCE + "&forward=1", b"value", headers=headers, ok=200)).json()
        assert again["duplicate"] is True
        page = await follower.get("/broker/topics/t/0/records?forward=1")
        assert [message["value"] for message in page["messages"]] == ["value"]
        assert page["messages"][0]["headers"] == {"source": "web"}
        missing = await follower.call("GET", "/broker/topics/none/0/records?forward=1")
        assert (missing.status, missing.json()["error"]) == (404, "topic_not_found")
        names = [name for name in first.headers if name in (b"ayder-node", b"date", b"content-length", b"connection")]
        assert names == [], "this node's own server says these"


async def test_forwarding_can_be_enabled_by_configuration_and_declined_by_a_request() -> None:
    async with three_nodes(cluster__forward=True) as cluster:
        follower = cluster.followers[0]
        assert (await follower.call("POST", PRODUCE, b"x")).status == 200
        assert (await follower.call("POST", PRODUCE + "&redirect=1", b"x")).status == 307
        assert (await follower.call("POST", PRODUCE + "&forward=0", b"x")).status == 307
        marked = await follower.call("POST", PRODUCE, b"x", headers={b"ayder-forwarded-by": b"n9"})
        assert marked.status == 307, "who was asked by a node answers by itself"
        tail = await follower.call("GET", "/broker/topics/t/0/records", headers={b"accept": b"text/event-stream"})
        assert (tail.status, tail.json()["error"]) == (503, "not_leader")
        token = await follower.call("POST", PRODUCE, b"x", headers={b"authorization": b"Bearer wrong"})
        assert token.status == 401
        assert name_of(follower) != name_of(cluster.leader)


def request(method: str = "POST", query: bytes = b"") -> Request:
    return Request(method, b"/x", query, {b"te": b"x", b"origin": b"http://o", b"accept": b"*/*"}, b"body")


def forwarder() -> Forwarder:
    return Forwarder(load_config({"storage.log": "memory", "http.default_produce_timeout_ms": "200"}, {}, None))


async def failing(method: str, serve: object, query: bytes = b"") -> AyderError:
    """Return the error of a request forwarded to a leader that treats its connection in the given way."""
    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, serve, [listener])  # type: ignore[arg-type]
        port = listener.socket.getsockname()[1]
        with pytest.raises(AyderError) as raised:
            await forwarder().call(request(method, query), f"http://127.0.0.1:{port}")
        nursery.cancel_scope.cancel()
    return raised.value


async def hang_up(stream: trio.SocketStream) -> None:
    await stream.receive_some(65536)
    await stream.aclose()


async def say_rubbish(stream: trio.SocketStream) -> None:
    await stream.receive_some(65536)
    await stream.send_all(b"rubbish\r\n\r\n")
    await stream.aclose()


async def stop_in_the_middle(stream: trio.SocketStream) -> None:
    await stream.receive_some(65536)
    await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf")
    await stream.aclose()


async def say_too_much(stream: trio.SocketStream) -> None:
    await stream.receive_some(65536)
    await stream.send_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n64\r\n" + b"x" * 100 + b"\r\n0\r\n\r\n")
    await stream.aclose()


@pytest.mark.parametrize("serve", [hang_up, say_rubbish, stop_in_the_middle, say_too_much])
async def test_a_malformed_leader_response_leaves_the_write_outcome_unknown(
    serve: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "MAX_RESPONSE_BYTES", 50)
    assert (await failing("POST", serve)).code is ErrorCode.COMMIT_TIMEOUT
    assert (await failing("GET", serve)).code is ErrorCode.NO_QUORUM


async def test_the_size_limit_does_not_apply_to_pages_and_receives(monkeypatch: pytest.MonkeyPatch) -> None:
    """JSON escapes can make a page six times as large as its ``max_bytes``."""
    monkeypatch.setattr(forwarding, "MAX_RESPONSE_BYTES", 1000)
    async with three_nodes(cluster__forward=True) as cluster:
        follower = cluster.followers[0]
        await follower.call("POST", PRODUCE, bytes(500), ok=200)
        page = await follower.get("/broker/topics/t/0/records")
        received = await follower.post("/broker/queue/t/g/receive")
        assert page["messages"][0]["value"] == received["messages"][0]["value"] == "\0" * 500


async def say_that_another_leads(stream: trio.SocketStream) -> None:
    await stream.receive_some(65536)
    body = b'{"ok":false,"error":"redirect_to_leader","message":"another node leads; ask it"}'
    await stream.send_all(b"HTTP/1.1 307 Temporary Redirect\r\nContent-Length: %d\r\n\r\n" % len(body) + body)
    await stream.aclose()


async def test_a_write_forwarded_to_a_former_leader_is_reported_as_not_applied() -> None:
    """The forwarder does not follow redirects. It waits until this node knows the new leader and retries there."""
    error = await failing("POST", say_that_another_leads)
    assert error.code is ErrorCode.NO_QUORUM and error.details["leader_url"]


async def test_a_write_to_an_unreachable_leader_is_reported_as_not_applied() -> None:
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listener.socket.getsockname()[1]
    await listener.aclose()
    calls = forwarder()
    with pytest.raises(AyderError) as raised:
        await calls.call(request(), f"http://127.0.0.1:{port}")
    assert raised.value.code is ErrorCode.NO_QUORUM and calls.calls == 0


async def test_a_silent_leader_is_awaited_until_the_timeout_of_the_request(
    autojump_clock: trio.testing.MockClock,
) -> None:
    calls, begun = forwarder(), trio.current_time()
    silent = trio.testing.memory_stream_pair()[0]

    @forwarding.asynccontextmanager  # type: ignore[attr-defined]
    async def connected(_url: str, _config: object):  # type: ignore[no-untyped-def]
        yield silent

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(forwarding, "_connected", connected)
        with pytest.raises(AyderError) as raised:
            await calls.call(request(query=b"timeout_ms=3000&wait_ms=500"), "http://leader")
    assert raised.value.code is ErrorCode.COMMIT_TIMEOUT and "timeout_ms" in str(raised.value)
    assert trio.current_time() - begun == pytest.approx(4.5)


async def test_concurrent_forwarded_requests_are_limited() -> None:
    calls = forwarder()
    calls.calls = forwarding.MAX_FORWARDED_REQUESTS
    with pytest.raises(AyderError) as raised:
        await calls.call(request(), "http://127.0.0.1:1")
    assert raised.value.code is ErrorCode.OVERLOADED


def test_hop_by_hop_headers_are_not_forwarded() -> None:
    head, data, _ = forwarder()._events(request(query=b"a=1&b=%20"), "http://127.0.0.1:8001")
    names = [name for name, _ in head.headers]  # type: ignore[attr-defined]
    assert sorted(names) == [b"accept", b"ayder-forwarded-by", b"connection", b"content-length", b"host", b"via"]
    assert head.target == b"/x?a=1&b=%20" and data.data == b"body"  # type: ignore[attr-defined]


def test_headers_named_in_connection_are_dropped_and_via_is_extended() -> None:
    asked = request()
    asked.headers |= {b"connection": b"close, X-Hop ,te", b"x-hop": b"1", b"x-end": b"2", b"via": b"1.1 edge"}
    head, *_ = forwarder()._events(asked, "http://127.0.0.1:8001")
    sent = dict(head.headers)  # type: ignore[attr-defined]
    assert b"x-hop" not in sent and (sent[b"x-end"], sent[b"connection"]) == (b"2", b"close")
    assert sent[b"via"].startswith(b"1.1 edge, 1.1 ")


async def test_a_forwarded_head_request_reports_the_content_length() -> None:
    async with three_nodes() as cluster:
        follower = cluster.followers[0]
        await follower.call("POST", PRODUCE + "&forward=1", b"value", ok=200)
        page = "/broker/topics/t/0/records"
        port = follower.node.config.http.port

        async def length(method: bytes) -> bytes:
            stream = await trio.open_tcp_stream("127.0.0.1", port)
            async with stream:
                head = b"%b %b?forward=1 HTTP/1.1\r\nHost: 127.0.0.1:%d\r\nAuthorization: Bearer dev\r\nConnection: close\r\n\r\n"
                await stream.send_all(head % (method, page.encode(), port))
                said = b"".join([bytes(piece) async for piece in stream])
            lines, _, body = said.lower().partition(b"\r\n\r\n")
            assert bool(body) is (method == b"GET")
            (found,) = [line for line in lines.split(b"\r\n") if line.startswith(b"content-length")]
            return found

        assert await length(b"HEAD") == await length(b"GET") != b"content-length: 0"


async def test_a_redirect_does_not_make_clients_wait() -> None:
    async with three_nodes() as cluster:
        answer = await cluster.followers[0].call("POST", PRODUCE, b"x")
        assert answer.status == 307 and b"retry-after" not in answer.headers and b"location" in answer.headers
