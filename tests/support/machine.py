"""Markers that skip a test on a machine that lacks what it needs, such as a Mac."""

import socket
from pathlib import Path

import pytest


def _has_address(address):
    with socket.socket() as probe:
        try:
            probe.bind((address, 0))
        except OSError:
            return False
    return True


HAS_PROC = Path("/proc/self").exists()

needs_proc = pytest.mark.skipif(not HAS_PROC, reason="this system has no /proc")
needs_loopback_range = pytest.mark.skipif(not _has_address("127.0.0.2"), reason="127.0.0.1 is the only IPv4 loopback address")
