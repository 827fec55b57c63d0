"""Peer authentication: mutual TLS 1.3 with a single certificate authority. Without TLS, only loopback is allowed.

A certificate belongs to a node if one of its DNS names equals the node id exactly; wildcards and the common name are ignored.
The connecting node checks this before it sends any data, and the listening node before it accepts the peer's first message. Host
names are not checked, because nodes may move.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

import attrs
import trio

from ayder.formats.hosts import is_loopback
from ayder.model.entries import NodeId
from ayder.raft.peers.frames import ProtocolError
from ayder.runtime.tls import TlsStream

_ROUND_TRIPS: Final = 3
"""The number of round trips that is enough to complete an in-memory TLS 1.3 handshake."""


class PeerContexts(NamedTuple):
    """The TLS contexts for one certificate. An open connection keeps the context that it started with."""

    listening: ssl.SSLContext
    dialling: ssl.SSLContext


@attrs.frozen(kw_only=True)
class PeerTls:
    """Paths of PEM files: the cluster's certificate authority, and this node's certificate chain and private key.

    The node is both a TLS server and a TLS client. If the certificate restricts its extended key usage, it must allow both.
    """

    ca: str
    certificate: str
    key: str = attrs.field(repr=False)

    def contexts(self) -> PeerContexts:
        """Load both contexts from the current files. Raises ``OSError`` if a file cannot be read or used."""
        return PeerContexts(self.listening(), self.dialling())

    def verified_contexts(self, node_id: NodeId) -> PeerContexts:
        """Load both contexts, and verify that peers with the same authority would accept the certificate for ``node_id``.

        An in-memory handshake between the two contexts checks the issuer, validity period, key usage and name. Raises
        ``OSError`` or ``ProtocolError``.
        """
        contexts = self.contexts()

        to_listener = ssl.MemoryBIO()
        to_dialler = ssl.MemoryBIO()
        listener = contexts.listening.wrap_bio(incoming=to_listener, outgoing=to_dialler, server_side=True)
        dialler = contexts.dialling.wrap_bio(incoming=to_dialler, outgoing=to_listener)
        for _ in range(_ROUND_TRIPS):
            for side in (dialler, listener):
                with suppress(ssl.SSLWantReadError):  # it is the other side's turn
                    side.do_handshake()
        require_certificate_name(listener.getpeercert(), node_id)
        return contexts

    def listening(self) -> ssl.SSLContext:
        """Create the context for incoming connections. Raises ``OSError`` if a file cannot be read or used."""
        context = self._context(ssl.PROTOCOL_TLS_SERVER)
        context.num_tickets = 0  # no resumption: every connection is verified
        return context

    def dialling(self) -> ssl.SSLContext:
        """Create the context for outgoing connections. Raises ``OSError`` if a file cannot be read or used."""
        return self._context(ssl.PROTOCOL_TLS_CLIENT)

    def _context(self, side: int) -> ssl.SSLContext:
        context = ssl.SSLContext(side)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # ``require_peer_name`` is stricter
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cafile=self.ca)
        context.load_cert_chain(self.certificate, self.key, password="")  # an encrypted key is an error, not a prompt
        return context


def require_peer_name(stream: trio.abc.Stream, node_id: NodeId) -> None:
    """Raise ``ProtocolError`` unless the peer's certificate is for ``node_id``. Call this after the TLS handshake.

    Streams without TLS are accepted, because they are restricted to loopback.
    """
    if isinstance(stream, TlsStream):
        require_certificate_name(stream.tls.peer_certificate, node_id)


def require_certificate_name(certificate: Mapping[str, Any] | None, node_id: NodeId) -> None:
    """Raise ``ProtocolError`` unless a certificate, in the format of ``getpeercert``, is for ``node_id``."""
    alternative_names = (certificate or {}).get("subjectAltName", ())
    names = [value for kind, value in alternative_names if kind == "DNS"]
    # The authority's signature alone would let any member pose as any other, and vote in its name.
    if node_id not in names:
        raise ProtocolError(f"the certificate is for {', '.join(names) or 'no DNS name'}, not for {node_id}")


def require_loopback(hosts: Iterable[str]) -> None:
    """Raise ``ValueError`` if any of the hosts is not a loopback address and therefore requires TLS."""
    remote_hosts = {host for host in hosts if not is_loopback(host)}
    if remote_hosts:
        names = ", ".join(repr(host) for host in sorted(remote_hosts))
        raise ValueError(f"peers without TLS are allowed on loopback only, not on {names}")
