"""Helpers for comparing a server that uses head templates and the access cache with one that does not."""

from __future__ import annotations

from typing import Any

import trio

from ayder.http.connection.head_templates import HeadTemplates
from ayder.http.connection.http1 import Connection
from ayder.http.connection.server_state import ServerState
from tests.http.toy import MemoryTransport, Seen, read_answers


class NoTemplates(HeadTemplates):
    """Never learns, so every request goes through the strict parser and all checks."""

    def learn(self, *_arguments: Any, **_options: Any) -> None:
        pass


class EagerTemplates(HeadTemplates):
    """Learns from the first head of each kind, so that short tests use templates."""

    def learn(self, *arguments: Any, **options: Any) -> None:
        self.tick()
        for _ in range(2):
            super().learn(*arguments, **options)


class MemoryClient:
    """A client without a socket. It reconnects when the server closes the connection."""

    def __init__(self, server: ServerState) -> None:
        self._server = server
        self._connect()

    def _connect(self) -> None:
        self._transport = MemoryTransport()
        self._connection = Connection(self._server, self._transport, "127.0.0.1")

    async def send(self, *pieces: bytes) -> Seen:
        """Send one request in these pieces and return its response."""
        for piece in pieces:
            self._connection.data_received(piece)
        with trio.fail_after(30):
            while not self._transport.sends:
                await trio.lowlevel.checkpoint()
        (response,) = read_answers(self._transport.output)
        self._transport.sends.clear()
        if self._transport.shut:
            self._connection.lost()
            self._connect()
        return response
