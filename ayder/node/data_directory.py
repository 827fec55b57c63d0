"""Opens the data directory of a node: log, checkpoints and keys, and brings the state to the newest checkpoint.

Owns: the order of opening, and what is dropped where the disk lost bytes. Must not know: tasks, HTTP, how any of the three lies
on disk. Everything here blocks and runs in a worker thread.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import attrs

from ayder.broker.state.machine import StateMachine
from ayder.config.loading import ConfigError
from ayder.config.settings import Config
from ayder.kv.exports import KvExports
from ayder.kv.recovery import catch_up, open_kv, open_memory_kv, require_matching_kv
from ayder.kv.state_machine import KvStateMachine
from ayder.model.entries import EntryKind, LogIndex, NodeId
from ayder.model.errors import CorruptLog
from ayder.node import members
from ayder.raft.membership import Membership
from ayder.storage.backends import log_store_backend
from ayder.storage.capabilities import missing_names, serves_member
from ayder.storage.directory_lock import DirectoryLock
from ayder.storage.files import REAL_FILES
from ayder.storage.interface import CheckpointStore, LogStore, MemberLogStore
from ayder.storage.member_file import MemberFile, load_member, remove_member
from ayder.storage.reserve import reserve_of
from ayder.storage.snapshots.checkpoints import FileCheckpointStore, MemoryCheckpointStore
from ayder.storage.snapshots.install import finish_switch
from ayder.storage.snapshots.restore import refuse_unfinished
from ayder.storage.start_record import StartFile, StartRecord, begin_start

__all__ = [
    "DataDirectory", "StartingPoint", "load_checkpoint", "logged_memberships", "mend", "older_checkpoint", "open_data_directory",
    "restore_state",
]  # fmt: skip

logger = logging.getLogger("ayder.node")

_SCAN_BYTES = 4 << 20


@attrs.frozen
class DataDirectory:
    """The open parts of a data directory."""

    log: LogStore
    checkpoints: CheckpointStore
    keys: KvStateMachine
    """They may be behind the newest checkpoint, or ahead of it."""
    exports: KvExports | None
    """``None`` for a node that keeps everything in memory."""
    start: StartRecord | None = None
    """This start and what is remembered of the ones before; ``None`` for a node alone."""
    start_file: StartFile | None = None
    kept: MemberFile | None = None
    """The file ``member``."""


@attrs.frozen
class StartingPoint:
    """Where the state of a node stands before the rest of its log is applied."""

    checkpoint_index: LogIndex
    """0: there is no checkpoint."""
    collectable_index: LogIndex
    """Where the checkpoint before the newest stands: what lies behind both may be collected."""
    memberships: list[tuple[LogIndex, Membership]]
    """Of the entries behind the checkpoint, committed or not."""
    place: members.OwnPlace | None
    """Where this node listens for the other members; ``None`` for a node alone."""
    founders: tuple[NodeId, ...]
    """The voters before the first configuration of the log; empty where only the other members know them."""


def open_data_directory(config: Config, files: ExitStack) -> DataDirectory:
    """Lock and open it. ``files`` closes everything, in reverse order.

    Raises ``DirectoryInUse``, ``ConfigError`` when the log store cannot serve this node, ``CorruptLog``, ``StorageFull``,
    ``OSError``.
    """
    log, checkpoints, kept = _open_log(config, files)
    keys, exports = _open_keys(config, log, files)
    start, start_file = (
        _begin_start(config, log, keys.applied_index, files) if kept or members.is_member(config) else (None, None)
    )
    return DataDirectory(log, checkpoints, keys, exports, start, start_file, kept)


def restore_state(config: Config, data: DataDirectory, state: StateMachine) -> StartingPoint:
    """Put state and keys where the newest checkpoint stands. Raises ``CorruptLog`` when log, keys and it do not go together.

    The file ``member`` of a node that is alone again, or still, is removed.
    """
    log, checkpoints = data.log, data.checkpoints
    checkpoint_index = load_checkpoint(state, log, checkpoints)
    catch_up(data.keys, log, checkpoint_index, state.log_time_ms)
    require_matching_kv(data.keys, log, checkpoints, checkpoint_index)
    memberships = logged_memberships(config, log, checkpoint_index)
    is_member = members.check_identity(config, log, state.membership, memberships, data.kept)
    if data.kept is not None and not is_member:
        remove_member(config.storage.data_dir)
    place = members.own_place(config, data.kept) if is_member else None
    lost = is_member and data.kept is not None and members.newest_membership(state.membership, memberships) is None
    founders = () if lost else members.founders(config)
    return StartingPoint(checkpoint_index, older_checkpoint(checkpoints, checkpoint_index), memberships, place, founders)


# -- the log ----------------------------------------------------------------------------------------------------------
def _open_log(config: Config, files: ExitStack) -> tuple[LogStore, CheckpointStore, MemberFile | None]:
    storage, is_member, kept = config.storage, members.is_member(config), None
    try:
        backend = log_store_backend(storage.log)
    except LookupError as unknown:
        raise ConfigError([f"storage.log: {unknown}"]) from None
    directory = Path(storage.data_dir)
    if storage.log != "memory":
        files.enter_context(DirectoryLock(directory))
        kept = load_member(storage.data_dir)
        is_member = is_member or (kept is not None and kept.others_vote)
    open_log = partial(
        backend.store.open,
        directory / "log",
        backend.make_options(attrs.asdict(storage)),
        monotonic_ns=time.monotonic_ns,
        node_id=config.raft.node_id,
        cluster_id=_cluster_id(config, kept),
        incarnation=time.time_ns() // 1000 if is_member else 0,  # above those of all earlier starts, if clocks do not go back
    )
    if storage.log == "memory":
        return open_log(), MemoryCheckpointStore(), None
    refuse_unfinished(storage.data_dir)
    installed = finish_switch(storage.data_dir)
    if installed is not None:
        logger.info("the installation of a snapshot was completed", extra={"index": installed})
    checkpoints = FileCheckpointStore(directory / "checkpoints")
    log = open_log()
    _demand_protocol(storage.log, log, is_member=is_member)
    exports = KvExports(f"{storage.data_dir}/checkpoints").indexes()
    if is_member and serves_member(log) and not mend(log, checkpoints, exports):
        logger.error("what is left of the log cannot be used without a checkpoint: it starts empty")
        log.close()
        log = open_log(start_over=True)
        checkpoints.drop_after(0)
    files.callback(log.close)
    if log.damaged and not is_member:
        raise CorruptLog(f"{directory} belongs to a cluster that has not repaired it yet: start it with its cluster.nodes")
    reserve = reserve_of(log)
    if reserve is not None:
        checkpoints = FileCheckpointStore(directory / "checkpoints", reserve.for_metadata)
    return log, checkpoints, kept


def _cluster_id(config: Config, kept: MemberFile | None) -> str:
    """The id that a new log gets, and that of a member must have."""
    if kept is not None:
        return kept.cluster_id
    return (members.cluster_id(config) if config.cluster.nodes else os.urandom(16)).hex()


def _begin_start(
    config: Config, log: LogStore, applied_index: LogIndex, files: ExitStack
) -> tuple[StartRecord, StartFile | None]:
    """Count the start of a member. ``applied_index`` is that of the keys: they hold what was committed, as sealed segments do."""
    run_id = int.from_bytes(os.urandom(8), "little")
    if not log.survives_restart:
        return StartRecord(log.incarnation, 1, run_id), None
    start, start_file = begin_start(config.storage.data_dir, incarnation=log.incarnation, run_id=run_id)
    if start_file is not None:
        files.callback(start_file.close)
    sealed = log.unsealed_first_index - 1 if serves_member(log) else 0
    for index in (applied_index, sealed):
        if max(start.committed_index, log.first_index - 1) < index <= log.last_index:
            start = attrs.evolve(start, committed_index=index, committed_term=log.term_at(index))
    return start, start_file


def _demand_protocol(name: str, log: LogStore, *, is_member: bool) -> None:
    """Raise ``ConfigError`` for a log store that lacks what this node is going to call."""
    missing = missing_names(log, MemberLogStore if is_member else LogStore)
    if missing:
        served = "a member of a cluster" if is_member else "a node"
        raise ConfigError([f"storage.log: {name!r} cannot serve {served}, it lacks {', '.join(missing)}"])


def mend(log: MemberLogStore, checkpoints: CheckpointStore, exports: Sequence[LogIndex] = ()) -> bool:
    """Report what a member's disk lost, and drop the checkpoints beyond a cut. False: no state goes with what is left."""
    for warning in log.opening_warnings:
        logger.warning("opening the log", extra={"reason": warning})
    if log.damaged:
        level, text = (logging.ERROR, "synced bytes were lost") if log.last_index else (logging.WARNING, "the disk is empty")
        logger.log(level, "%s: no vote until this node is repaired, or all founders began together", text)
        # A segment that was cut has no footer any more: what is in it is known again when it is applied again, so no checkpoint
        # may cover it.
        checkpoints.drop_after(log.unsealed_first_index - 1)
    newest = checkpoints.newest()
    stands = 0 if newest is None else newest[0]
    return log.first_index - 1 <= stands <= log.last_index and _continues_an_export(log, exports)


def _continues_an_export(log: LogStore, exports: Sequence[LogIndex]) -> bool:
    """Whether what is left of the log goes on from an export of the keys.

    Behind the newest one, entries leave the log only if they changed no key (``KvFlusher.release``). Behind an older one keys may
    have changed, and after a cut the newest may stand where there is no log any more.
    """
    if not exports or log.first_index == 1 or max(exports) <= log.last_index:
        return True
    return any(log.first_index - 1 <= at <= log.last_index for at in exports)


# -- the state ----------------------------------------------------------------------------------------------------------
def _open_keys(config: Config, log: LogStore, files: ExitStack) -> tuple[KvStateMachine, KvExports | None]:
    if not log.survives_restart:
        return open_memory_kv(config.kv), None
    reserve = reserve_of(log)
    exports = KvExports(f"{config.storage.data_dir}/checkpoints", REAL_FILES if reserve is None else reserve.for_copies)
    keys = open_kv(config.kv, f"{config.storage.data_dir}/kv", log, exports)

    def close() -> None:
        keys.backend.close()  # another one by then, where a snapshot was installed

    files.callback(close)
    return keys, exports


def load_checkpoint(state: StateMachine, log: LogStore, checkpoints: CheckpointStore) -> LogIndex:
    """Put the state where the newest checkpoint stands; returns its index, 0 without one. Raises ``CorruptLog``."""
    newest = checkpoints.newest()
    for sentence in checkpoints.damaged:
        logger.error("checkpoint passed over", extra={"reason": sentence})
    if newest is None:
        if log.first_index > 1:
            raise CorruptLog("the log begins after its first entry and there is no checkpoint that verifies: restore a backup")
        return 0
    index, image = newest
    state.restore(image)
    if not log.first_index - 1 <= index <= log.last_index:
        raise CorruptLog(
            f"the newest checkpoint stands at entry {index}, the log holds {log.first_index} to {log.last_index}: "
            "entries are missing. Keep the directory as it is and restore a backup"
        )
    return index


def older_checkpoint(checkpoints: CheckpointStore, newest: LogIndex) -> LogIndex:
    """Where the checkpoint before the newest stands; 0 without one."""
    older = checkpoints.newest_until(newest - 1) if newest else None
    return 0 if older is None else older[0]


def logged_memberships(config: Config, log: LogStore, checkpoint_index: LogIndex) -> list[tuple[LogIndex, Membership]]:
    """The configurations in the log behind the checkpoint, committed or not: the newest is in force (guarantee R-14)."""
    found: list[tuple[LogIndex, Membership]] = []
    if not members.may_have_memberships(config, log):
        return found
    first = checkpoint_index + 1
    while first <= log.last_index:
        entries = log.read_entries(first, log.last_index, _SCAN_BYTES)
        found += [(entry.index, Membership.decode(entry.payload)) for entry in entries if entry.kind is EntryKind.MEMBERSHIP]
        first = entries[-1].index + 1
    return found
