"""Restores the state of any kept moment from an archive into an empty data directory.

Owns: the order: the files of the newest copy before the moment, the entries behind it, then everything is verified. Must not
know: objects and their names (``ayder/archive/``), how a data directory is written (``storage/snapshots/restore.py``). Blocking.

The entries are appended to the log as a node does it, and applied at its first start. Where a copy is damaged, the one before it
leads to the same state. Where the log is damaged, the newest whole state before that is offered, and nothing is restored unless
it is asked for.
"""

from __future__ import annotations

import datetime
import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

import attrs

from ayder.archive.bucket import MissingObject
from ayder.archive.erased_entries import EntryMasks
from ayder.archive.erased_files import erase_file, forget_keys
from ayder.archive.erasure_list import ErasureList
from ayder.archive.log_object import LogObject
from ayder.archive.reader import ArchivedSet, FoundCopy, LogEnd, copies_until, entries_behind
from ayder.archive.survey import Archived
from ayder.broker.state.checkpoint import without_membership
from ayder.config.settings import Config
from ayder.model.entries import EntryKind, HardState, LogEntry
from ayder.model.errors import CorruptLog
from ayder.node.archiving import open_archive
from ayder.node.restore import EXPIRY_NOTICE, identity_for
from ayder.node.verify import Findings, verify_files
from ayder.storage.backends import log_store_backend
from ayder.storage.directory_lock import LOCK_FILE
from ayder.storage.files import REAL_FILES, TEMPORARY_SUFFIX, Files
from ayder.storage.meta import MetaState
from ayder.storage.snapshots.checkpoints import checkpoint_name
from ayder.storage.snapshots.restore import RESTORING, restore_archive
from ayder.storage.snapshots.snapshot_set import CHECKPOINTS, LOG

__all__ = ["restore_moment", "time_text"]

_APPEND_BYTES: Final = 16 << 20
"""So much goes to disk with one sync."""


@attrs.frozen
class _Wanted:
    """What is to be restored, and where to."""

    config: Config
    until_ms: int | None
    new_cluster: bool
    incarnation: int
    told: Callable[[int], None]
    erased: EntryMasks
    """The erasures that the archive has not carried out yet."""


def restore_moment(
    url: str, config: Config, *, until_ms: int | None, new_cluster: bool, incarnation: int, told: Callable[[int], None]
) -> Findings:
    """Restore the archive at ``url`` into the empty data directory of ``config``; returns what was found.

    ``until_ms``: the last timestamp that counts; ``None``: all. ``incarnation`` is as for ``restore``. ``told`` is called with
    the number of bytes that were read. Raises ``CorruptLog``, ``BucketError``, ``WrongIdentity``, ``NotEmpty``,
    ``DirectoryInUse``, ``OSError``, and ``ConfigError`` where a library is missing; then the directory is empty again.
    """
    archived = open_archive(url, config.archive)
    erasures = ErasureList(archived)
    erasures.load()
    if erasures.damages:
        raise CorruptLog(f"{erasures.damages[0]}. It says what was erased: delete it only to restore that too")
    wanted = _Wanted(config, until_ms, new_cluster, incarnation, told, EntryMasks(erasures.erasures))
    damages: dict[FoundCopy, str] = {}
    while copies := [one for one in copies_until(archived, until_ms) if one not in damages]:  # some are written anew meanwhile
        try:
            findings = _restore(archived, copies[0], wanted)
        except _DamagedCopy as damage:
            damages[copies[0]] = str(damage)
            continue
        findings.facts[:0] = [f"passed over a damaged copy: {damage}" for damage in damages.values()]
        return findings
    if damages:
        raise CorruptLog("; ".join(damages.values()))
    when = "" if until_ms is None else f" that is as old as {time_text(until_ms)}"
    raise CorruptLog(f"{url} has no whole copy{when}")


class _DamagedCopy(CorruptLog):
    """The files of a copy are damaged; another one may lead to the same state."""


def _restore(archived: Archived, copy: FoundCopy, wanted: _Wanted) -> Findings:
    directory = wanted.config.storage.data_dir
    try:
        manifest = archived.read_copy(copy.line, copy.name)
    except (CorruptLog, MissingObject) as damage:
        raise _DamagedCopy(str(damage)) from damage
    identity = identity_for(manifest.backup, wanted.config, wanted.new_cluster, wanted.incarnation)
    state = without_membership if wanted.new_cluster else bytes
    was_there = os.path.isdir(directory)
    files = ArchivedSet(archived, manifest, str(copy), wanted.told)
    end = LogEnd(manifest.mark, copy.name.timestamp_ms)
    if identity.damaged and any(one.keys for one in wanted.erased.erasures):
        # The log of the running cluster names keys as they were, and here some may have other names already.
        raise CorruptLog(
            "keys are being erased from the archive: try again when that is done, or start this member on an empty disk"
        )
    rest = _Rest(archived, copy, end, identity, wanted)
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
    source = f"archive of node {manifest.backup.node_id!r}: copy at entry {copy.name.index}"
    rest.findings.facts.insert(0, f"{source}, log up to entry {end.mark.index} of {time_text(end.timestamp_ms)}")
    if count := len(wanted.erased.erasures):
        rest.findings.facts.insert(1, f"left out what is being erased from the archive: {count} erasures")
    if wanted.until_ms is not None and not identity.damaged:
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

    archived: Archived
    copy: FoundCopy
    end: LogEnd
    identity: MetaState
    wanted: _Wanted
    begun: bool = False
    findings: Findings = attrs.field(factory=Findings)

    def add(self) -> None:
        """Append the entries and verify the directory. Raises ``CorruptLog``, ``BucketError``, ``OSError``."""
        self.begun = True
        config, until_ms = self.wanted.config, self.wanted.until_ms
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
            for entries in _joined(entries_behind(self.archived, self.copy, self.end, until_ms, self._without_erased)):
                self.wanted.told(sum(len(one.payload) for one in entries))
                kept = [_founding(one) for one in entries] if self.wanted.new_cluster else entries
                log.append(kept, HardState(entries[-1].term, None))
        finally:
            log.close()
        if self.end.damage and (until_ms is None or self.end.timestamp_ms < until_ms):
            raise CorruptLog(
                f"{self.end.damage}. The archive is whole up to entry {self.end.mark.index}: "
                f"--until {time_text(self.end.timestamp_ms)} restores that"
            )
        self.findings = verify_files(config.storage.data_dir)
        if self.findings.damages:
            raise CorruptLog("what was archived is damaged: " + "; ".join(self.findings.damages[:3]))

    def _erase_files(self, root: str) -> None:
        mask = self.wanted.erased.of(self.copy.line, self.end.timestamp_ms - self.end.mark.log_time_ms)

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
            forget_keys(REAL_FILES, root, f"{CHECKPOINTS}/{checkpoint_name(self.copy.name.index)}", replace)
        for folder in (LOG, CHECKPOINTS):
            REAL_FILES.fsync_dir(root + folder)

    def _without_erased(self, found: LogObject) -> LogObject:
        return self.wanted.erased.without(self.copy.line, found) if self.wanted.erased.erasures else found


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


def time_text(time_ms: int) -> str:
    """A time as ``--until`` takes it."""
    moment = datetime.datetime.fromtimestamp(time_ms // 1000, datetime.UTC).replace(microsecond=time_ms % 1000 * 1000)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
