"""Opening a log directory: checking its identity, recovering the log, and handling the loss of synced data.

A standalone node that lost synced data does not start, because there is no other copy. A cluster member truncates its log,
raises its *incarnation* (a number by which the other members notice the loss) and is marked as *damaged* until they have
repaired it. A member whose directory has no ``meta`` file also starts as damaged, because the disk may be a replacement for one
that held its term and vote. See guarantees S-1 and R-16, and ADR 0019.
"""

from __future__ import annotations

import attrs

from ayder.model.errors import CorruptLog, LostBytes
from ayder.storage import damage
from ayder.storage.files import NO_SPACE, Poison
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


def open_directory(
    reader: SegmentReader, poison: Poison, identity: MetaState, *, is_member: bool, start_over: bool = False
) -> Opened:
    """Open a log directory, initialising it if it is new.

    ``identity`` is the contents of a new ``meta`` file; an existing one must name the same node. The log may be truncated only
    if ``is_member`` is true. If ``start_over`` is true, the existing log is moved aside and replaced by an empty one. Raises
    ``CorruptLog``, ``StorageFull``, ``StoragePoisoned`` or ``OSError``.
    """
    names = reader.files.listdir(reader.directory)
    meta, warnings = _open_meta(reader, poison, names, identity, is_member=is_member)
    try:
        if start_over:
            dropped, log = _start_over(reader, meta, identity.incarnation)
        elif is_member:
            dropped, log = _recover_member(reader, names, meta, identity.incarnation, warnings)
        else:
            dropped = DroppedSegments.load_or_empty(reader.files, reader.directory, names)
            log = recover_log(reader, Listing.of(names, dropped), dropped, meta.state)
    except BaseException:
        meta.close()
        raise
    log.report.warnings[:0] = warnings
    return Opened(meta, dropped, log)


def _recover_member(
    reader: SegmentReader, names: list[str], meta: MetaFile, incarnation: int, warnings: list[str]
) -> tuple[DroppedSegments, Recovered]:
    """Recover a member's whole log, or else its longest valid prefix, or else start an empty log.

    If data is lost, the node's incarnation number is raised, so that its peers repair it, and ``warnings`` gets the reason.
    """
    files, directory = reader.files, reader.directory
    is_marked_corrupt = damage.is_marked_corrupt(names)
    if damage.is_marked_unusable(names):
        warnings.append(
            f"{directory}: state that the log depends on is lost, so the log starts empty and is repaired from the other nodes"
        )
        return _start_over(reader, meta, incarnation)
    try:
        dropped = DroppedSegments.load_or_empty(files, directory, names)
        if is_marked_corrupt:
            raise LostBytes(f"{directory}: corruption was detected before the last shutdown")
        return dropped, recover_log(reader, Listing.of(names, dropped), dropped, meta.state)
    except LostBytes as lost:
        warnings.append(f"{lost}. The log is truncated at that point and repaired from the other nodes")
    try:
        dropped = DroppedSegments.load_or_empty(files, directory, names)
        ids = Listing.of(names, dropped).segments
        if damage.truncate_to_valid_prefix(reader, ids, dropped, meta, incarnation, thorough=is_marked_corrupt):
            return dropped, recover_log(reader, Listing.of(files.listdir(directory), dropped), dropped, meta.state)
    except LostBytes as lost:
        warnings.append(str(lost))
    warnings.append(f"{directory}: no part of the log is usable, so it starts empty")
    return _start_over(reader, meta, incarnation)


def _start_over(reader: SegmentReader, meta: MetaFile, incarnation: int) -> tuple[DroppedSegments, Recovered]:
    files, directory = reader.files, reader.directory
    damage.start_over(files, directory, files.listdir(directory), meta, incarnation)
    dropped = DroppedSegments(files, directory, [])
    return dropped, recover_log(reader, Listing(), dropped, meta.state)


def _open_meta(
    reader: SegmentReader, poison: Poison, names: list[str], identity: MetaState, *, is_member: bool
) -> tuple[MetaFile, list[str]]:
    """Open the ``meta`` file, creating it if necessary. Returns the file and any warnings."""
    files, directory = reader.files, reader.directory
    warnings = []
    try:
        if META_FILE in names:
            return _require_own_identity(MetaFile.open(files, directory, poison), directory, identity, is_member=is_member), []
        if Listing.of(names, DroppedSegments(files, directory, [])).segments:
            raise LostBytes(
                f"{directory}/{META_FILE} is missing although segments exist, so it is unknown which writes were "
                "acknowledged. Leave the directory unchanged and restore a backup"
            )
    except LostBytes as lost:
        if not is_member:
            raise
        warnings.append(f"{lost}. This node keeps the valid part of its log and is repaired from the other nodes")
    try:
        return MetaFile.create(files, directory, poison, identity), warnings
    except OSError as error:
        if error.errno in NO_SPACE:
            raise StorageFull(f"no space to create a log in {directory}: {error}") from error
        raise


def _require_own_identity(meta: MetaFile, directory: str, identity: MetaState, *, is_member: bool) -> MetaFile:
    """Return ``meta`` if it belongs to this node and cluster. Otherwise close it and raise ``CorruptLog``."""
    state = meta.state
    problem = ""
    if state.node_id != identity.node_id:
        problem = f"{directory} belongs to node {state.node_id!r}, but this node is {identity.node_id!r}"
    elif is_member and state.cluster_id != identity.cluster_id and not state.joined:
        problem = (
            f"{directory} belongs to another cluster ({state.cluster_id}), not the one named by cluster.name "
            f"({identity.cluster_id}). It was created by a standalone node or by a cluster with a different name. "
            "Start this node on an empty directory. To bring a standalone node's data into a cluster, add members to "
            "that node (POST /ha/membership/add), or restore its backup on every initial member with `ayder restore "
            "--new-cluster`"
        )
    if problem:
        meta.close()
        raise CorruptLog(problem)
    return meta
