"""Decides whether a segment file belongs to this cluster.

A segment stores a cluster ID twice. The header names the cluster that *wrote* the file, and the trailer the one that *owns* it.
They differ after a restore into a new cluster, which can only rewrite trailers (``storage/snapshots/restore.py``).

So if the trailer is lost and the header names another cluster, the file may be restored or *foreign*. It is accepted only if
a later segment was restored from that same cluster. An earlier one proves nothing, because the old cluster may have written more
after the backup. The newest restored segment therefore counts as foreign once it has lost its trailer, and no node serves it.

``restore --skip-damaged`` still salvages such a file if it is packed or precedes the checkpoint: it may be the last copy.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable
from typing import NamedTuple

from ayder.storage.filesystem.files import Files, open_file, pread_readable
from ayder.storage.segments.footer import TRAILER_BYTES, Trailer
from ayder.storage.segments.segment import SEGMENT_HEADER_BYTES, SegmentHeader


class ClusterIds(NamedTuple):
    """The IDs in a segment's header and trailer. Each is ``None`` if it cannot be read."""

    writer: str | None = None
    owner: str | None = None


def read_cluster_ids(files: Files, path: str) -> ClusterIds:
    """Read both ends of a segment file, which may be missing. Raises ``OSError``, or ``CorruptLog`` for a newer format."""
    try:
        with open_file(files, path, write=False) as fd:
            header = SegmentHeader.decode(pread_readable(files, fd, SEGMENT_HEADER_BYTES, 0))
            trailer = Trailer.decode(pread_readable(files, fd, TRAILER_BYTES, max(0, files.size(fd) - TRAILER_BYTES)))
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.EIO):
            raise
        return ClusterIds()
    return ClusterIds(writer=header.cluster_id if header else None, owner=trailer.cluster_id if trailer else None)


def is_foreign(files: Files, path: str, cluster_id: str, later_paths: Iterable[str]) -> bool:
    """Return whether a file names another cluster, and nothing shows that it was restored into this one."""
    ids = read_cluster_ids(files, path)
    if cluster_id in ids:
        return False
    if ids.owner is not None:
        return True
    if ids.writer is None:
        return False
    restored = ClusterIds(writer=ids.writer, owner=cluster_id)
    return all(read_cluster_ids(files, later) != restored for later in later_paths)
