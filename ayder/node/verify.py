"""Verifies a data directory or a backup by reading every byte and checking every checksum. All functions block.

A directory is opened in the same way as at start-up, but read-only, so verification changes nothing and finds the problems that
the next start would find. The KV store's LMDB database is not checked, because it can be rebuilt from the log and an export.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing

import attrs

from ayder.broker.state.checkpoint import decode_image
from ayder.kv.exports import ExportReader
from ayder.model.entries import LogIndex
from ayder.model.errors import CorruptLog
from ayder.storage.files import Files, read_file
from ayder.storage.meta import DroppedSegments
from ayder.storage.read_only import ReadOnlyFiles
from ayder.storage.segments import verification
from ayder.storage.segments.footer import TRAILER_BYTES, Trailer
from ayder.storage.segments.handles import FileHandles, PageCache
from ayder.storage.segments.sealed import SealedSegment, SegmentReader
from ayder.storage.segments.segment import segment_id_of
from ayder.storage.snapshots.backup_tar import Archive, ArchiveFiles
from ayder.storage.snapshots.checkpoints import read_checkpoint
from ayder.storage.snapshots.snapshot_set import CHECKPOINTS, LOG, Manifest
from ayder.storage.snapshots.stopped_directory import locked_for_reading, open_stopped_log


@attrs.define(slots=True)
class Findings:
    """The result of a check: ``report`` describes the data that was read, and ``damages`` lists the problems found."""

    report: list[str] = attrs.field(factory=list)
    damages: list[str] = attrs.field(factory=list)
    segment_damages: list[str] = attrs.field(factory=list)
    """The ``damages`` of a backup that are within one sealed segment, which a restore may be able to remove."""


def verify(path: str) -> Findings:
    """Verify the data directory or backup at ``path``.

    Raises ``CorruptLog`` if damage prevents further reading, ``DirectoryInUse`` or ``OSError``.
    """
    if os.path.isdir(path):
        return verify_directory(path)
    with closing(Archive(path)) as archive:
        return verify_archive(archive)


def verify_archive(archive: Archive) -> Findings:
    """Verify a backup's checksums, and that its log and state are consistent. Raises ``CorruptLog`` or ``OSError``."""
    archive.check()
    manifest, files = archive.set, ArchiveFiles(archive)
    findings = Findings()
    findings.report.append(
        f"backup of node {archive.manifest.node_id!r} at entry {manifest.index}, term {manifest.term}: "
        f"{len(manifest.parts)} parts, {archive.size_bytes} bytes"
    )
    checkpoint_index = _check_checkpoint(files, manifest.checkpoint, findings)
    if checkpoint_index not in (None, manifest.index):
        findings.damages.append(
            f"{manifest.checkpoint} is at entry {checkpoint_index}, but the backup is at entry {manifest.index}"
        )
    for part in manifest.parts:
        if part.name.startswith(f"{CHECKPOINTS}/kv-"):
            _check_export(files, part.name, manifest.index, findings)
    _check_sealed_log(files, manifest, findings)
    return findings


def verify_directory(path: str) -> Findings:
    """Verify the data directory of a stopped node.

    Raises ``CorruptLog`` for a log that cannot be opened, ``DirectoryInUse``, ``OSError``.
    """
    with locked_for_reading(path):
        return verify_files(path)


def verify_files(path: str) -> Findings:
    """Verify the files of a data directory that the caller has locked. Raises ``CorruptLog`` or ``OSError``."""
    files, findings = ReadOnlyFiles(), Findings()
    last = _check_log(path, findings)
    if not os.path.isdir(f"{path}/{CHECKPOINTS}"):
        return findings
    for name in sorted(files.listdir(f"{path}/{CHECKPOINTS}")):
        if name.endswith(".ckp"):
            checkpoint_index = _check_checkpoint(files, f"{path}/{CHECKPOINTS}/{name}", findings)
            if checkpoint_index is not None and checkpoint_index > last:
                findings.damages.append(f"{name} is at entry {checkpoint_index}, but the log ends at entry {last}")
        elif name.endswith(".kvx"):
            _check_export(files, f"{path}/{CHECKPOINTS}/{name}", last, findings)
    return findings


# -- individual checks ------------------------------------------------------------------------------------------------
def _check_checkpoint(files: Files, path: str, findings: Findings) -> LogIndex | None:
    """Verify a checkpoint and return its index, or ``None`` if it cannot be decoded."""
    try:
        index, state = read_checkpoint(read_file(files, path))
        image = decode_image(state)
    except CorruptLog as error:
        findings.damages.append(f"{path}: {error}")
        return None
    if image.applied_index != index:
        findings.damages.append(f"{path} is labelled as entry {index}, but contains the state at entry {image.applied_index}")
    findings.report.append(f"{path}: state at entry {index}, {len(image.topics)} topics, {len(image.groups)} groups")
    return index


def _check_export(files: Files, path: str, last: LogIndex, findings: Findings) -> None:
    try:
        with closing(ExportReader(path, files)) as export:
            export.verify()
            stats = export.stats
    except CorruptLog as error:
        findings.damages.append(str(error))
        return
    if stats.applied_index > last:
        findings.damages.append(f"{path} is at entry {stats.applied_index}, but the log ends at entry {last}")
    findings.report.append(f"{path}: {stats.keys} keys (including internal keys) at entry {stats.applied_index}")


def _check_log(path: str, findings: Findings) -> LogIndex:
    """Verify all segments of a data directory and return the last log index."""
    with open_stopped_log(path) as stopped:
        findings.damages += stopped.damages()
    log, directory = stopped.recovered, f"{path}/{LOG}"
    findings.report.append(
        f"{directory}: node {stopped.meta.node_id!r}, {len(log.sealed)} sealed segments and {len(log.unsealed)} "
        f"unsealed, last entry {log.last_index}, term {log.hard_state.term}"
    )
    if log.report.torn_bytes:
        findings.report.append(
            f"{directory}: {log.report.torn_bytes} bytes after the last entry are an incomplete write that was never acknowledged"
        )
    return log.last_index


def _check_sealed_log(files: Files, manifest: Manifest, findings: Findings) -> None:
    """Verify that a snapshot's segments are intact and contiguous, and that the last one ends at the checkpoint."""
    dropped = DroppedSegments.load(files, LOG, files.listdir(LOG))
    reader = SegmentReader(files, LOG, FileHandles(files, LOG), PageCache())
    before: Trailer | None = None
    for segment in _sealed_segments(reader, manifest, findings):
        problems = verification.verify_sealed(segment)
        findings.damages += problems
        findings.segment_damages += problems
        trailer = segment.trailer
        first = 1 if before is None else before.segment_id + 1
        if not dropped.covers(first, trailer.segment_id - 1):  # a gap is allowed only for segments that were removed on purpose
            findings.damages.append(f"segments {first} to {trailer.segment_id - 1} are missing")
        # Each segment stores the checksum of the last entry before it (``chain_in``) and of its own last entry (``chain_out``).
        if before is not None and first == trailer.segment_id and before.chain_out != trailer.chain_in:
            findings.damages.append(f"{segment.name} does not continue the segment before it")
        before = trailer
    last = 0 if before is None else before.end_index
    if last != manifest.index:
        findings.damages.append(f"the segments end at entry {last}, but the checkpoint is at entry {manifest.index}")
    findings.report.append(f"{LOG}: {len(manifest.segments)} sealed segments, last entry {last}")


def _sealed_segments(reader: SegmentReader, manifest: Manifest, findings: Findings) -> Iterator[SealedSegment]:
    for name in manifest.segments:
        fd = reader.files.open(f"{LOG}/{name}", write=False)
        size = reader.files.size(fd)
        trailer = Trailer.decode(reader.files.pread(fd, TRAILER_BYTES, max(0, size - TRAILER_BYTES)))
        reader.files.close(fd)
        if trailer is None or trailer.segment_id != segment_id_of(name) or trailer.cluster_id != manifest.cluster_id:
            findings.damages.append(f"{LOG}/{name} is not a sealed segment of this log")
        else:
            yield SealedSegment(reader, name, trailer, size)
