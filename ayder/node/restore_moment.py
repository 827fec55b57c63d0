"""Restores the state of any kept moment from an archive into an empty data directory.

``archive/restore_point.py`` chooses the history and the point in it. This module writes the files of the newest copy before that
point, appends the entries after the copy, and verifies the result. Everything here blocks.

The entries are appended to the log as a node does it, and applied at its first start. Where a copy is damaged, the one before it
leads to the same state. Where the log is damaged, the newest whole state before that is offered, and nothing is restored unless
it is asked for.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

import attrs

from ayder.archive.bucket import MissingObject
from ayder.archive.erased_entries import EntryMasks
from ayder.archive.erased_files import clear_kv_checksum, erase_file
from ayder.archive.erasure_list import ErasureList
from ayder.archive.histories import Histories
from ayder.archive.later_erasures import LaterErasures
from ayder.archive.log_object import LogObject
from ayder.archive.reader import ArchivedSet, LogEnd, SnapshotRef, entries_after
from ayder.archive.restore_point import RestorePoint, find_restore_point, time_text
from ayder.archive.survey import ArchiveCatalog
from ayder.archive.timeline import Timeline
from ayder.broker.state.checkpoint import decode_image, without_membership
from ayder.config.settings import Config
from ayder.model.commands import PutStream, decode_block
from ayder.model.entries import EntryKind, HardState, LogEntry
from ayder.model.errors import CorruptLog
from ayder.node.archiving import open_archive
from ayder.node.restore import EXPIRY_NOTICE, MEMBER_NOTICE, identity_for
from ayder.node.verify import Findings, verify_files
from ayder.storage.backends import log_store_backend
from ayder.storage.directory_lock import LOCK_FILE
from ayder.storage.files import REAL_FILES, TEMPORARY_SUFFIX, Files, read_file
from ayder.storage.interface import LogStore
from ayder.storage.meta import MetaState
from ayder.storage.snapshots.checkpoints import checkpoint_name, read_checkpoint
from ayder.storage.snapshots.restore import RESTORING, restore_archive
from ayder.storage.snapshots.snapshot_set import CHECKPOINTS, LOG

__all__ = ["restore_moment"]

_APPEND_BYTES: Final = 16 << 20
"""So much goes to disk with one sync."""


@attrs.frozen
class _Wanted:
    """What is to be restored, and where to."""

    config: Config
    new_cluster: bool
    incarnation: int
    on_progress: Callable[[int], None]
    erased: EntryMasks
    """The erasures that the archive has not carried out yet."""
    histories: Histories
    point: RestorePoint


def restore_moment(
    url: str,
    config: Config,
    *,
    until_ms: int | None,
    new_cluster: bool,
    incarnation: int,
    on_progress: Callable[[int], None],
    history: str | None = None,
    allow_unencrypted: bool = False,
) -> Findings:
    """Restore the archive at ``url`` into the empty data directory of ``config``; returns what was found.

    ``until_ms``: the last timestamp that counts. ``incarnation`` is as for ``restore``. ``on_progress`` is called with
    the number of bytes that were read. ``history`` names the only line to consider. Raises ``CorruptLog``, ``BucketError``,
    ``WrongIdentity``, ``NotEmpty``, ``DirectoryInUse``, ``OSError``, and ``ConfigError`` where a library is missing; then the
    directory is empty again.
    """
    archived = open_archive(url, config.archive)
    if allow_unencrypted:
        archived = archived.allowing_unencrypted()
    erasures = ErasureList(archived)
    erasures.load()
    if erasures.damages:
        raise CorruptLog(f"{erasures.damages[0]}. It says what was erased: delete it only to restore that too")
    damages: dict[SnapshotRef, str] = {}
    while True:
        histories = Histories(archived)  # anew for each attempt: an erasure may have rewritten the copy that failed
        point = find_restore_point(histories, until_ms, history)
        snapshot = next((one for one in point.snapshots if one not in damages), None)
        if snapshot is None:
            raise CorruptLog("; ".join(list(damages.values())[:3]))
        wanted = _Wanted(config, new_cluster, incarnation, on_progress, EntryMasks(erasures.erasures), histories, point)
        try:
            findings = _restore(archived, snapshot, wanted)
        except _DamagedCopy as damage:
            damages[snapshot] = str(damage)
            continue
        findings.facts[:0] = [*point.notes, *(f"passed over a damaged copy: {damage}" for damage in damages.values())]
        return findings


class _DamagedCopy(CorruptLog):
    """The files of a copy are damaged; another one may lead to the same state."""


def _restore(archived: ArchiveCatalog, snapshot: SnapshotRef, wanted: _Wanted) -> Findings:
    directory = wanted.config.storage.data_dir
    try:
        manifest = archived.read_snapshot(snapshot.history_id, snapshot.name)
    except (CorruptLog, MissingObject) as damage:
        raise _DamagedCopy(str(damage)) from damage
    identity = identity_for(manifest.backup, wanted.config, wanted.new_cluster, wanted.incarnation)
    state = without_membership if wanted.new_cluster else bytes
    was_there = os.path.isdir(directory)
    files = ArchivedSet(archived, manifest, str(snapshot), wanted.on_progress)
    history = wanted.point.history
    end = LogEnd(manifest.mark, snapshot.name.timestamp_ms, max(history.end.index, history.head.index if history.head else 0))
    if identity.damaged and any(one.keys for one in wanted.erased.erasures):
        # The log of the running cluster names keys as they were, and here some may have other names already.
        raise CorruptLog(
            "keys are being erased from the archive: try again when that is done, or start this member on an empty disk"
        )
    rest = _Rest(archived, snapshot, end, identity, wanted)
    is_done = False
    try:
        restore_archive(files, directory, identity, state, finish=rest.add)
        is_done = True
    except (CorruptLog, MissingObject) as damage:
        if not rest.begun:
            raise _DamagedCopy(str(damage)) from damage
        raise
    finally:
        if files.begun and not is_done:  # else the directory is as it was, and may be somebody else's
            _clear(directory, was_there=was_there)
    end = rest.end
    source = f"archive of node {manifest.backup.node_id!r}: copy at entry {snapshot.name.index}"
    rest.findings.facts.insert(0, f"{source}, log up to entry {end.mark.index} of {time_text(end.timestamp_ms)}")
    if count := len(wanted.erased.erasures):
        rest.findings.facts.insert(1, f"left out what is being erased from the archive: {count} erasures")
    if identity.damaged:
        rest.findings.facts.append(MEMBER_NOTICE)
    elif wanted.point.log_time_ms is not None:
        rest.findings.facts.append(EXPIRY_NOTICE)
    return rest.findings


def _clear(directory: str, *, was_there: bool) -> None:
    """Remove what was written into an empty directory."""
    for name in (LOG, CHECKPOINTS):
        shutil.rmtree(f"{directory}/{name}", ignore_errors=True)
    for name in (RESTORING, LOCK_FILE):
        Path(directory, name).unlink(missing_ok=True)
    if not was_there:
        os.rmdir(directory)


@attrs.define
class _Rest:
    """What follows the files of a copy: the log behind it."""

    archived: ArchiveCatalog
    snapshot: SnapshotRef
    end: LogEnd
    identity: MetaState
    wanted: _Wanted
    begun: bool = False
    findings: Findings = attrs.field(factory=Findings)

    def add(self) -> None:
        """Append the entries and verify the directory. Raises ``CorruptLog``, ``BucketError``, ``OSError``."""
        self.begun = True
        config, until_ms = self.wanted.config, self.wanted.point.log_time_ms
        # A member gets later erasures from its running cluster, whose log it must not depart from.
        is_latest = until_ms is None and len(self.wanted.histories.all) == 1 and not self.wanted.erased.erasures
        may_erase = not (self.identity.damaged or is_latest)
        has_queries = may_erase and self._copy_has_queries()
        if self.wanted.erased.erasures:
            self._erase_files(f"{config.storage.data_dir}/")
        backend = log_store_backend(config.storage.log)
        log = backend.store.open(
            Path(config.storage.data_dir) / LOG,
            backend.make_options(attrs.asdict(config.storage)),
            monotonic_ns=time.monotonic_ns,
            node_id=self.identity.node_id,
            cluster_id=self.identity.cluster_id,
            incarnation=0,
        )
        try:
            for entries in _joined(entries_after(self.archived, self.snapshot, self.end, until_ms, self._without_erased)):
                self.wanted.on_progress(sum(len(one.payload) for one in entries))
                kept = [_founding(one) for one in entries] if self.wanted.new_cluster else entries
                log.append(kept, HardState(entries[-1].term, None))
                has_queries = has_queries or (may_erase and any(map(_creates_query, entries)))
            self._require_complete()
            notes = self._repeat_later_erasures(log) if has_queries else []
        finally:
            log.close()
        self.findings = verify_files(config.storage.data_dir)
        if self.findings.damages:
            raise CorruptLog("what was archived is damaged: " + "; ".join(self.findings.damages[:3]))
        self.findings.facts += notes

    def _require_complete(self) -> None:
        end, point = self.end, self.wanted.point
        is_short = end.damage and (point.log_time_ms is None or end.mark.log_time_ms < point.log_time_ms)
        if is_short or point.log_time_ms is not None:  # a log object only has the correction of the time when it was written
            end.timestamp_ms = (point.timeline or Timeline(point.history)).timestamp_at(end.mark.log_time_ms)
        if is_short:
            offer = f"The archive is whole up to entry {end.mark.index}: --until {time_text(end.timestamp_ms)} restores that"
            raise CorruptLog(f"{end.damage}. {offer}" if end.mark.log_time_ms else end.damage)

    def _copy_has_queries(self) -> bool:
        path = f"{self.wanted.config.storage.data_dir}/{CHECKPOINTS}/{checkpoint_name(self.snapshot.name.index)}"
        return bool(decode_image(read_checkpoint(read_file(REAL_FILES, path))[1]).streams)

    def _repeat_later_erasures(self, log: LogStore) -> list[str]:
        """Append the erasures that came after the restored point; returns remarks for the operator."""
        point, end = self.wanted.point, self.end
        later = LaterErasures(point.history, end.mark, end.timestamp_ms)
        later.add(self.wanted.erased.erasures)
        for history in self.wanted.histories.all:
            if point.log_time_ms is not None if history is point.history else history.written_ms > end.timestamp_ms:
                later.search(history)
        notes = [f"could not search for later erasures, so repeat recent ones: {damage}" for damage in later.damages[:3]]
        if entries := list(later.entries()):
            log.append(entries, HardState(entries[-1].term, None))
            notes.append("later erasures were appended to the log: continuous queries drop the erased rows when the node starts")
        return notes

    def _erase_files(self, root: str) -> None:
        mask = self.wanted.erased.of(self.snapshot.history_id, self.end.timestamp_ms - self.end.mark.log_time_ms)

        replaced = []

        def replace(name: str, write: Callable[[Files, str], None]) -> None:
            replaced.append(name)
            write(REAL_FILES, root + name + TEMPORARY_SUFFIX)
            os.rename(root + name + TEMPORARY_SUFFIX, root + name)

        names = [f"{folder}/{name}" for folder in (LOG, CHECKPOINTS) for name in sorted(os.listdir(root + folder))]
        open_segment = max(name for name in names if name.startswith(f"{LOG}/seg-"))
        for name in names:
            if name != open_segment:
                erase_file(REAL_FILES, root, name, mask, replace)
        if replaced and mask.names_keys:
            clear_kv_checksum(REAL_FILES, root, f"{CHECKPOINTS}/{checkpoint_name(self.snapshot.name.index)}", replace)
        for folder in (LOG, CHECKPOINTS):
            REAL_FILES.fsync_dir(root + folder)

    def _without_erased(self, found: LogObject) -> LogObject:
        return self.wanted.erased.without(self.snapshot.history_id, found) if self.wanted.erased.erasures else found


def _creates_query(entry: LogEntry) -> bool:
    return entry.kind is EntryKind.BLOCK and any(isinstance(command, PutStream) for *_, command in decode_block(entry.payload))


def _founding(entry: LogEntry) -> LogEntry:
    """The entry for a new cluster, whose members are those of the configuration."""
    return attrs.evolve(entry, kind=EntryKind.NOOP, payload=b"") if entry.kind is EntryKind.MEMBERSHIP else entry


def _joined(blocks: Iterable[list[LogEntry]]) -> Iterator[list[LogEntry]]:
    """The same entries in larger blocks: each is one write and one sync."""
    joined: list[LogEntry] = []
    size = 0
    for entries in blocks:
        joined += entries
        size += sum(len(one.payload) for one in entries)
        if size >= _APPEND_BYTES:
            yield joined
            joined, size = [], 0
    if joined:
        yield joined
