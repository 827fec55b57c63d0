"""Rewrites the damaged segments of a data directory that is being restored. Everything here blocks.

Damage in deleted records, or in log entries that the checkpoint has made unnecessary, loses nothing, and is always removed.
That includes records which are deleted by the restored entries after the checkpoint.
Damage in retained records fails the restore, unless the operator has asked to skip it. Each such record then keeps its offset,
and takes the form of an erased record (``model/erasure.py``), which queues and queries skip. A member that rejoins its
cluster never skips records, because it would then differ from the other members.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial

import attrs

from ayder.broker.state.checkpoint import StateImage, catalogue_of, decode_image, log_starts_of
from ayder.model.entries import LogEntry, LogIndex
from ayder.model.erasure import Mask
from ayder.model.errors import CorruptLog
from ayder.model.records import RecordRange, partition_of, partition_uid, topic_of
from ayder.node.disk.missing_records import mark_gaps, still_retained
from ayder.node.offline.restore_keys import CheckpointedLog, KeyRestore, SkippableDamage, has_lost_keys
from ayder.node.offline.restore_unindexed import fill_gaps
from ayder.storage.filesystem.files import REAL_FILES, TEMPORARY_SUFFIX
from ayder.storage.interface import Packing
from ayder.storage.metadata.meta import MetaState
from ayder.storage.segments.compaction import write_segment
from ayder.storage.segments.handles import FileHandles
from ayder.storage.segments.lookup import View
from ayder.storage.segments.salvage import survey
from ayder.storage.segments.scavenging import readable_bytes
from ayder.storage.segments.sealed import SealedSegment, SegmentReader
from ayder.storage.segments.verification import verify_sealed
from ayder.storage.snapshots.checkpoints import (
    read_checkpoint_file,
)
from ayder.storage.snapshots.snapshot_set import LOG, Manifest


@attrs.frozen
class Source:
    """The data directory from which damaged segments and copies of the KV store are read."""

    path: str
    segments: Sequence[SealedSegment]
    """The segments up to the checkpoint."""
    problems: Mapping[int, str]
    """The result of ``find_problems``."""
    last_index: LogIndex


def find_problems(segments: Iterable[SealedSegment]) -> dict[int, str]:
    """Verify sealed segments, and return the first problem of each damaged one by its id."""
    return {segment.segment_id: problems[0] for segment in segments if (problems := verify_sealed(segment))}


def remove_damage(
    directory: str,
    manifest: Manifest,
    identity: MetaState,
    later: Iterable[list[LogEntry]] = (),
    *,
    skip_damaged: bool,
    source: Source | None = None,
) -> list[str]:
    """Complete the KV data and rewrite the damaged segments of the snapshot ``manifest``, and return the lines of a report.

    Without a ``source``, the damaged files have been copied to ``directory``. ``later`` yields the entries that will be restored
    after the snapshot, and is read only if records are damaged. Raises ``SkippableDamage``, ``CorruptLog`` or ``OSError``.
    """
    checkpoint = read_checkpoint_file(REAL_FILES, f"{directory}/{manifest.checkpoint}")
    image = decode_image(checkpoint.state, checkpoint.discard_prefix)
    catalogue = catalogue_of(image)
    with closing(FileHandles(REAL_FILES, f"{directory}/{LOG}")) as handles:
        reader = SegmentReader(REAL_FILES, f"{directory}/{LOG}", handles)
        if source is None:
            segments = [reader.open_sealed(name) for name in manifest.segments]
            mark_gaps(segments, manifest.index, catalogue)
            source = Source(directory, segments, find_problems(segments), manifest.index)
        keys = KeyRestore(
            directory=directory,
            source=source.path,
            log=CheckpointedLog(manifest.index, checkpoint.keys_mark, source.segments, f"{source.path}/{LOG}"),
            image=image,
            damaged_ids=source.problems.keys(),
            last_index=source.last_index,
        )
        report = keys.run(skip_damaged=skip_damaged or identity.damaged)
        damaged = _rewrite_segments(reader, source, image, identity.cluster_id)

    lost = [_described(records, image) for records in still_retained(damaged, catalogue, later)] if damaged else []
    if identity.damaged and (lost or has_lost_keys(report)):
        what = f"records are damaged ({lost[0]})" if lost else "KV keys are lost"
        raise CorruptLog(f"{what}; start this member on an empty disk, to copy them from its cluster")
    if lost and not skip_damaged:
        more = f" and {len(lost) - 3} more ranges" if len(lost) > 3 else ""
        raise SkippableDamage(f"these records are damaged: {'; '.join(lost[:3])}{more}. --skip-damaged restores all the others")
    report += [f"rewrote a damaged segment: {problem}" for problem in source.problems.values()]
    return [*report, *(f"lost: {records}" for records in lost)]


def _rewrite_segments(target: SegmentReader, source: Source, image: StateImage, cluster_id: str) -> list[RecordRange]:
    """Write the source's damaged segments to the directory of ``target``, and return the records that are lost.

    The oldest comes first, because a survey takes its first offsets from the previous segment.
    """
    log_starts = log_starts_of(image)
    end_offsets: dict[int, int] = {
        partition_uid(topic.topic_id, number): partition.next_offset
        for topic in image.topics
        for number, partition in enumerate(topic.partitions)
    }
    view = View(tuple(source.segments), ())
    lost = []
    for number, segment in enumerate(source.segments):
        if segment.segment_id not in source.problems:
            continue
        found = survey(segment, log_starts, view, end_offsets)
        data = readable_bytes(f"{source.path}/{LOG}/{segment.name}") if found.lost else b""
        filled, missing = fill_gaps(found, data, view.sealed[number - 1] if number else None)
        lost += missing

        path = f"{target.directory}/{segment.name}"
        is_packed = segment.trailer.packed
        renamed = SealedSegment(target, segment.name, attrs.evolve(segment.trailer, cluster_id=cluster_id), segment.size_bytes)
        write_body = partial(filled.write_body, is_packed=is_packed, mask=Mask(image.erasures), packing=Packing())
        write_segment(REAL_FILES, path + TEMPORARY_SUFFIX, [renamed], filled.ends, write_body, is_packed=is_packed, preallocate=0)
        os.rename(path + TEMPORARY_SUFFIX, path)
        rewritten = target.open_sealed(segment.name)
        rewritten.is_derived = segment.is_derived
        view = view.replacing(segment, rewritten)
    REAL_FILES.fsync_dir(target.directory)
    return lost


def _described(records: RecordRange, image: StateImage) -> str:
    name = next(topic.name for topic in image.topics if topic.topic_id == topic_of(records.uid))
    return f"topic {name!r}, partition {partition_of(records.uid)}, offsets {records.first} to {records.stop - 1}"
