"""Reveals what a file holds in compressed form, for tests that check that some data is in no file."""

import re
import sys
from contextlib import suppress

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

_ZSTANDARD_MAGIC = re.compile(rb"\x28\xb5\x2f\xfd")
_STEP = 1 << 16


def revealed(data):
    """Return ``data`` followed by the content of every Zstandard frame in it.

    Frames are found by their magic number, so that those in backups, temporary files and unindexed chunks are included.
    """
    parts = [data]
    for match in _ZSTANDARD_MAGIC.finditer(data):
        decompressor, at = zstd.ZstdDecompressor(), match.start()
        with suppress(zstd.ZstdError):
            while at < len(data) and not decompressor.eof:
                parts.append(decompressor.decompress(data[at : at + _STEP]))
                at += _STEP
    return b"".join(parts)
