"""SIGHUP handling for ``ayder serve``: reload tokens, certificates and webhooks, or shut down if the terminal was closed.

A process that was started with the signal ignored, for example by ``nohup``, keeps ignoring it.
"""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager

import trio

logger = logging.getLogger("ayder.node")


@contextmanager
def sighup_receiver() -> Iterator[AsyncIterator[int] | None]:
    """Catch SIGHUP within the block. Yield an iterator of received signals, or ``None`` if the signal is ignored."""
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        yield None
    else:
        with trio.open_signal_receiver(signal.SIGHUP) as received:
            yield received


async def handle_sighup(received: AsyncIterator[int], *, had_terminal: bool, reload: Callable[[], None]) -> None:
    """Call ``reload`` for each signal. If the process has lost its terminal, raise SIGTERM to shut down instead."""
    async for _ in received:
        if had_terminal and not has_terminal():
            logger.info("the terminal was closed")
            signal.raise_signal(signal.SIGTERM)
        else:
            reload()


def has_terminal() -> bool:
    """Return whether this process has a controlling terminal."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True
