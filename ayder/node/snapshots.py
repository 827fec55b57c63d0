"""Makes snapshot sets of this node, and installs those of another node as its log and state.

Owns: which files are in a set, and the order in which log store, state machine, broker and log cleaner are switched to another
one. Must not know: the bytes of files (``storage/``), their transfer (``raft/snapshot_stream.py``), HTTP.

Invariants: the state of a received set is decoded before anything is replaced, so a damaged one is refused while the old log is
whole; log and state change in one step of the event loop; term, vote, node id and incarnation are kept.
Source: thesis 5.1 - 5.3; guarantee R-15.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Protocol

from ayder.broker.broker import Broker
from ayder.broker.log_cleaner import LogCleaner
from ayder.broker.state.checkpoint import decode_image
from ayder.broker.state.machine import StateMachine
from ayder.model.entries import LogIndex, Term
from ayder.model.errors import CorruptLog
from ayder.raft.driver import Network
from ayder.raft.membership import Membership
from ayder.raft.snapshot_stream import SnapshotStreams
from ayder.storage.capabilities import has_segment_files
from ayder.storage.erased_file import forget_erased
from ayder.storage.interface import CheckpointStore, SnapshotLogStore
from ayder.storage.snapshots.checkpoints import read_checkpoint
from ayder.storage.snapshots.install import IncomingSet, finish_switch, prepare_switch
from ayder.storage.snapshots.snapshot_set import Manifest, PinnedSet, SnapshotSets

__all__ = ["NodeSnapshots", "SnapshotCompanion", "stream_snapshots"]


class SnapshotCompanion(Protocol):
    """A part of the state that is not in the checkpoint, but in files of its own beside it, such as the keys."""

    def names(self, index: LogIndex) -> Sequence[str]:
        """The files in ``checkpoints/`` from which, with the log behind them, this part is restored at ``index``. Worker thread.

        They are named ``<word>-<16 hex digits>.<suffix>``. Raises ``LookupError`` when there are none: no set can be made now.
        """
        ...

    def prepare(self, incoming: IncomingSet, manifest: Manifest) -> None:
        """Read this part of a complete set (``incoming.path(name)``). Worker thread. Raises ``CorruptLog``, ``OSError``."""
        ...

    def installed(self) -> None:
        """Log and state were replaced: switch to the prepared part. Event loop; the entries behind the set are applied next."""
        ...


class NodeSnapshots:
    """Implements ``raft.snapshot_stream.SnapshotHolder``. ``founders`` vote while the log has no configuration."""

    def __init__(
        self,
        *,
        broker: Broker,
        cleaner: LogCleaner,
        store: SnapshotLogStore,
        checkpoints: CheckpointStore,
        data_directory: str,
        founders: tuple[str, ...],
        companions: Sequence[SnapshotCompanion] = (),
    ) -> None:
        self._broker = broker
        self._cleaner = cleaner
        self._store = store
        self._checkpoints = checkpoints
        self._data_directory = data_directory
        self._founders = founders
        self._sets = SnapshotSets(data_directory)
        self._prepared: StateMachine | None = None
        """The state of the set that is being installed."""
        self.companions = list(companions)
        """The parts of the state that have files of their own in every set."""

    def exchange(self, network: Network, incoming: IncomingSet) -> SnapshotStreams:
        """Exchange snapshots with the peers from now on: run what is returned, unless the driver does not run yet."""
        driver = self._broker.driver
        streams = SnapshotStreams(driver.consensus, self, incoming, network, driver.step)
        driver.exchange_snapshots(streams)
        return streams

    def pin(self) -> PinnedSet:
        """Pin the newest checkpoint that verifies, with the sealed segments up to it. Worker thread.

        Reads every file that no earlier call read. Raises ``LookupError`` when there is no checkpoint, ``CorruptLog``,
        ``OSError``.
        """
        index, data = self._newest_checkpoint()
        term, log_time_ms, membership = self._known_facts(index) or _decoded_facts(data)
        membership = membership or Membership(voters=self._founders).encode()
        return self._sets.pin(self._store, index, term, log_time_ms, membership, self._companion_files(index))

    def _newest_checkpoint(self) -> tuple[LogIndex, bytes]:
        newest = self._checkpoints.newest()
        if newest is None:
            raise LookupError("there is no checkpoint that verifies")
        return newest

    def _companion_files(self, index: LogIndex) -> list[str]:
        return [name for companion in self.companions for name in companion.names(index)]

    def _known_facts(self, index: LogIndex) -> tuple[Term, int, bytes] | None:
        """Term, log time and membership at a checkpoint, if log and present state have them; else it must be decoded.

        Decoding keeps the interpreter from the event loop: a tenth of a second for a million keys.
        """
        state = self._broker.state
        membership = state.membership
        if state.membership_index > index:
            return None
        try:
            (last,) = self._broker.store.read_entries(index, index, 0)
        except LookupError:  # the segment that ends there was rewritten
            return None
        return last.term, last.log_time_ms, membership

    def measure(self) -> tuple[LogIndex, int]:
        """The index and the size in bytes of the set that ``pin`` would make. Worker thread. Raises as ``pin`` does."""
        index, state = self._newest_checkpoint()
        sizes = [os.stat(f"{self._data_directory}/checkpoints/{name}").st_size for name in self._companion_files(index)]
        segments = [info.size_bytes for info in self._broker.store.segments() if info.sealed and info.end_index <= index]
        return index, len(state) + sum(sizes) + sum(segments)

    def prepare(self, incoming: IncomingSet, manifest: Manifest) -> None:
        """See ``SnapshotHolder.prepare``."""
        index, data = read_checkpoint(incoming.read(manifest.checkpoint))
        state = StateMachine(self._broker)
        state.restore(data)
        if not index == state.applied_index == manifest.index or state.applied_term != manifest.term:
            raise CorruptLog(f"the checkpoint of a snapshot at {manifest.index} holds the state at {state.applied_index}")
        for companion in self.companions:
            companion.prepare(incoming, manifest)
        self._prepared = state

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """See ``SnapshotHolder.exclusive``."""
        async with self._cleaner.paused(), self._broker.driver.applying:
            yield

    def install(self, manifest: Manifest) -> None:
        """See ``SnapshotHolder.install``."""
        directory = self._data_directory
        forget_erased(directory)
        self._store.replace(partial(prepare_switch, directory, manifest), partial(_finish, directory))

    def installed(self) -> None:
        """See ``SnapshotHolder.installed``."""
        state, self._prepared = self._prepared, None
        assert state is not None
        self._broker.restored(state)
        for companion in self.companions:
            companion.installed()
        self._cleaner.log_replaced(state.applied_index)


def _decoded_facts(data: bytes) -> tuple[Term, int, bytes]:
    image = decode_image(data)
    return image.applied_term, image.log_time_ms, image.membership


def stream_snapshots(
    broker: Broker,
    cleaner: LogCleaner,
    checkpoints: CheckpointStore,
    network: Network | None,
    founders: tuple[str, ...],
    *,
    companions: Sequence[SnapshotCompanion] = (),
) -> NodeSnapshots | None:
    """Make the snapshots of a node, and have a member of a cluster exchange them with its peers. Before the driver runs.

    ``None`` for a node whose log store has no segment files. A node alone makes sets for backups only. Raises ``OSError``.
    """
    store = broker.store
    if not has_segment_files(store):
        return None
    directory = broker.config.storage.data_dir
    holder = NodeSnapshots(
        broker=broker,
        cleaner=cleaner,
        store=store,
        checkpoints=checkpoints,
        data_directory=directory,
        founders=founders,
        companions=companions,
    )
    if network is not None:
        holder.exchange(network, IncomingSet(directory))
    return holder


def _finish(directory: str) -> None:
    if finish_switch(directory) is None:
        raise CorruptLog(f"{directory}: the record of the snapshot that is being installed is gone")
