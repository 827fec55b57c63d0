"""Waiting for a driver whose writer is a real thread."""

from __future__ import annotations

import time
from collections.abc import Callable

import trio


async def until(condition: Callable[[], object]) -> None:
    """Wait for a condition that the writer thread brings about. The timeout only limits how long a failing test hangs."""
    give_up = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < give_up, "it never happened"
        await trio.lowlevel.checkpoint()
        time.sleep(0.0002)


async def settled() -> None:
    """Wait until the event loop has finished all work that does not need the disk."""
    for _ in range(20):
        await trio.lowlevel.checkpoint()
