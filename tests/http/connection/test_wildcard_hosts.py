"""The addresses on which each wildcard listens, with and without IPv6 in the kernel."""

import errno
import socket

import pytest

from ayder.http.connection.listener import bind_sockets
from tests.support.ports import free_ports, has_ipv6_loopback


def bound_addresses(host):
    (port,) = free_ports(1)
    addresses = []
    for listener in bind_sockets(host, port):
        with listener:
            addresses.append(listener.getsockname()[0])
    return addresses


class Ipv4OnlySocket(socket.socket):
    def __init__(self, family=socket.AF_INET, *args, **kwargs):
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        super().__init__(family, *args, **kwargs)


@pytest.mark.skipif(not has_ipv6_loopback(), reason="needs IPv6")
@pytest.mark.parametrize(("host", "expected"), [("*", ["0.0.0.0", "::"]), ("0.0.0.0", ["0.0.0.0"]), ("::", ["::"])])
def test_only_the_asterisk_listens_on_both_families(host, expected):
    assert bound_addresses(host) == expected


def test_the_asterisk_works_without_ipv6(monkeypatch):
    monkeypatch.setattr(socket, "socket", Ipv4OnlySocket)
    assert bound_addresses("*") == ["0.0.0.0"]


def test_an_ipv6_address_fails_without_ipv6(monkeypatch):
    monkeypatch.setattr(socket, "socket", Ipv4OnlySocket)
    with pytest.raises(OSError, match="not supported"):
        bound_addresses("::")
