"""Rewrites the damaged segments of a data directory that is being restored. Everything here blocks.

Damage in deleted records, or in log entries that the checkpoint has made unnecessary, loses nothing, and is always removed.
That includes records which are deleted by the restored entries after the checkpoint.
Damage in retained records fails the restore, unless the operator has asked to skip it. Each such record then keeps its offset,
and takes the form of an erased record (``model/erasure.py``), which queues and queries skip. A member that rejoins its
cluster never skips records, because it would then differ from the other members.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import partial

from ayder.broker.state.checkpoint import StateImage, decode_image, log_starts_of
from ayder.kv.exports import KvExports, needs_log
from ayder.model.commands import Command, DeleteTopic, Guard, StreamStep, TrimPartitions, decode_block
from ayder.model.entries import EntryKind, LogEntry, LogIndex
from ayder.model.erasure import Mask
from ayder.model.errors import CorruptLog
from ayder.model.records import RecordRange, partition_of, topic_of
from ayder.storage.files import REAL_FILES, TEMPORARY_SUFFIX, read_file
from ayder.storage.interface import Packing
from ayder.storage.meta import MetaState
from ayder.storage.segments.compaction import write_segment
from ayder.storage.segments.handles import FileHandles
from ayder.storage.segments.lookup import View
from ayder.storage.segments.salvage import survey
from ayder.storage.segments.sealed import SegmentReader
from ayder.storage.segments.verification import verify_sealed
from ayder.storage.snapshots.checkpoints import read_checkpoint, read_keys_mark
from ayder.storage.snapshots.snapshot_set import CHECKPOINTS, LOG, Manifest


class DamagedRecords(CorruptLog):
    """The source of a restore has damaged records, and the operator has not asked to skip them."""


def remove_damage(
    directory: str, manifest: Manifest, identity: MetaState, later: Iterable[list[LogEntry]] = (), *, skip_damaged: bool
) -> list[str]:
    """Rewrite the damaged segments of the snapshot ``manifest`` in ``directory``, and return the lines of a report.

    ``later`` yields the entries that will be restored after the snapshot. It is read only if records are damaged.
    Raises ``DamagedRecords``, ``CorruptLog`` if a segment cannot be rewritten, or ``OSError``.
    """
    checkpoint, log = read_file(REAL_FILES, f"{directory}/{manifest.checkpoint}"), f"{directory}/{LOG}"
    image = decode_image(read_checkpoint(checkpoint)[1])
    log_starts = log_starts_of(image)
    report, damaged = [], []
    with closing(FileHandles(REAL_FILES, log)) as handles:
        view = View(tuple(map(SegmentReader(REAL_FILES, log, handles).open_sealed, manifest.segments)), ())
        rewritten = []
        for segment in view.sealed:
            if not (problems := verify_sealed(segment)):
                continue
            if not segment.trailer.compacted and _kv_needs(directory, segment.trailer.end_index, read_keys_mark(checkpoint)):
                raise CorruptLog(f"{problems[0]}, and the KV store cannot be rebuilt without that segment's entries")
            found = survey(segment, log_starts, view)
            damaged += found.lost
            report.append(f"rewrote a damaged segment: {problems[0]}")
            is_packed, fixed = segment.trailer.packed, found.with_copies(found.placeholders())
            write_body = partial(fixed.write_body, is_packed=is_packed, mask=Mask(image.erasures), packing=Packing())
            rewritten.append(path := f"{log}/{segment.name}")
            write_segment(
                REAL_FILES, path + TEMPORARY_SUFFIX, [segment], found.ends, write_body, is_packed=is_packed, preallocate=0
            )
    lost = [_described(records, image) for records in _retained(damaged, image, later)] if damaged else []
    if lost and identity.damaged:
        raise CorruptLog(f"records are damaged ({lost[0]}); start this member on an empty disk, to copy them from its cluster")
    if lost and not skip_damaged:
        more = f" and {len(lost) - 3} more ranges" if len(lost) > 3 else ""
        raise DamagedRecords(f"these records are damaged: {'; '.join(lost[:3])}{more}. --skip-damaged restores all the others")
    for path in rewritten:  # only now, because a survey reads the neighbouring segments
        os.rename(path + TEMPORARY_SUFFIX, path)
    REAL_FILES.fsync_dir(log)
    return [*report, *(f"lost: {records}" for records in lost)]


def _retained(damaged: list[RecordRange], image: StateImage, later: Iterable[list[LogEntry]]) -> list[RecordRange]:
    """Return the parts of ``damaged`` that are still retained once the ``later`` entries have been applied to ``image``."""
    log_starts, deleted = log_starts_of(image), set()
    for command in _unconditional_commands(later):
        if isinstance(command, DeleteTopic):
            deleted.add(command.name)
        elif isinstance(command, TrimPartitions):
            for trim in command.trims:
                log_starts[trim.uid] = max(trim.log_start_offset, log_starts.get(trim.uid, 0))
    topic_ids = {topic.topic_id for topic in image.topics if topic.name not in deleted}
    trimmed = (RecordRange(uid, max(first, log_starts[uid]), stop) for uid, first, stop in damaged if topic_of(uid) in topic_ids)
    return [records for records in trimmed if records.first < records.stop]


def _unconditional_commands(batches: Iterable[list[LogEntry]]) -> Iterator[Command]:
    """Yield the entries' commands, except those that a rejected ``Guard`` or ``StreamStep`` would skip."""
    for block in (entry.payload for entries in batches for entry in entries if entry.kind is EntryKind.BLOCK):
        guarded = 0
        for *_, command in decode_block(block):
            if command is not None and not guarded:
                yield command
            guarded = max(guarded - 1, command.guarded if isinstance(command, Guard | StreamStep) else 0)


def _kv_needs(directory: str, index: LogIndex, keys_mark: int) -> bool:
    """Return whether the log up to ``index`` may have KV changes that are in no export. ``keys_mark`` is the checkpoint's."""
    exports = KvExports(f"{directory}/{CHECKPOINTS}", REAL_FILES)
    if not (indexes := exports.indexes()):
        return needs_log(None, index, keys_mark)
    with closing(exports.open(indexes[0])) as export:
        return needs_log(export, index, keys_mark)


def _described(records: RecordRange, image: StateImage) -> str:
    name = next(topic.name for topic in image.topics if topic.topic_id == topic_of(records.uid))
    return f"topic {name!r}, partition {partition_of(records.uid)}, offsets {records.first} to {records.stop - 1}"
