"""Makes KV versions and lease numbers jump when a standalone node or a new cluster is restored. Everything here blocks.

Running clients hold versions and receipts that the old cluster issued after the restored point, so the new cluster must not
issue the same numbers (guarantee K-2). Both counters follow from the log, and no command raises them. They are therefore
raised in the saved state, and the log before that state is made impossible to replay:

1. A no-op entry, the *restore entry*, is appended in a segment of its own.
2. The whole log is applied, and its segments are sealed.
3. A checkpoint and a KV export with the raised counters are written at the restore entry, and all older ones are removed. The
   export has no history of changes, so every earlier watch is told to start again.
4. The restore entry's segment is compacted. Entries are read only after the last compacted segment, so a member with an empty
   disk gets a snapshot, from a leader of any release.

For the members of a cluster, the result depends only on the source, so that they agree although they restore it separately
(ADR 0024). For a standalone node it also depends on the time, so that two restores of one source issue different numbers.
"""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Final

import attrs

from ayder.broker.state.machine import StateMachine
from ayder.broker.state.topics import Topic
from ayder.config.settings import Config
from ayder.kv.persistence.copies import EMPTY, KvCopy, export_copy, replayed
from ayder.kv.persistence.exports import KvExports
from ayder.kv.persistence.recovery import open_memory_kv
from ayder.model.entries import EntryKind, HardState, LogEntry, LogIndex
from ayder.model.errors import CorruptLog
from ayder.model.queue_ops import LEASE_BITS
from ayder.node.cluster import members
from ayder.node.disk.data_directory import load_checkpoint
from ayder.storage.interface import HASH_BYTES, LogStore, RunEntry, StorageFull
from ayder.storage.metadata.checkpoint_files import checkpoint_indexes, checkpoint_name
from ayder.storage.snapshots.checkpoints import FileCheckpointStore
from ayder.storage.snapshots.snapshot_set import CHECKPOINTS

VERSION_JUMP: Final = 10**12
LEASE_JUMP: Final = 10**11
MAX_RAISED_VERSION: Final = 1 << 52
"""Half of the range of integers that JavaScript represents exactly. The other half is left for writes."""
MAX_RAISED_LEASE: Final = 1 << (LEASE_BITS - 1)
"""Half of the range that a receipt can hold."""

_MICROSECONDS_PER_LEASE: Final = MAX_RAISED_VERSION // MAX_RAISED_LEASE
"""Scales the clock to the smaller range of lease numbers."""
_READ_BYTES: Final = 4 << 20
_AFTER_ALL_ENTRIES: Final = 1 << 62


@attrs.frozen
class TruncatedLog:
    """Describes a source whose log could be restored only in part (``restore_remainder.py``)."""

    last_index: LogIndex
    """The last entry of the source. Later ones were written by the restore, and their keys need versions from after the jump."""
    revision: int
    """The highest KV version that the source is known to have issued."""


def raise_counters(config: Config, log: LogStore, truncated: TruncatedLog | None = None) -> list[str]:
    """Raise the counters in the otherwise complete data directory of ``config``, and return the lines of a report.

    ``log`` is that directory's open log. Raises ``CorruptLog``, ``StorageFull``, ``StoragePoisoned`` or ``OSError``.
    """
    directory = f"{config.storage.data_dir}/{CHECKPOINTS}"
    state = StateMachine(_RunIndexer(log), open_memory_kv(config.kv))
    state.kv.skip_to(_AFTER_ALL_ENTRIES)  # the keys may not fit in memory, so they are replayed separately
    load_checkpoint(state, log, FileCheckpointStore(directory))
    _apply_and_seal(log, state)
    segment_id = _append_restore_entry(log, state)
    _apply_and_seal(log, state)

    now_us = 0 if members.is_member(config) else time.time_ns() // 1000
    keys_mark, has_raised_versions = _replace_exports(config, log, truncated, now_us)
    last_lease = raised(state.queues.last_lease, LEASE_JUMP, MAX_RAISED_LEASE, now_us // _MICROSECONDS_PER_LEASE)
    has_raised_leases = last_lease > state.queues.last_lease
    state.queues.last_lease = last_lease
    _replace_checkpoints(directory, state, keys_mark)
    log_starts = {partition.uid: partition.log_start_offset for _, partition in state.catalogue.partitions()}
    log.rewrite_segment(segment_id, log_starts)

    if has_raised_versions and has_raised_leases:
        return ["KV versions and lease numbers jump past those that running clients hold"]
    return ["warning: KV versions or lease numbers are too high to jump again, so they may be reused; restart all clients"]


def raised(counter: int, jump: int, limit: int, clock: int) -> int:
    """Return a counter's value after a restore: at least ``jump`` higher, or unchanged if that would exceed ``limit``.

    ``clock`` is the time in a unit that passes faster than the counter grows, or 0. If the counter can be set to it, each restore
    starts above all that earlier ones have issued. But a recent restore may have left the counter less than ``jump`` behind the
    clock, and the clock may be wrong. The time is then added to the jump, so that two restores still start far apart.
    """
    least = counter + jump
    if least > limit:
        return counter
    if least <= clock <= limit:
        return clock
    return min(least + clock % jump, limit)


# -- the log ----------------------------------------------------------------------------------------------------------
@attrs.frozen
class _RunIndexer:
    """A ``RunSink`` that tells the log where the records are, for the indexes that sealing writes."""

    _log: LogStore

    def run_applied(self, uid: int, segment_id: int, entry: RunEntry, payload: bytes, start: int) -> None:
        self._log.note_run(segment_id, uid, entry)

    def topic_deleted(self, topic: Topic) -> None:
        for partition in topic.partitions:
            self._log.forget_partition(partition.uid)

    def records_erased(self) -> None:
        """Do nothing: the state has the erasure, and the node carries it out when it starts."""


def _apply_and_seal(log: LogStore, state: StateMachine) -> None:
    """Apply the rest of the log to ``state``, and leave every entry in a sealed segment."""
    log.end_segment()
    log.idle()
    *full_segments, open_segment = [segment for segment in log.segments() if not segment.sealed]
    if open_segment.last_index:
        raise StorageFull("there is no space for another log segment")
    for segment in full_segments:
        for entry in _entries(log, state.applied_index, segment.end_index):
            state.apply(entry, log.placement(entry.index))
        log.seal(segment.segment_id, state.end_offsets())


def _append_restore_entry(log: LogStore, state: StateMachine) -> int:
    """Append a no-op entry, and return the id of its segment."""
    term = max(1, state.applied_term)
    entry = LogEntry(state.applied_index + 1, term, EntryKind.NOOP, state.log_time_ms, b"")
    (placement,) = log.append([entry], HardState(term, None))
    return placement.segment_id


def _entries(log: LogStore, after: LogIndex, last: LogIndex) -> Iterator[LogEntry]:
    """Yield the entries after index ``after``, up to ``last``, that the log still has."""
    first = max(after + 1, log.first_index)
    while first <= last:
        entries = log.read_entries(first, last, _READ_BYTES)
        yield from entries
        first = entries[-1].index + 1


# -- the saved state --------------------------------------------------------------------------------------------------
def _replace_exports(config: Config, log: LogStore, truncated: TruncatedLog | None, now_us: int) -> tuple[int, bool]:
    """Write the only export, at the end of the log. Return its fingerprint, and whether the versions could jump."""
    data_dir = config.storage.data_dir
    exports = KvExports(f"{data_dir}/{CHECKPOINTS}")
    source = truncated or TruncatedLog(log.last_index, revision=0)
    with ExitStack() as stores:

        def replay(copy: KvCopy, last: LogIndex) -> KvCopy:
            entries = _entries(log, copy.index, last)
            return stores.enter_context(replayed(copy, entries, data_dir, min_map_bytes=config.kv.map_bytes))

        keys = replay(_newest_export(exports), source.last_index)
        revision = max(keys.stats.revision, source.revision)
        new_revision = raised(revision, VERSION_JUMP, MAX_RAISED_VERSION, now_us)
        keys = _with_revision(keys, new_revision)
        if truncated is not None:
            keys = replay(keys, log.last_index)
        exports.write(keys.view())
    exports.remove_before(log.last_index)
    return keys.mark, new_revision > revision


def _newest_export(exports: KvExports) -> KvCopy:
    indexes = exports.indexes()
    if not indexes:
        return EMPTY
    path = exports.path(indexes[0])
    copy = export_copy(path)
    if copy is None or copy.lost_keys:
        raise CorruptLog(f"{path} was damaged during the restore; check the disk")
    return copy


def _with_revision(keys: KvCopy, revision: int) -> KvCopy:
    # The hash changes too. Otherwise a store that was rebuilt from the earlier log would match the checkpoint.
    hashed = keys.stats.state_hash + revision.to_bytes(8, "little")
    state_hash = hashlib.blake2b(hashed, digest_size=HASH_BYTES).digest()
    return attrs.evolve(keys, stats=keys.stats._replace(revision=revision, state_hash=state_hash))


def _replace_checkpoints(directory: str, state: StateMachine, keys_mark: int) -> None:
    for index in checkpoint_indexes(os.listdir(directory)):
        os.unlink(f"{directory}/{checkpoint_name(index)}")
    pieces = state.snapshot().encode_pieces(pause=lambda: None)
    FileCheckpointStore(directory).write_pieces(state.applied_index, pieces, keys_mark)
