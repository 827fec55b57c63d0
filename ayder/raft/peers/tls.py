"""Authentication of peers: mutual TLS 1.3 with certificates of one authority; plain connections are allowed on loopback only.

Owns: the TLS contexts, the check of certificate names, the rule for plain connections. Must not know: messages, which nodes are
members, when certificates are renewed.

A certificate belongs to a node when one of its DNS names equals the node id, byte for byte: no wildcard, no common name. The
dialer checks that before it sends anything, the listener before it accepts a hello. Host names are not checked: nodes may move.
Source: guarantee H-8.
"""

from __future__ import annotations

import ipaddress
import ssl
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

import attrs
import trio

from ayder.model.entries import NodeId
from ayder.raft.peers.frames import ProtocolError
from ayder.runtime.tls import TlsStream

__all__ = ["PeerContexts", "PeerTls", "demand_loopback", "demand_name", "demand_named", "is_loopback"]

_FLIGHTS: Final = 3
"""Turns of both sides in which a handshake of TLS 1.3 ends."""


class PeerContexts(NamedTuple):
    """The contexts of one certificate: new connections use them, open ones keep those they began with."""

    listening: ssl.SSLContext
    dialling: ssl.SSLContext


@attrs.frozen(kw_only=True)
class PeerTls:
    """PEM files: the authority that signs every node of the cluster, and this node's certificate chain and key.

    The certificate serves both ways, so when it names purposes it needs both, server and client authentication.
    """

    ca: str
    certificate: str
    key: str = attrs.field(repr=False)

    def contexts(self) -> PeerContexts:
        """Both contexts from the files as they are now. Raises as ``listening``."""
        return PeerContexts(self.listening(), self.dialling())

    def proven_contexts(self, node_id: NodeId) -> PeerContexts:
        """As ``contexts``, if peers with the same authority would accept this certificate as that of the node.

        The dialer and the listener shake hands in memory, and each verifies the other: authority, dates, purposes and name.
        Raises ``OSError``, ``ProtocolError``.
        """
        contexts = self.contexts()
        to_listener, to_dialler = ssl.MemoryBIO(), ssl.MemoryBIO()
        listener = contexts.listening.wrap_bio(to_listener, to_dialler, server_side=True)
        dialler = contexts.dialling.wrap_bio(to_dialler, to_listener)
        for _ in range(_FLIGHTS):
            for side in (dialler, listener):
                with suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        demand_named(listener.getpeercert(), node_id)
        return contexts

    def listening(self) -> ssl.SSLContext:
        """The context of the listener. Raises ``OSError`` (``ssl.SSLError`` is one) when a file cannot be read or used."""
        context = self._context(ssl.PROTOCOL_TLS_SERVER)
        context.num_tickets = 0  # no resumption: every connection is verified
        return context

    def dialling(self) -> ssl.SSLContext:
        """The context of the dialer. Raises as ``listening``."""
        return self._context(ssl.PROTOCOL_TLS_CLIENT)

    def _context(self, side: int) -> ssl.SSLContext:
        context = ssl.SSLContext(side)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # ``demand_name`` is stricter
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cafile=self.ca)
        context.load_cert_chain(self.certificate, self.key, password="")  # an encrypted key is an error, not a prompt
        return context


def demand_name(stream: trio.abc.Stream, node_id: NodeId) -> None:
    """Raise ``ProtocolError`` unless the peer of a TLS stream, after its handshake, has a certificate for this node id.

    Other streams are accepted: they are on loopback.
    """
    if isinstance(stream, TlsStream):
        demand_named(stream.tls.peer_certificate, node_id)


def demand_named(certificate: Mapping[str, Any] | None, node_id: NodeId) -> None:
    """Raise ``ProtocolError`` unless a certificate, as ``getpeercert`` gives it, is for this node id."""
    found = (certificate or {}).get("subjectAltName", ())
    names = [value for kind, value in found if kind == "DNS"]
    if node_id not in names:
        raise ProtocolError(f"the certificate is for {', '.join(names) or 'no DNS name'}, not for {node_id}")


def is_loopback(host: str) -> bool:
    """Whether a host, as written in the settings, is this machine for certain."""
    if host == "localhost":
        return True
    try:
        parsed = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    mapped = getattr(parsed, "ipv4_mapped", None)
    return bool((mapped or parsed).is_loopback)


def demand_loopback(hosts: Iterable[str]) -> None:
    """Raise ``ValueError`` if plain connections may not use one of these hosts."""
    outside = sorted({host for host in hosts if not is_loopback(host)})
    if outside:
        raise ValueError(f"peers without TLS are allowed on loopback only, not on {', '.join(repr(host) for host in outside)}")
