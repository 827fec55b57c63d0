"""Rewrites a snapshot's log segments, KV export file and checkpoint without erased data.

The files may be in an archive or in a data directory that is being restored. An ``EntryMask`` selects the data to erase.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

from ayder.archive.erasure.entries import EntryMask
from ayder.archive.piece_files import opened_segment
from ayder.kv.erasure import ViewWithout
from ayder.kv.exports import ExportReader, export_pieces
from ayder.storage.files import Files, read_file, write_pieces
from ayder.storage.segments.chunk import Chunk
from ayder.storage.segments.frame import Frame
from ayder.storage.segments.replacing import is_changed, replace_chunks, replace_payloads
from ayder.storage.segments.sealed import SealedSegment
from ayder.storage.snapshots.checkpoints import read_checkpoint, write_checkpoint
from ayder.storage.snapshots.snapshot_set import LOG, is_segment

Replace = Callable[[str, Callable[[Files, str], object]], None]
"""Replaces a file. It takes the file's name and a function that writes the new contents sequentially to a given path."""


def erase_file(source: Files, root: str, name: str, mask: EntryMask, replace: Replace) -> None:
    """Replace the snapshot file ``name``, relative to ``root``, if it contains erased data.

    Raise ``CorruptLog`` or ``OSError``. Errors from ``source`` and ``replace`` propagate.
    """
    if is_segment(name):
        _erase_segment(source, root, name, mask, replace)
    elif name.endswith(".kvx") and mask.names_keys:
        _erase_export(source, root, name, mask, replace)


def clear_kv_checksum(source: Files, root: str, name: str, replace: Replace) -> None:
    """Rewrite a checkpoint without its checksum of KV changes, which no longer matches once KV keys have been erased."""
    index, state = read_checkpoint(read_file(source, root + name))
    replace(name, lambda files, path: write_pieces(files, path, [write_checkpoint(index, state, 0)]))


def _erase_segment(source: Files, root: str, name: str, mask: EntryMask, replace: Replace) -> None:
    def change(frame: Frame, payload: bytes) -> bytes:
        return mask.applied(frame.index, frame.log_time_ms, payload)

    with opened_segment(source, f"{root}{LOG}", name.removeprefix(f"{LOG}/")) as segment:
        if mask.ends_before(segment.trailer.first_index):
            return
        if segment.trailer.packed:
            _erase_chunks(segment, name, mask, replace)
        elif is_changed(segment, change):
            replace(name, lambda files, path: replace_payloads(files, path, segment, change))


def _erase_chunks(segment: SealedSegment, name: str, mask: EntryMask, replace: Replace) -> None:
    def erased(chunk: Chunk) -> set[int]:
        return mask.erased_in(chunk, segment.trailer.last_index)

    if any(map(erased, segment.chunks())):
        replace(name, lambda files, path: replace_chunks(files, path, segment, lambda chunk: chunk.without(erased(chunk))))


def _erase_export(source: Files, root: str, name: str, mask: EntryMask, replace: Replace) -> None:
    with closing(ExportReader(root + name, source)) as export:
        view = ViewWithout(export, mask.renamed_at)
        if view.is_changed:
            replace(name, lambda files, path: write_pieces(files, path, export_pieces(view)))
