"""The other end of a TLS connection, driven by hand so that a test decides which bytes arrive when."""

import functools
import socket
import ssl
from contextlib import suppress

import trio
import trio.testing
import trustme

VERSIONS = [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3]


@functools.cache
def authority() -> trustme.CA:
    return trustme.CA()


@functools.cache
def server_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority().issue_cert("127.0.0.1").configure_cert(context)
    return context


def client_context(version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.maximum_version = version
    authority().configure_trust(context)
    return context


def socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return non-blocking UNIX sockets with small buffers. Unlike TCP, they deliver data before ``send`` returns."""
    pair = socket.socketpair()
    for sock in pair:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 << 10)
    return pair


class ManualTls:
    """One side of a TLS connection, independent of the code under test."""

    def __init__(self, sock: socket.socket, context: ssl.SSLContext, *, server_side=False, session=None) -> None:
        sock.setblocking(False)
        self.socket = sock
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self.incoming, self.outgoing, server_side=server_side, session=session)
        self.got_close_notify = False
        self.got_eof = False

    async def handshake(self, *, step: int = 1 << 20, hold_last_flight: bool = False) -> None:
        """Perform the handshake, ``step`` bytes at a time. A held flight is part of the next result of ``encrypt``."""
        while True:
            with suppress(ssl.SSLWantReadError):
                self.tls.do_handshake()
                break
            await self.send_raw(self.outgoing.read(), step=step)
            await trio.lowlevel.wait_readable(self.socket)
            data = self.socket.recv(1 << 20)
            assert data, "the connection was closed during the handshake"
            self.incoming.write(data)
        if not hold_last_flight:
            await self.send_raw(self.outgoing.read(), step=step)

    def encrypt(self, *records: bytes) -> bytes:
        for record in records:
            self.tls.write(record)
        return self.outgoing.read()

    def close_notify(self) -> bytes:
        with suppress(ssl.SSLWantReadError):
            self.tls.unwrap()
        return self.outgoing.read()

    async def send_raw(self, data: bytes, *, step: int = 1 << 20) -> None:
        """Send ``step`` bytes at a time, and let the other side process each part."""
        while data:
            await trio.lowlevel.wait_writable(self.socket)
            data = data[self.socket.send(data[:step]) :]
            await trio.testing.wait_all_tasks_blocked()

    async def send(self, *records: bytes) -> None:
        await self.send_raw(self.encrypt(*records))

    def read_nowait(self) -> bytes:
        """Return the plaintext of everything that has arrived."""
        with suppress(BlockingIOError):
            with suppress(ConnectionResetError):
                while data := self.socket.recv(1 << 20):
                    self.incoming.write(data)
            self.got_eof = True
        records = []
        with suppress(ssl.SSLWantReadError):
            with suppress(ssl.SSLZeroReturnError):
                while record := self.tls.read(1 << 14):
                    records.append(record)
            self.got_close_notify = True
        return b"".join(records)

    async def read_until_idle(self) -> bytes:
        """Read until the other side has nothing more to send."""
        received = b""
        while True:
            await trio.testing.wait_all_tasks_blocked()
            if not (data := self.read_nowait()):
                return received
            received += data
