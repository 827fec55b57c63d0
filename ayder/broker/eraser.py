"""The task that erases records from the files of this node, after readers have stopped to see them.

Each node does so by itself. Members tell how far they are, so that a leader can say what is left.

Owns: when it is tried, what is known of the other members. Must not know: which segments may be written anew
(``log_cleaner.py``), formats, HTTP.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Final

import trio

from ayder.broker.broker import Broker
from ayder.broker.erased_streams import are_clean, have_read
from ayder.broker.levels import CommandLevels
from ayder.broker.log_cleaner import LogCleaner
from ayder.broker.state.erasures import ErasureBegun
from ayder.kv.backend import KvDamaged
from ayder.model.clocks import next_wake
from ayder.model.commands import ERASE_LEVEL, Erase
from ayder.model.entries import LogIndex, NodeId
from ayder.model.erasing import Erasure, digest_of, digest_of_stored
from ayder.model.errors import AyderError, ErrorCode
from ayder.storage.capabilities import erases_records
from ayder.storage.erased_file import forget_erased, load_erased, save_erased
from ayder.storage.snapshots.install import has_received
from ayder.storage.snapshots.snapshot_set import pinned_files

__all__ = ["Eraser"]

logger = logging.getLogger("ayder.eraser")

_LOOK_INTERVAL_S: Final = 0.5
_RETRY_S: Final = 5.0
_ENTRIES_FOR_FOLLOWERS: Final = 200
_PARTS_LOOK_S: Final = 5.0
_KEPT_PARTS_S: Final = 60.0
"""So long the parts of an interrupted snapshot may wait to be continued, where they may hold what was erased."""


class Eraser:
    """``told`` gives what other nodes have said: up to which erasure they are done."""

    def __init__(
        self,
        broker: Broker,
        cleaner: LogCleaner,
        levels: CommandLevels,
        told: Callable[[], Mapping[NodeId, LogIndex]],
        *,
        new_salt: Callable[[], bytes],
        directory: str,
    ) -> None:
        self._broker = broker
        self._cleaner = cleaner
        self._levels = levels
        self._told = told
        self._new_salt = new_salt
        self._directory = directory
        self.done_listeners: list[Callable[[], None]] = []
        """Called when the files of this node have nothing left of what was erased."""
        self.queries_at_rest: Callable[[], AbstractAsyncContextManager[None]] = nullcontext
        """Makes a block in which no continuous query computes anything from what is about to be erased."""
        self._state_gone: tuple[LogIndex, int, LogIndex] = (0, 0, 0)
        """An erasure, ``replacements`` then, and an entry: behind it no continuous query remembers anything of the erasure."""
        self._parts_since: float | None = None
        """Since when parts of a snapshot are known to be here."""
        self._sent_after: LogIndex = 0
        """Up to which erasure all others were done when none was here."""
        self._next_look = 0.0

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Erase until cancelled."""
        if self._directory:
            self._broker.erased.has_older_parts = await trio.to_thread.run_sync(has_received, self._directory)
            self._broker.erased.reach(await trio.to_thread.run_sync(load_erased, self._directory))
        task_status.started()
        owed_entries = _ENTRIES_FOR_FOLLOWERS
        while True:
            await trio.sleep_until(next_wake(trio.current_time(), _LOOK_INTERVAL_S))
            known, erased = self._broker.state.erasures.known, self._broker.erased
            for free_some in erased.leftovers:
                has_more = free_some()
                while has_more:
                    await trio.lowlevel.checkpoint()
                    has_more = free_some()
            if known and self._directory:
                await self._look_for_parts(known[-1].index)
            if not known or known[-1].index <= erased.done_index:
                if owed_entries and self._is_awaited():
                    owed_entries -= 1
                    await self._cleaner.append_entry()
                continue
            owed_entries = _ENTRIES_FOR_FOLLOWERS
            before, until = erased.replacements, self._gone_from_state(known[-1].index)
            if until and not (await self._cleaner.erase(erased.mask, until) and await self._reach(known[-1].index, before)):
                await trio.sleep(_RETRY_S)

    def _gone_from_state(self, index: LogIndex) -> LogIndex:
        """The entry up to which files are written anew for an erasure; 0 while a continuous query may remember it."""
        erased, state = self._broker.erased, self._broker.state
        if self._state_gone[:2] != (index, erased.replacements):
            try:
                if not are_clean(state, erased.done_index):
                    return 0
            except KvDamaged:
                return 0
            if erased.mask.deleted:
                erased.hide_history()  # the queries deleted rows of their tables
            self._state_gone = (index, erased.replacements, state.applied_index if erased.mask.deleted else index)
        return self._state_gone[2]

    def _is_awaited(self) -> bool:
        """Whether this node leads others that are not done yet: each of their checkpoints takes a new entry."""
        driver, known = self._broker.driver, self._broker.state.erasures.known
        return bool(known) and driver.ready and not driver.alone and min(self.reached().values()) < known[-1].index

    async def _look_for_parts(self, index: LogIndex) -> None:
        """Parts of a snapshot that were sent before the sender had erased are copies too, if the transfer was interrupted."""
        now, snapshots = trio.current_time(), self._broker.driver.snapshots
        if snapshots is None:
            self._broker.erased.has_older_parts = False
        if snapshots is None or now < self._next_look:
            return
        self._next_look = now + _PARTS_LOOK_S
        others_done = min(self._told().values(), default=0)
        if not await trio.to_thread.run_sync(has_received, self._directory):
            self._parts_since, self._sent_after = None, others_done
        elif self._parts_since is None:
            self._parts_since = now
        elif now - self._parts_since > _KEPT_PARTS_S and self._broker.erased.has_older_parts:
            snapshots.receiver.discard_partial()
        self._broker.erased.has_older_parts = self._parts_since is not None and self._sent_after < index

    async def _older_copies_released(self) -> None:
        """Wait until every file is let go that was pinned for a backup, the archive or a follower before it was written anew."""
        older = await trio.to_thread.run_sync(pinned_files, self._directory)
        while older:
            await trio.sleep(_LOOK_INTERVAL_S)
            older &= await trio.to_thread.run_sync(pinned_files, self._directory)

    async def _reach(self, index: LogIndex, replacements: int) -> bool:
        """The files have nothing left; returns False where others took their place meanwhile."""
        erased = self._broker.erased
        if self._directory:
            await self._older_copies_released()
            try:
                await trio.to_thread.run_sync(save_erased, self._directory, index)
                if erased.replacements != replacements:
                    await trio.to_thread.run_sync(forget_erased, self._directory)
            except OSError as error:  # the next start looks again
                logger.info("it was not saved how far this node has erased", extra={"reason": str(error)})
            self._next_look = 0.0
            await self._look_for_parts(index)  # some may have come since the last look
        if erased.replacements != replacements:
            return False
        erased.reach(index)
        for tell in self.done_listeners:
            tell()
        logger.info("what was erased is gone from the files of this node", extra={"until": index})
        return True

    def prepare(self) -> None:
        """Call it before the first step of an erasure. Raises ``AyderError`` (not_supported) where none is possible."""
        if not erases_records(self._broker.store):
            raise AyderError(ErrorCode.NOT_SUPPORTED, "the log store of this node cannot erase records")
        self._broker.proposals.put_first(self._levels.demand(ERASE_LEVEL))

    async def begin(self, keys: Sequence[bytes], topic_ids: Sequence[int], *, deleted: Mapping[bytes, LogIndex]) -> Erasure:
        """Erase the records that the topics have with these keys. On return nobody sees them any more. Raises ``AyderError``.

        ``deleted``: keys of the key-value store, and the entries that deleted them.
        """
        known = self._broker.state.erasures.known
        salt = known[-1].salt if known else self._new_salt()  # one salt: then a reader hashes each key once
        digests = [digest_of(salt, key) for key in keys] + [digest_of_stored(salt, key, at) for key, at in deleted.items()]
        async with self.queries_at_rest():
            has_deleted = bool(deleted) or have_read(self._broker.state, topic_ids)
            command = Erase(tuple(topic_ids), salt, tuple(digests), has_deleted, min(self.reached().values()))
            result, _ = await self._broker.execute(command)
        assert isinstance(result, ErasureBegun), result
        return result.erasure

    def reached(self) -> dict[NodeId, LogIndex]:
        """For each member the newest erasure of which it has nothing left, as far as this node knows; 0: none."""
        consensus, told = self._broker.driver.consensus, self._told()
        found = {name: told.get(name, 0) for name in sorted(consensus.membership.members)}
        return {**found, consensus.node_id: self._broker.erased.clean_index}
