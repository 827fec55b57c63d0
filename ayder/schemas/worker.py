"""Runs slow decoding in worker threads, and releases its memory afterwards.

A small Protobuf value whose messages have many fields can take over 100 MiB to parse. glibc keeps that memory after it is freed,
in an *arena* that only some threads allocate from. If the next value is parsed in another thread, the process would grow by as
much again. Free memory is therefore returned to the system after any call that has used a lot.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeVar

import trio

from ayder.runtime import platform
from ayder.schemas.errors import Undecodable

_MAX_RETAINED_BYTES: Final = 8 << 20
Made = TypeVar("Made")
_limiter: trio.lowlevel.RunVar[trio.CapacityLimiter] = trio.lowlevel.RunVar("ayder_schema_worker")


async def in_worker(work: Callable[[], Made]) -> Made:
    """Run ``work`` in a thread. Only one runs at a time, because more would only compete with the event loop for the GIL."""
    try:
        limiter = _limiter.get()
    except LookupError:
        limiter = trio.CapacityLimiter(1)
        _limiter.set(limiter)
    return await in_thread(work, limiter)


async def in_thread(work: Callable[[], Made], limiter: trio.CapacityLimiter | None = None) -> Made:
    """Run ``work`` in a thread, and leave no reference cycle if it raises.

    An exception that Trio carries out of a thread ends up in a cycle with the frames of all callers, which hold the value that
    was being decoded. So it is handed over in a list instead, which no longer refers to it when it is raised.
    """
    results: list[Made] = []
    errors: list[Exception] = []

    def attempt() -> None:
        try:
            results.append(call_and_release_memory(work))
        except Exception as error:
            errors.append(error)

    await trio.to_thread.run_sync(attempt, limiter=limiter)
    if errors:
        raise errors.pop()
    return results.pop()


def call_and_release_memory(work: Callable[[], Made]) -> Made:
    """Call ``work``, and return free memory to the system if the process has grown much meanwhile."""
    resident_before = platform.resident_bytes()
    try:
        return work()
    except Undecodable as error:
        # Its frames hold the partly decoded value, which must be freed before its memory can be released.
        error.__traceback__ = error.__cause__ = error.__context__ = None
        raise
    finally:
        if platform.resident_bytes() > resident_before + _MAX_RETAINED_BYTES:
            platform.release_free_memory()
