"""Ports for listeners that need to know their port in advance, such as cluster members and restarted nodes.

The ports are outside the kernel's ephemeral range, so no outgoing connection can take one before it is bound or while a
killed node is down. No port is handed out twice, by this process or by another test process on the machine. Each process
claims a block of ports by binding its first port for UDP, which the kernel releases when the process exits for any reason.
"""

from __future__ import annotations

import atexit
import random
import socket
from functools import cache
from pathlib import Path

__all__ = ["free_ports"]

_BLOCK = 100
_LEAST, _MOST = 12_000, 65_536
"""``ayder.client.testing`` uses the ports below 12,000."""
_EPHEMERAL = Path("/proc/sys/net/ipv4/ip_local_port_range")


def _ephemeral_ports() -> tuple[int, int]:
    """Return the first and the last port of outgoing connections."""
    if not _EPHEMERAL.exists():
        return 49_152, 65_535  # the default of macOS
    first, last = _EPHEMERAL.read_text().split()
    return int(first), int(last)


def _usable(first: int, last: int) -> range:
    """Return the larger of the port ranges below and above the ephemeral range."""
    below, above = range(_LEAST, max(_LEAST, first)), range(last + 1, _MOST)
    return max(below, above, key=len)


class _Ports:
    """The unused ports of the blocks that this process has claimed."""

    def __init__(self) -> None:
        first, last = _ephemeral_ports()
        usable = _usable(first, last)
        assert len(usable) >= _BLOCK, f"no port is outside the range {first} … {last} of outgoing connections"
        self._blocks = [range(at, at + _BLOCK) for at in range(usable.start, usable.stop - _BLOCK + 1, _BLOCK)]
        random.shuffle(self._blocks)
        self._left: list[int] = []

    def take(self, count: int) -> list[int]:
        assert count < _BLOCK
        while True:
            while len(self._left) < count:
                self._left = self._claim()
            ports, self._left = self._left[:count], self._left[count:]
            if all(map(_is_free, ports)):
                return ports

    def _claim(self) -> list[int]:
        while self._blocks:
            block, claim = self._blocks.pop(), socket.socket(type=socket.SOCK_DGRAM)
            try:
                claim.bind(("127.0.0.1", block.start))
            except OSError:  # claimed by another process
                claim.close()
                continue
            atexit.register(claim.close)  # the block is claimed for as long as the socket is open
            return list(block[1:])
        raise RuntimeError("all ports for tests are given out")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


@cache
def _ports() -> _Ports:
    return _Ports()


def free_ports(count: int) -> list[int]:
    """Return ``count`` consecutive unused loopback ports. Raises ``RuntimeError`` if none are left."""
    return _ports().take(count)


def has_ipv6_loopback() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True
