"""Starts a new cluster from the data directory of a stopped node, for when a majority of the old cluster is lost for good.

The new directory gets the newest intact checkpoint, the log's segment files up to it, the exports of the KV store,
and every later log entry. The stopped node cannot know which of its last entries were committed, because the leader may have
acknowledged them to clients without telling it. So all are kept, and the new cluster commits them. Membership entries become
no-ops, because the configuration names the new members. The KV store's database is not copied; the first start rebuilds it.

The source is verified before the new directory is touched, and is never written to. Everything here blocks.
"""

from __future__ import annotations

import datetime
import os
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import attrs

from ayder.broker.state.checkpoint import decode_image, without_membership
from ayder.broker.state.timestamps import Timestamps
from ayder.config.settings import Config
from ayder.kv.exports import KvExports
from ayder.model.commands import CorrectClock, decode_block
from ayder.model.entries import EntryKind, HardState, LogEntry, LogIndex, Term
from ayder.model.errors import CorruptLog, LostBytes
from ayder.node.restore_damage import remove_damage
from ayder.node.verify import Findings
from ayder.storage.backends import log_store_backend
from ayder.storage.files import Poison
from ayder.storage.interface import LogStore
from ayder.storage.meta import DROPPED_FILE, MetaState
from ayder.storage.read_only import ReadOnlyFiles
from ayder.storage.segments.lookup import View
from ayder.storage.snapshots.checkpoints import FileCheckpointStore, checkpoint_name
from ayder.storage.snapshots.install import is_installing
from ayder.storage.snapshots.restore import restore_archive
from ayder.storage.snapshots.snapshot_set import CHECKPOINTS, LOG, Manifest, Part
from ayder.storage.snapshots.stopped_directory import DirectorySet, StoppedLog, locked_for_reading, open_stopped_log
from ayder.storage.start_record import StartFile


@attrs.frozen
class _Position:
    """A position in the log. ``log_time_ms + correction_ms`` is the wall-clock time at which that entry was written."""

    index: LogIndex = 0
    term: Term = 0
    log_time_ms: int = 0
    correction_ms: int = 0


def restore_directory(
    source: str, config: Config, new_identity: Callable[[str], MetaState], *, skip_damaged: bool = False
) -> Findings:
    """Restore ``source`` into the empty data directory of ``config``, as an initial member of a new cluster.

    ``new_identity`` is called with the old cluster id, and its exceptions propagate. Raises ``CorruptLog``,
    ``DirectoryInUse`` or ``NotEmpty`` without leaving any file, or ``OSError``.
    """
    with locked_for_reading(source):
        if is_installing(source):
            raise CorruptLog(
                f"the node in {source} was stopped while installing a snapshot. Start the node once with its old "
                "configuration to complete the installation (the other nodes are not needed), stop it, and restore "
                "again"
            )
        try:
            with open_stopped_log(source) as log:
                return _restore(source, log, config, new_identity(log.meta.cluster_id), skip_damaged)
        except LostBytes as lost:
            raise CorruptLog(
                f"{lost}. To recover the entries before the damage, start a cluster member once on a copy of the "
                "directory, with its old configuration, which truncates the log at the damage. Then restore from that "
                "copy"
            ) from lost


def _restore(source: str, log: StoppedLog, config: Config, identity: MetaState, skip_damaged: bool) -> Findings:
    if not log.recovered.last_index:
        raise CorruptLog(f"{source} has an empty log: there is nothing to restore")
    findings, damages = Findings(), log.damages()
    start = _newest_checkpoint(source, log, findings)
    replayed = attrs.evolve(
        log, view=View(tuple(s for s in log.view.sealed if s.trailer.end_index > start.index), log.view.unsealed)
    )
    if damages and (fatal := replayed.damages()):
        raise CorruptLog(f"{source} is damaged: " + "; ".join(fatal[:3]))
    names = [*_files_until(source, log, start.index), *_exports(source, log, findings)]
    parts = tuple(Part(name, os.path.getsize(f"{source}/{name}"), crc=0) for name in names)  # already verified, so no checksum
    files = DirectorySet(source, Manifest(start.index, start.term, start.log_time_ms, log.meta.cluster_id, b"", parts))
    findings.report += _report(source, log, start)

    def finish() -> None:
        if damages:
            later = log.entries_after(start.index)
            try:
                findings.report += remove_damage(config.storage.data_dir, files.set, identity, later, skip_damaged=skip_damaged)
            except CorruptLog as damage:
                raise CorruptLog(f"{source} is damaged: {damage}") from None
        # The later entries are encoded again instead of being copied, because their checksums depend on the cluster id.
        with closing(open_restored_log("aof", config, identity)) as new_log:  # "aof" is the format of the copied files
            for entries in log.entries_after(start.index):
                new_log.append([without_members(entry) for entry in entries], HardState(entries[-1].term, None))

    restore_archive(files, config.storage.data_dir, identity, without_membership, finish=finish)
    return findings


def _newest_checkpoint(source: str, log: StoppedLog, findings: Findings) -> _Position:
    """Return the position of the newest valid checkpoint, or the start of the log if there is none.

    Raises ``CorruptLog`` if the log cannot be replayed from that position.
    """
    start = _Position()
    if os.path.isdir(f"{source}/{CHECKPOINTS}"):
        checkpoints = FileCheckpointStore(f"{source}/{CHECKPOINTS}", ReadOnlyFiles())
        if newest := checkpoints.newest():
            image = decode_image(newest[1])
            start = _Position(newest[0], image.applied_term, image.log_time_ms, Timestamps(image.timestamps).correction_ms)
        findings.report += checkpoints.damaged
    first, last = log.view.complete_from, log.recovered.last_index
    if not first - 1 <= start.index <= last:
        raise CorruptLog(
            f"{source} is incomplete: its log has entries {first} to {last}, but its newest usable checkpoint is at "
            f"entry {start.index}"
        )
    return start


def _files_until(source: str, log: StoppedLog, index: LogIndex) -> list[str]:
    """Return the names of the checkpoint at ``index`` and of the log files that it covers."""
    if not index:
        return []
    segments = [segment for segment in log.view.sealed if segment.trailer.end_index <= index]
    if not segments or segments[-1].trailer.end_index != index:
        raise CorruptLog(  # a standalone node may have garbage-collected this segment; a member keeps it
            f"{source} has no sealed segment that ends at its newest usable checkpoint (entry {index}): start its node on a copy "
            "of it and take a backup"
        )
    dropped = [f"{LOG}/{DROPPED_FILE}"] if os.path.exists(f"{source}/{LOG}/{DROPPED_FILE}") else []
    return [f"{CHECKPOINTS}/{checkpoint_name(index)}", *dropped, *(f"{LOG}/{segment.name}" for segment in segments)]


def _exports(source: str, log: StoppedLog, findings: Findings) -> list[str]:
    """Return the names of the valid KV export files. Raises ``CorruptLog`` if the KV store cannot be rebuilt."""
    if not os.path.isdir(f"{source}/{CHECKPOINTS}"):
        return []
    exports = KvExports(f"{source}/{CHECKPOINTS}", ReadOnlyFiles())
    indexes = [index for index in exports.indexes() if index <= log.recovered.last_index]
    intact = [index for index in indexes if exports.verifies(index)]
    # If the newest export (``indexes[0]``) is damaged, the log must be complete from the newest intact one onwards.
    if indexes and indexes[0] not in intact and log.view.complete_from > max(intact, default=0) + 1:
        raise CorruptLog(f"{exports.path(indexes[0])} is damaged, and the KV store cannot be rebuilt without it")
    findings.report += [f"{exports.path(index)} is damaged and was skipped" for index in indexes if index not in intact]
    return [f"{CHECKPOINTS}/{os.path.basename(exports.path(index))}" for index in intact]


def open_restored_log(store_name: str, config: Config, identity: MetaState) -> LogStore:
    """Open the log in the data directory that a restore is filling, in order to append the remaining entries."""
    backend = log_store_backend(store_name)
    return backend.store.open(
        Path(config.storage.data_dir) / LOG,
        backend.make_options(attrs.asdict(config.storage)),
        monotonic_ns=time.monotonic_ns,
        node_id=identity.node_id,
        cluster_id=identity.cluster_id,
        incarnation=0,
    )


def without_members(entry: LogEntry) -> LogEntry:
    """Turn a membership entry into a no-op, because a new cluster takes its members from the configuration."""
    return attrs.evolve(entry, kind=EntryKind.NOOP, payload=b"") if entry.kind is EntryKind.MEMBERSHIP else entry


# -- the report ---------------------------------------------------------------------------------------------------------
def _report(source: str, log: StoppedLog, start: _Position) -> list[str]:
    end = _last_entry(log, start)
    written_at = datetime.datetime.fromtimestamp((end.log_time_ms + end.correction_ms) // 1000, datetime.UTC)
    lines = [
        f"data directory of node {log.meta.node_id!r}: last entry {end.index}, written at {written_at:%Y-%m-%dT%H:%M:%SZ}",
        "may be missing: writes that the other nodes acknowledged without this one, because it was behind, cut off or down",
    ]
    if log.meta.damaged:
        lines.append("may be missing: older writes too, because this node had lost data and was not fully repaired yet")
    committed = max(start.index, _recorded_commit(source, log))
    doubtful = "only writes whose response was lost; every entry was committed"
    if committed < end.index:
        doubtful = f"writes in entries {committed + 1} to {end.index}, which this node had not recorded as committed"
    lines.append(f"may be present although never acknowledged: {doubtful}")
    return lines


def _last_entry(log: StoppedLog, start: _Position) -> _Position:
    """Return the position of the last entry.

    Every entry after ``start`` is decoded, so a log that this release cannot apply is rejected now instead of at the first
    start.
    """
    end, correction_ms = start, start.correction_ms
    for entries in log.entries_after(start.index):
        blocks = [entry.payload for entry in entries if entry.kind is EntryKind.BLOCK]
        for block in blocks:
            for *_, command in decode_block(block):
                if isinstance(command, CorrectClock):
                    correction_ms = command.correction_ms
        end = _Position(entries[-1].index, entries[-1].term, entries[-1].log_time_ms, correction_ms)
    return end


def _recorded_commit(source: str, log: StoppedLog) -> LogIndex:
    """Return a lower bound for the commit index, or 0 for a standalone node, which records none."""
    with suppress(FileNotFoundError, LostBytes), closing(StartFile.open(ReadOnlyFiles(), source, Poison())) as starts:
        if starts.state.incarnation == log.meta.incarnation:
            return starts.state.committed_index
    return 0
