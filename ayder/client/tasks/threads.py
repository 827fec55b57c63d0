"""Lets async code use tasks, which send their requests with a blocking client."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


async def in_thread(function: Callable[[], T]) -> T:
    """Call a function that blocks. If the caller is cancelled, it runs on, so a request may still take effect."""
    import anyio  # noqa: PLC0415 - it is slow to import, and only async code needs it

    return await anyio.to_thread.run_sync(function, abandon_on_cancel=True)
