"""Buffers whose memory can be returned to the system while they are being read from start to end."""

from __future__ import annotations

import mmap

from ayder.runtime import platform


def allocate(size_bytes: int) -> memoryview:
    """Return a writable buffer that takes up memory only where it has been written."""
    return memoryview(mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE))


def discard_prefix(buffer: bytes | memoryview, length: int) -> None:
    """Free the first ``length`` bytes of a buffer from ``allocate``, which must not be read again. Ignores other buffers."""
    if isinstance(buffer, memoryview) and isinstance(buffer.obj, mmap.mmap):
        platform.discard_pages(buffer.obj, length)
