"""The real log store, recovery and checkpoints of a simulated node, over a file system that forgets.

Owns: opening, appending, sealing and dying between any two file operations, and the judgement of what recovery found. Must not
know: the cluster. It has the methods of ``tests.system.sim.disk.Disk``, so a node does not see which of the two it has.

Judgement: what recovery finds is what was acknowledged, or that plus a beginning of the one append that was under way (S-1, S-3);
it cuts the log and says that it is damaged if synced bytes rotted or the disk was replaced, and only then; entries read back are
those that were written. The disk of a group of one refuses to start instead.
"""

from __future__ import annotations

import errno
import logging
import random
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, TypeVar

from ayder.broker.broker import Broker, SegmentEnd
from ayder.model.entries import EntryKind, HardState, LogEntry, LogIndex, NodeId, Placement, Term
from ayder.model.errors import CorruptLog, StoragePoisoned
from ayder.model.runs import Run
from ayder.node.data_directory import load_checkpoint, logged_memberships, reconcile_log
from ayder.node.members import membership_at
from ayder.raft.consensus import Ready
from ayder.raft.disk_calls import placement
from ayder.raft.messages import Snapshot, SnapshotMeta
from ayder.storage.aof import AofLogStore, AofOptions
from ayder.storage.files import Poison
from ayder.storage.interface import StorageFull
from ayder.storage.meta import META_FILE, MetaFile
from ayder.storage.segments.segment import SEGMENT_HEADER_BYTES, segment_name
from ayder.storage.snapshots.checkpoints import FileCheckpointStore
from tests.support.disks import Killed, KillSwitch
from tests.system.sim.disk import Crash, Refused
from tests.system.sim.volatile_files import VolatileFiles

if TYPE_CHECKING:
    from tests.system.sim.world import World

__all__ = ["AofDisk", "options_for"]

logging.getLogger("ayder").addHandler(logging.NullHandler())  # what a node says of its damage is no news here
CLUSTER = "5a" * 16
MEMBER: Any = SimpleNamespace(cluster=SimpleNamespace(nodes=("some",), name="sim"))
"""As much of a configuration as says that a node is one of a cluster."""
_ALL = 1 << 40
_Result = TypeVar("_Result")


class AofDisk:
    """See the module header. ``monotonic_ns`` spaces the watermark."""

    def __init__(
        self, name: NodeId, options: AofOptions, monotonic_ns: Callable[[], int], choose: random.Random, *, alone: bool
    ) -> None:  # fmt: skip
        self._alone = alone
        self._lives = 0
        self._incarnation = 0
        self.name = name
        self._options = options
        self._monotonic_ns = monotonic_ns
        self._choose = choose
        self.directory = f"/{name}"
        self.log_directory, self.checkpoint_directory = f"/{name}/log", f"/{name}/checkpoints"
        self.files = VolatileFiles()
        self.switch = KillSwitch(self.files)
        self._store: AofLogStore | None = None
        self._checkpoints: FileCheckpointStore | None = None
        self.entries: list[LogEntry] = []
        """What was acknowledged behind ``base``, or found by the last recovery."""
        self.hard_state = HardState()
        self._writing: Ready | None = None
        self._placements: dict[LogIndex, Placement] = {}
        self.base: tuple[LogIndex, Term] = (0, 0)
        """Where a snapshot of another node took the place of the log."""
        self.snapshot: Snapshot | None = None
        self.rotten = self.damaged = self.failed = False
        self._replaced = not alone
        self.keys_rotten = False
        """The store of keys was damaged: a reader may be told so."""
        self.recoveries = self.seals = self.torn_tails = self.checkpoints_used = 0

    # -- facts --------------------------------------------------------------------------------------------------------
    @property
    def index(self) -> AofLogStore:
        """The store, for broker and consensus."""
        assert self._store is not None
        return self._store

    @property
    def last_index(self) -> LogIndex:
        return self.base[0] + len(self.entries)

    def holds(self, index: LogIndex, term: Term) -> bool:
        """Whether a synced copy of this entry is here."""
        if index <= self.base[0]:
            return True
        return index <= self.last_index and self.entries[index - self.base[0] - 1].term == term

    def read(self, first: LogIndex, last: LogIndex, max_bytes: int = _ALL) -> list[LogEntry]:
        """Entries as the store reads them back."""
        found = self._alive(lambda: self.index.read_entries(first, last, max_bytes))
        known = [entry for entry in found if entry.index > self.base[0]]
        at = max(first - self.base[0] - 1, 0)
        assert found and known == self.entries[at : at + len(known)], ("S-1: read back something else", self.name)
        return found

    def peek(self, index: LogIndex) -> LogEntry:
        """An acknowledged entry, for those who judge."""
        return self.entries[index - self.base[0] - 1]

    def placement(self, index: LogIndex) -> Placement:
        """As the driver finds it: known from the append, or asked of the store."""
        known = self._placements.pop(index, None)
        return known or placement(self.index, index)

    def record(self, uid: int, offset: int) -> bytes | None:
        """The value at an offset, through the offset index; ``None`` when there is none."""
        reads = self.index.read_runs(uid, offset, max_records=1, max_bytes=1)
        if not reads or not reads[0].entry.base_offset <= offset < reads[0].entry.base_offset + reads[0].entry.count:
            return None
        run = Run(reads[0].data)
        run.verify()
        return bytes(run.values(0, run.count)[offset - reads[0].entry.base_offset])

    # -- life ---------------------------------------------------------------------------------------------------------
    def open(self, kill_after: int = -1) -> None:
        """Recover. Raises ``Crash`` (after ``kill_after`` file operations), ``Refused`` (rot)."""
        self.switch = KillSwitch(self.files)
        self.switch.countdown = kill_after
        try:
            self._alive(self._open)
        except Crash:
            self._store = None  # what was being written was written by the process before: this one does not go on with it
            raise
        except CorruptLog as damage:
            assert self.may_refuse, ("S-1: a crash alone made the log unreadable", self.name, damage)
            raise Refused(str(damage)) from damage
        except StorageFull as full:
            raise Crash from full
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            raise Crash from error
        self.switch.countdown = -1
        if self._writing is not None and self._writing.repaired and not self.index.damaged:
            self.rotten = False
        assert not self.rotten or self.index.damaged, ("S-1: rot of synced bytes went unnoticed", self.name)
        self.damaged = self.index.damaged
        self.recoveries += 1
        self.torn_tails += bool(self.index.report.torn_bytes)
        self._judge()

    @property
    def may_refuse(self) -> bool:
        """Whether so much was done to this disk that a node may say it cannot start."""
        return self.rotten and self._alone

    def _open(self) -> None:
        self._lives += 1
        self._checkpoints = FileCheckpointStore(self.checkpoint_directory, self.switch)
        self._store = AofLogStore.open(
            self.log_directory, self._options, monotonic_ns=self._monotonic_ns, files=self.switch, node_id=self.name,
            cluster_id=CLUSTER, incarnation=0 if self._alone else self._lives,
        )  # fmt: skip

    def _judge(self) -> None:
        store = self.index
        if store.incarnation != self._incarnation and not self._alone:
            assert self.rotten or self._replaced, ("S-1: damaged by a crash alone", self.name, store.report)
            self._incarnation, self._replaced, self.rotten = store.incarnation, False, True
            self._adopt()
            return
        found = self._all_entries()
        for base, entries, state in self._allowed():
            whole = [entry for entry in found if entry.index > base[0]] == entries[max(store.first_index - base[0] - 1, 0) :]
            if whole and store.last_index == base[0] + len(entries) and store.hard_state == state:
                break
        else:
            allowed = [(held[0], len(held[1]), held[2]) for held in self._allowed()]
            problem = "S-1: recovery found what was neither acknowledged nor being written"
            raise AssertionError(problem, self.name, store.hard_state, store.last_index, allowed)
        self.base, self.entries, self.hard_state = base, entries, store.hard_state
        self._writing = None
        self._placements.clear()

    def _all_entries(self) -> list[LogEntry]:
        store = self.index
        return store.read_entries(store.first_index, store.last_index, _ALL) if store.last_index >= store.first_index else []

    def _allowed(self) -> Iterator[tuple[tuple[LogIndex, Term], list[LogEntry], HardState]]:
        """What a crash may leave: base, entries behind it, term and vote."""
        base, entries, state = self.base, self.entries, self.hard_state
        yield base, entries, state
        if self._writing is None:
            return
        new, later, snapshot = list(self._writing.entries), self._writing.hard_state, self._writing.snapshot
        if snapshot is not None:
            base, entries = (snapshot.meta.index, snapshot.meta.term), []
            yield base, entries, state
        if later is not None:
            yield base, entries, later
        for count in range(1, len(new) + 1):
            yield base, entries[: new[0].index - base[0] - 1] + new[:count], later or state

    def _adopt(self) -> None:
        """After damage: what is left is a log, of which nobody says that it is what was acknowledged."""
        store = self.index
        self.base = (store.first_index - 1, 0)
        self.entries = self._all_entries()
        self.hard_state, self.damaged = store.hard_state, store.damaged
        self._writing = None
        self._placements.clear()

    def wipe(self) -> None:
        """Another disk, with nothing on it."""
        self.files = VolatileFiles()
        self.rotten = self.damaged = self._replaced = True

    def restore(self, broker: Broker, founders: tuple[NodeId, ...]) -> dict[str, Any]:
        """The way ``ayder.node.node`` goes at start: state from the newest checkpoint, configurations from the log behind it."""
        store, state = self.index, broker.state
        if store.damaged:
            assert self._alive(lambda: reconcile_log(store, self._checkpoints)), ("no state goes with the log", self.name)
        checkpoint_index = load_checkpoint(state, store, self._checkpoints)
        self.checkpoints_used += bool(checkpoint_index)
        meta = SnapshotMeta(state.applied_index, state.applied_term, membership_at(state.membership, founders), state.log_time_ms)
        return {
            "log": store,
            "snapshot": meta if state.applied_index else None,
            "memberships": logged_memberships(MEMBER, store, checkpoint_index),
            "incarnation": store.incarnation,
            "damaged": store.damaged,
        }

    def log_times(self) -> list[int]:
        """What consensus must observe before it stamps an entry."""
        return [info.last_time_ms for info in self.index.segments()]

    def power_cut(self, choose: random.Random, *, torn: bool, rot: bool) -> None:
        """Process or power is gone, in the middle of what was under way. With ``rot`` a synced bit is turned over."""
        if self._store is not None and self._writing is not None and choose.random() < 0.8:
            self.switch.countdown = choose.choice((0, 1, 1, 2, 2, 3, 4))
            try:
                self._append(self._writing)
            except (Killed, StorageFull, StoragePoisoned):
                pass
        self._store = None
        if choose.random() < 0.3 and not rot and not self.failed:
            self.files = self.files.killed()
        else:
            self.files = self.files.power_cut(choose, torn=torn)
        self.failed = False
        self.files.failing = None  # an injected failure is meant for one append, which may not have synced anything
        if rot:
            self._rot(choose)
            self.damaged = self.rotten

    def _rot(self, choose: random.Random) -> None:
        """In the segment that the synced watermark speaks of, or in both copies of the meta file."""
        names = self.files.listdir(self.log_directory)
        if META_FILE not in names:
            return
        try:
            meta = MetaFile.open(self.files, self.log_directory, Poison())
        except CorruptLog:
            return
        mark = meta.state.watermark
        meta.close()
        if not mark.segment_id or segment_name(mark.segment_id) not in names or mark.position <= SEGMENT_HEADER_BYTES:
            return
        if choose.random() < 0.2:
            for slot in (0, 4096):
                self.files.flip(f"{self.log_directory}/{META_FILE}", slot + choose.randrange(500), choose.randrange(8))
        else:
            at = choose.randrange(SEGMENT_HEADER_BYTES, mark.position)
            self.files.flip(f"{self.log_directory}/{segment_name(mark.segment_id)}", at, choose.randrange(8))
        self.rotten = True
        self.damaged = not self._alone

    # -- writing ------------------------------------------------------------------------------------------------------
    def write(
        self, entries: tuple[LogEntry, ...], hard_state: HardState | None, snapshot: Snapshot | None, repaired: bool
    ) -> None:
        """The append begins; ``sync`` ends it."""
        assert self._writing is None and snapshot is None, snapshot
        self._writing = Ready(entries, hard_state, repaired=repaired)

    def sync(self, *, frees_disk: bool = False) -> None:
        """Raises ``StorageFull`` (nothing was written), ``Crash`` (the store is poisoned)."""
        ready = self._writing
        assert ready is not None
        try:
            placements = self._alive(lambda: self._append_or_use_the_ballast(ready, frees_disk))
        except StorageFull:
            self._writing = None
            raise
        self._writing = None
        if ready.snapshot is not None:
            self.snapshot, self.entries = ready.snapshot, []
            self.base = (ready.snapshot.meta.index, ready.snapshot.meta.term)
            self._placements.clear()
        if ready.hard_state is not None:
            self.hard_state = ready.hard_state
        if ready.repaired:
            self.damaged = self.rotten = False
        if ready.entries:
            del self.entries[ready.entries[0].index - self.base[0] - 1 :]
            self.entries += ready.entries
            self._placements.update((entry.index, at) for entry, at in zip(ready.entries, placements, strict=True))
        self._alive(self.index.fill_ahead)

    def _append(self, ready: Ready) -> list[Placement]:
        placements = self.index.append(ready.entries, ready.hard_state)
        if ready.repaired:
            self.index.mark_repaired()
        return placements

    def _append_or_use_the_ballast(self, ready: Ready, frees_disk: bool) -> list[Placement]:
        """The rule of ``Driver._may_use_reserve``."""
        try:
            return self._append(ready)
        except StorageFull:
            only_ours = all(entry.kind is not EntryKind.BLOCK for entry in ready.entries)
            if not (only_ours or frees_disk) or not self.index.release_reserve():
                raise
            return self._append(ready)

    def fail_sync(self, choose: random.Random) -> None:
        """The sync that ends this append fails; ``sync`` will raise."""
        self.files.failing = choose

    def idle(self) -> None:
        """What the driver does when a tick finds nothing to write."""
        if self._writing is None:
            self._alive(self.index.idle)

    def seal(self, end: SegmentEnd, state: bytes | None, kill_after: int) -> bool:
        """What the log cleaner does with a segment whose end was applied. Raises ``Crash``; false: no room."""
        self.switch.countdown = kill_after
        try:
            self._alive(lambda: self._seal(end, state))
        except StorageFull:
            return False
        finally:
            self.switch.countdown = -1
        self.seals += 1
        return True

    def _seal(self, end: SegmentEnd, state: bytes | None) -> None:
        store = self.index
        if any(info.segment_id == end.segment_id and not info.sealed for info in store.segments()):
            store.seal(end.segment_id, end.state.offsets()[0])
        if state is not None:
            assert self._checkpoints is not None
            self._checkpoints.write(end.applied_index, state, end.keys_mark)

    def checkpoint(self, snapshot: Snapshot, keep_behind: int) -> None:
        """Checkpoints of this disk are written at segment ends."""

    def _alive(self, call: Callable[[], _Result]) -> _Result:
        try:
            return call()
        except (Killed, StoragePoisoned) as death:
            self.failed = isinstance(death, StoragePoisoned)
            raise Crash from death

    def may_die_within(self, world: World) -> None:
        """A worker begins: the node may die between any two of its file operations."""
        if not world.nemesis.over and world.rng.random() < 0.1 * world.knobs.mid_step:
            self.switch.countdown = world.rng.randrange(40)

    def lives_on(self) -> None:
        """It ended."""
        self.switch.countdown = -1

    def set_full(self, full: bool) -> None:
        """No room any more, or room again."""
        self.files.full, self.files.room = full, 0


def options_for(choose: random.Random, segment_bytes: int) -> AofOptions:
    """Small segments; the watermark after every sync, now and then or hardly ever."""
    return AofOptions(
        segment_bytes=segment_bytes,
        segment_blocks=choose.choice((5, 10_000)),
        preallocate_bytes=choose.choice((0, 1024, 4096)),
        watermark_interval_ms=choose.choice((0, 30, 1_000_000)),
        reserve_bytes=choose.choice((0, 4096)),
    )
