"""HTTP for async code, by httpx2: connections, TLS, and what an error says about the request.

Owns: the connections. Must not know: ayder's rules.

The transport of httpx2 is used without its client, which would follow redirects, keep cookies, read proxies from the environment
and write each URL into the log.
"""

from __future__ import annotations

import ssl

import httpx2

from ayder.client.plans import Broken, Exchange, Reply, Unreachable

__all__ = ["AsyncTransport"]

_LIMITS = httpx2.Limits(max_connections=100, max_keepalive_connections=20, keepalive_expiry=20.0)
"""A node closes connections that are silent for 30 s."""
_NOT_SENT = (httpx2.ConnectError, httpx2.ConnectTimeout, httpx2.PoolTimeout, httpx2.UnsupportedProtocol, httpx2.ProxyError)


class AsyncTransport:
    """For the tasks of one event loop of Trio or asyncio."""

    def __init__(self, verify: ssl.SSLContext | bool) -> None:
        self._http = httpx2.AsyncHTTPTransport(verify=verify, limits=_LIMITS)

    async def exchange(self, exchange: Exchange) -> Reply:
        """Raises ``Unreachable`` or ``Broken``."""
        try:
            answer = await self._http.handle_async_request(_request(exchange))
            try:
                return _reply(answer, await answer.aread())
            finally:
                await answer.aclose()
        except httpx2.LocalProtocolError as error:
            raise ValueError(str(error)) from None
        except httpx2.TransportError as error:
            raise _meaning(error) from None

    async def close(self) -> None:
        """Close all connections."""
        await self._http.aclose()


def _request(exchange: Exchange) -> httpx2.Request:
    connect, silence = exchange.connect_s, exchange.silence_s
    limits = {"connect": connect, "read": silence, "write": silence, "pool": silence}
    headers = [(name.encode(), value.encode()) for name, value in exchange.headers.items()]
    body = exchange.body if exchange.body or exchange.method in ("POST", "PUT") else None
    return httpx2.Request(exchange.method, exchange.url, headers=headers, content=body, extensions={"timeout": limits})


def _reply(answer: httpx2.Response, body: bytes) -> Reply:
    headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in answer.headers.raw}
    return Reply(answer.status_code, headers, body)


def _reason(error: BaseException | None) -> str:
    """What it says, or the first of its causes that says something: under Trio, why a certificate was refused."""
    while error is not None and not str(error):
        error = error.__cause__ or error.__context__
    return str(error or "")


def _meaning(error: httpx2.TransportError) -> Unreachable | Broken:
    text = _reason(error) or type(error).__name__
    if isinstance(error, _NOT_SENT):
        return Unreachable(text)
    return Broken(text, silent=isinstance(error, httpx2.TimeoutException))
