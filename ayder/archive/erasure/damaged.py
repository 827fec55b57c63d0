"""Removes erased data from an archived segment that was already damaged when a release before 0.5.0 uploaded it.

Such a segment cannot be copied entry by entry, so it is rewritten as a node would (``storage/segments/salvage.py``): only the
records that its snapshot retains are kept. Damaged records stay damaged, so that a restore still reports them. If an erasure may
apply to them, their bytes become zeros. All calls block.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import cache, partial

from ayder.archive.erasure.entries import EntryMask
from ayder.archive.erasure.files import Replace
from ayder.archive.piece_files import ArchivedFiles
from ayder.archive.snapshot_manifest import SnapshotManifest
from ayder.broker.state.checkpoint import decode_image, log_starts_of
from ayder.kv.exports import ExportReader, needs_log
from ayder.model.erasure import Mask
from ayder.model.errors import CorruptLog
from ayder.storage.files import read_file
from ayder.storage.interface import Packing
from ayder.storage.segments.compaction import write_segment
from ayder.storage.segments.handles import FileHandles
from ayder.storage.segments.lookup import View
from ayder.storage.segments.salvage import survey
from ayder.storage.segments.sealed import SegmentReader
from ayder.storage.snapshots.checkpoints import read_checkpoint, read_keys_mark
from ayder.storage.snapshots.snapshot_set import LOG


def erase_damaged_segment(
    manifest: SnapshotManifest, read: Callable[[str], bytes], name: str, mask: EntryMask, replace: Replace
) -> None:
    """Replace the snapshot's segment ``name``. ``read`` fetches an archive object, and its errors propagate.

    Raises ``CorruptLog`` if the segment cannot be rewritten, or ``OSError``.
    """
    read = cache(read)  # the records are read by partition, not in file order
    for piece in next(stored.pieces for part, stored in manifest.files if part.name == name):
        read(piece)  # fail here, or the survey would take an unreadable object for lost records
    files, names = ArchivedFiles(manifest, read), manifest.backup.set.segments
    checkpoint = read_file(files, manifest.backup.set.checkpoint)
    image, at = decode_image(read_checkpoint(checkpoint)[1]), names.index(name.removeprefix(f"{LOG}/"))
    export_name = max((part.name for part in manifest.backup.parts if part.name.endswith(".kvx")), default=None)
    with closing(FileHandles(files, LOG)) as handles:
        nearby = {other: SegmentReader(files, LOG, handles).open_sealed(other) for other in names[max(0, at - 1) : at + 2]}
        segment = nearby[names[at]]
        trailer, export = segment.trailer, None if export_name is None else ExportReader(export_name, files)
        if not trailer.compacted and needs_log(export, trailer.end_index, read_keys_mark(checkpoint)):
            raise CorruptLog(f"{segment.name} is damaged, and the KV store cannot be rebuilt without its entries")
        found = survey(segment, log_starts_of(image), View(tuple(nearby.values()), ())).with_copies({})
        erasures = [*image.erasures, *mask.erasures_after(trailer, {end.uid: end.end_offset for end in found.ends})]
        write_body = partial(found.write_body, is_packed=trailer.packed, mask=Mask(erasures), packing=Packing())
        write = partial(
            write_segment, segments=[segment], ends=found.ends, write_body=write_body, is_packed=trailer.packed, preallocate=0
        )
        replace(name, write)
