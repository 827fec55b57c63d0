"""Opening a log directory: checking its identity, recovering the log, and handling the loss of synced data.

A standalone node that lost synced data refuses to start, because there is no other copy. A cluster member truncates its log,
moves to a higher incarnation and is marked as damaged. A member whose directory has no ``meta`` file also starts as damaged,
because the disk may be a replacement for one that held its term and vote. See guarantees S-1 and R-16, and ADR 0019.
"""

from __future__ import annotations

import attrs

from ayder.model.errors import CorruptLog, LostBytes
from ayder.storage import damage
from ayder.storage.files import NO_SPACE, Files, Poison
from ayder.storage.interface import StorageFull
from ayder.storage.meta import META_FILE, DroppedSegments, MetaFile, MetaState
from ayder.storage.recovery import Listing, Recovered, recover_log
from ayder.storage.segments.sealed import SegmentReader


@attrs.frozen
class Opened:
    """An open log directory."""

    meta: MetaFile
    dropped: DroppedSegments
    log: Recovered


def open_directory(reader: SegmentReader, poison: Poison, identity: MetaState, *, start_over: bool = False) -> Opened:
    """Open a log directory, initialising it if it is new.

    ``identity.damaged`` is true for a cluster member, whose log may be truncated. If ``start_over`` is true, the existing log
    is moved aside and replaced by an empty one. Raises ``CorruptLog``, ``StorageFull``, ``StoragePoisoned`` or ``OSError``.
    """
    files, directory = reader.files, reader.directory
    names = files.listdir(directory)
    meta, warnings = _open_meta(files, directory, poison, names, identity)
    try:
        if start_over:
            dropped, log = _start_over(reader, meta, identity)
        else:
            dropped, log = _recover(reader, names, meta, identity, warnings)
    except BaseException:
        meta.close()
        raise
    log.report.warnings[:0] = warnings
    return Opened(meta, dropped, log)


def _recover(
    reader: SegmentReader, names: list[str], meta: MetaFile, identity: MetaState, warnings: list[str]
) -> tuple[DroppedSegments, Recovered]:
    files, directory, member = reader.files, reader.directory, identity.damaged
    if member and damage.is_marked_unusable(names):
        warnings.append(
            f"{directory}: state that the log depends on is lost, so the log starts empty and is repaired from the other nodes"
        )
        return _start_over(reader, meta, identity)
    try:
        dropped = DroppedSegments.load(files, directory, names)
        listing = Listing.of(names, dropped)
        if member and damage.is_marked_corrupt(names):
            raise LostBytes(f"{directory}: corruption was detected before the last shutdown")
        return dropped, recover_log(reader, listing, dropped, meta.state)
    except LostBytes as lost:
        if not member:
            raise
        warnings.append(f"{lost}. The log is truncated at that point and repaired from the other nodes")
    try:
        dropped = DroppedSegments.load(files, directory, names)
        ids = Listing.of(names, dropped).segments
        if damage.truncate_to_valid_prefix(
            reader, ids, dropped, meta, identity.incarnation, thorough=damage.is_marked_corrupt(names)
        ):
            return dropped, recover_log(reader, Listing.of(files.listdir(directory), dropped), dropped, meta.state)
    except LostBytes as lost:
        warnings.append(str(lost))
    warnings.append(f"{directory}: no part of the log is usable, so it starts empty")
    return _start_over(reader, meta, identity)


def _start_over(reader: SegmentReader, meta: MetaFile, identity: MetaState) -> tuple[DroppedSegments, Recovered]:
    files, directory = reader.files, reader.directory
    damage.start_over(files, directory, files.listdir(directory), meta, identity.incarnation)
    dropped = DroppedSegments(files, directory, [])
    return dropped, recover_log(reader, Listing(), dropped, meta.state)


def _open_meta(
    files: Files, directory: str, poison: Poison, names: list[str], identity: MetaState
) -> tuple[MetaFile, list[str]]:  # fmt: skip
    """Open the ``meta`` file, creating it if necessary. Returns the file and any warnings."""
    warnings = []
    try:
        if META_FILE in names:
            return _require_own_identity(MetaFile.open(files, directory, poison), directory, identity), []
        if Listing.of(names, DroppedSegments(files, directory, [])).segments:
            raise LostBytes(
                f"{directory}/{META_FILE} is missing although segments exist, so it is unknown which writes were "
                "acknowledged. Leave the directory unchanged and restore a backup"
            )
    except LostBytes as lost:
        if not identity.damaged:
            raise
        warnings.append(f"{lost}. This node keeps the valid part of its log and is repaired from the other nodes")
    try:
        return MetaFile.create(files, directory, poison, identity), warnings
    except OSError as error:
        if error.errno in NO_SPACE:
            raise StorageFull(f"no space to create a log in {directory}: {error}") from error
        raise


def _require_own_identity(meta: MetaFile, directory: str, identity: MetaState) -> MetaFile:
    """Return ``meta`` if it belongs to this node and cluster. Otherwise close it and raise ``CorruptLog``."""
    state = meta.state
    objection = ""
    if state.node_id != identity.node_id:
        objection = f"{directory} belongs to node {state.node_id!r}, but this node is {identity.node_id!r}"
    elif identity.damaged and state.cluster_id != identity.cluster_id and not state.joined:
        objection = (
            f"{directory} belongs to another cluster ({state.cluster_id}), not the one named by cluster.name "
            f"({identity.cluster_id}). It was created by a standalone node or by a cluster with a different name. "
            "Start this node on an empty directory. To bring a standalone node's data into a cluster, add members to "
            "that node (POST /ha/membership/add), or restore its backup on every initial member with `ayder restore "
            "--new-cluster`"
        )
    if objection:
        meta.close()
        raise CorruptLog(objection)
    return meta
