"""Forwarding to a leader over TLS: the follower trusts its cluster's CAs and reports an untrusted certificate.

The tests stop the clock, because a busy machine can exceed the time allowed for connecting.
"""

from __future__ import annotations

import ssl
from functools import partial
from pathlib import Path

import pytest
import trio
import trustme

from ayder.config.loading import load_config
from ayder.http.execution.awaiting import response_of
from ayder.http.messages import Request, Response
from ayder.http.middleware.forwarding import Forwarder
from ayder.http.router import Match, Route
from ayder.model.errors import AyderError, ErrorCode
from ayder.runtime.poller import Poller

AUTHORITY = trustme.CA()
HOST = "127.0.0.1"


async def answer(stream: trio.SSLStream[trio.SocketStream]) -> None:
    try:
        await stream.receive_some(65536)
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
        await stream.aclose()
    except trio.BrokenResourceError:
        pass  # the client did not trust the certificate


async def ask(settings: dict[str, str]) -> int:
    """Return the status of a request forwarded to a leader whose certificate is signed by ``AUTHORITY``."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    AUTHORITY.issue_cert(HOST).configure_cert(context)
    config = load_config({"storage.log": "memory", "http.default_produce_timeout_ms": "5000", **settings}, {}, None)
    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host=HOST)
        url = f"https://{HOST}:{listener.socket.getsockname()[1]}"
        nursery.start_soon(partial(trio.serve_listeners, answer, [trio.SSLListener(listener, context)]))
        forwarder = Forwarder(config, poller := Poller())
        nursery.start_soon(poller.run)
        nursery.start_soon(forwarder.run)
        try:
            route = Match(Route("GET", "/x", lambda *_: Response(200), None), ())
            response = await response_of(forwarder.forward(Request("GET", b"/x", b"", {}, route=route), url))
        finally:
            nursery.cancel_scope.cancel()
    return response.status


@pytest.mark.sampled
@pytest.mark.parametrize("setting", ["cluster.tls_ca", "http.tls_certificate"])
async def test_the_cluster_ca_is_trusted(setting: str, tmp_path: Path, mock_clock) -> None:
    file = tmp_path / "trusted.pem"
    AUTHORITY.cert_pem.write_to_path(file)
    others = ("http.tls_key",) if setting.startswith("http") else ("cluster.tls_certificate", "cluster.tls_key")
    assert await ask({setting: str(file), **dict.fromkeys(others, str(file))}) == 200


@pytest.mark.slow
async def test_an_untrusted_ca_is_reported_as_the_reason(mock_clock) -> None:
    with pytest.raises((AyderError, ExceptionGroup)) as raised:
        await ask({})
    error = raised.value.exceptions[0] if isinstance(raised.value, ExceptionGroup) else raised.value
    assert isinstance(error, AyderError) and error.code is ErrorCode.NO_QUORUM
    assert "could not forward the request to the leader (this node does not trust its certificate: " in error.message


@pytest.mark.slow
async def test_the_context_is_built_once_and_again_after_a_rotation(tmp_path, monkeypatch, mock_clock):
    file = tmp_path / "trusted.pem"
    settings = dict.fromkeys(("http.tls_certificate", "http.tls_key"), str(file))
    purposes, create = [], ssl.create_default_context
    monkeypatch.setattr(ssl, "create_default_context", lambda *purpose: purposes.append(purpose) or create(*purpose))
    trustme.CA().cert_pem.write_to_path(file)
    with pytest.raises((AyderError, ExceptionGroup)):
        await ask(settings)
    AUTHORITY.cert_pem.write_to_path(tmp_path / "new.pem")
    (tmp_path / "new.pem").replace(file)
    assert [await ask(settings) for _ in range(3)] == [200] * 3
    assert purposes.count(()) == 2, "one client context for each version of the file"
