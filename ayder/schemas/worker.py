"""Runs slow decoding in worker threads, and releases its memory afterwards.

A small Protobuf value with wide messages can take over 100 MiB to parse. glibc keeps freed memory for the threads that use the
same arena, and the next value may run in a thread of another arena, so without care the peaks of two values add up.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeVar

import trio

from ayder.runtime import platform
from ayder.schemas.errors import Undecodable

_MAX_RETAINED_BYTES: Final = 8 << 20
Made = TypeVar("Made")
_worker: trio.lowlevel.RunVar[trio.CapacityLimiter] = trio.lowlevel.RunVar("ayder_schema_worker")


async def in_worker(work: Callable[[], Made]) -> Made:
    """Run ``work`` in a thread. Only one runs at a time, because more would only compete with the event loop for the GIL."""
    try:
        limiter = _worker.get()
    except LookupError:
        _worker.set(limiter := trio.CapacityLimiter(1))
    return await trio.to_thread.run_sync(call_and_release_memory, work, limiter=limiter)


def call_and_release_memory(work: Callable[[], Made]) -> Made:
    """Call ``work``, and return free memory to the system if the process has grown much meanwhile."""
    resident = platform.resident_bytes()
    try:
        return work()
    except Undecodable as error:
        # An exception that leaves a thread ends up in a reference cycle, and its frames hold the partly decoded value.
        error.__traceback__ = error.__cause__ = error.__context__ = None
        raise
    finally:
        if platform.resident_bytes() > resident + _MAX_RETAINED_BYTES:
            platform.release_free_memory()
