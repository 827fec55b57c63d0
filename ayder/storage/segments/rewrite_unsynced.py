"""Rewrites data of unknown durability in place, so that the next sync covers it. Used at startup and after a failed sync.

After a failed sync or write-back, the kernel may keep a page but mark it clean. Every process then reads the new data and
further syncs do nothing, yet a power failure brings back the old data. A starting process cannot detect this. It therefore
rewrites everything after the watermark (the position up to which the log is known to be synced) unchanged, which dirties the
pages so that the next sync writes them.

Only verified bytes are written, each to its original position, so a crash during the rewrite changes nothing. The data is
read back afterwards and must still match the checksum chain that recovery found. See Rebello et al. (ATC'20) and ADR 0026.
"""

from __future__ import annotations

import errno
from functools import partial

from ayder.storage.filesystem.files import Files, pread_exactly, write_exactly
from ayder.storage.metadata.meta import Watermark
from ayder.storage.segments.frame import scan_frames
from ayder.storage.segments.segment import SEGMENT_HEADER_BYTES, SegmentHeader

_CHUNK_BYTES = 1 << 20


def rewrite_in_place(files: Files, fd: int, position: int, end: int) -> None:
    """Overwrite the bytes from ``position`` up to ``end`` with themselves. The caller must sync. Raises ``OSError``."""
    while position < end:
        try:
            data = pread_exactly(files, fd, min(_CHUNK_BYTES, end - position), position)
        except EOFError as error:
            raise OSError(
                errno.EIO,
                "a log or snapshot file became shorter while it was read for rewriting; check the disk, and that no other "
                f"process changes the data directory: {error}",
            ) from error
        write_exactly(files, fd, data, position)
        position += len(data)


def rewrite_unsynced_tail(files: Files, fd: int, header: SegmentHeader, end: int, chain: int, mark: Watermark) -> int:
    """Rewrite the newest segment's possibly unsynced data (everything after ``mark``), and return its size in bytes.

    The segment's frames end at byte ``end`` with checksum ``chain``. The caller must sync before advancing the watermark.

    Raises ``OSError`` on an I/O error, or if the pages were evicted meanwhile and the disk holds different data. In the
    second case, the next start recovers from the data on disk.
    """
    start, seed = (mark.position, mark.chain) if mark.segment_id == header.segment_id else (0, header.seed)
    if start == end:
        return 0
    rewrite_in_place(files, fd, start, end)
    last_crc = seed
    for frame, _ in scan_frames(partial(files.pread, fd), start or SEGMENT_HEADER_BYTES, end, seed):
        last_crc = frame.crc
    if last_crc != chain or SegmentHeader.decode(files.pread(fd, SEGMENT_HEADER_BYTES, 0)) != header:
        raise OSError(errno.EIO, f"bytes {start} to {end} of segment {header.segment_id} changed while they were being rewritten")
    return end - start
