"""Runs the consensus module: gives it time, writes its log to disk, sends its messages and applies committed entries.

Three tasks share it: the poller calls back when a write has ended and at the end of its turns, the ticker counts time, the apply
loop reads back and applies committed entries that memory does not hold; the streams to the peers call ``receive`` and
``next_append``. Owns no Raft rule, no byte format, no command. Everything between two awaits is one atomic step, and after each
step ``advance`` does what follows from it.

Invariants: one append is in flight (ADR 0003); nothing is applied, and so nothing is acknowledged, before its append returned;
the applied entries are exactly those up to ``min(commit_index, persisted_index)``, in order; a message that depends on a write
leaves after that append returned; an exception in a task here ends the node. Source: thesis 3.8, 6.4, 10.2.1; guarantees R-6,
D-1.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

import trio

from ayder.model.entries import EntryKind, LogEntry, NodeId, Placement, Term
from ayder.model.errors import AyderError, ErrorCode
from ayder.raft.batch_writer import BatchWriter
from ayder.raft.consensus import Consensus, Ready, Role
from ayder.raft.disk_calls import WriteCalls, placement, read_for
from ayder.raft.half_applied import HalfApplied
from ayder.raft.interfaces import Applier, BlockSource, DriverLog, Network
from ayder.raft.messages import AppendEntries, InstallSnapshot, Message, Outbound, SnapshotChunk, SnapshotRequest
from ayder.raft.poller import Poller
from ayder.raft.progress import ReadRange, SendSnapshot
from ayder.raft.reads import PendingReads
from ayder.raft.snapshot_stream import SnapshotStreams
from ayder.raft.wakeups import CopyTimer, MaintenanceTimer, Ticks, peers_to_wake
from ayder.storage.interface import StorageFull
from ayder.storage.start_record import StartFile

__all__ = ["Applier", "BlockSource", "Driver", "DriverLog", "Network"]

logger = logging.getLogger("ayder.raft.driver")

_REPLAY_CHUNK_BYTES = 4 << 20
"""Payload bytes that the apply loop reads back at once."""
_FULL_RETRY_S = 1.0
"""On a full disk the next write is tried after this time."""
_UNTIL_ROOM_NS = 1 << 62
"""Blocks of clients are refused until ``found_room`` is called."""
_FULL_HAND_OVER_S = 10.0
"""A leader with a full disk hands over at most this often: the disk of its successor may be full too."""
_LAST_WRITE_S = 60.0
"""For the write in flight when the node stops. A disk that hangs holds up the end for longer: no thread can be abandoned."""
_MAX_UNAPPLIED_BYTES = 32 << 20
"""Payload bytes kept in memory until they are committed; beyond that, the apply loop reads them back."""
_MAX_UNWRITTEN_BYTES = 32 << 20
"""Payload bytes received from a leader and not written yet; beyond that, its connection is not read."""


class _Broadcast:
    """Wakes every task that waits at the moment; tasks that wait later are woken by the next ``notify``."""

    __slots__ = ("_event",)

    def __init__(self) -> None:
        self._event: trio.Event | None = None

    async def wait(self) -> None:
        if self._event is None:
            self._event = trio.Event()
        await self._event.wait()

    def notify(self) -> None:
        if self._event is not None:
            self._event.set()
            self._event = None


class Driver:
    """Connects one consensus module with the clock, the log store, the broker and the peers.

    ``clock_ms`` gives log time. For ``election_ticks`` see ``Ticks``. ``observe_append`` is called
    with the seconds and the payload bytes of each append (metrics). A new driver is that of a group of one voter; see
    ``connect``.
    """

    network: Network | None
    """``None`` while this node runs alone. A member whose last peer was removed keeps it."""
    snapshots: SnapshotStreams | None
    """``None`` where no segment is ever removed, so that no follower needs a snapshot."""
    standing_listeners: list[Callable[[], None]]
    """Called when term, role or leader changed."""
    answerable_listeners: list[Callable[[], None]]
    """Called when this node became ready to lead, or learned without its log where clients find the others."""
    membership_listeners: list[Callable[[], None]]
    """Called when another configuration came into force."""
    poller: Poller
    """Runs while the driver does; a turn that brings records ends with the start of the next write."""
    entry_received: Callable[[int], None] | None
    """Told the log time of the newest entry that another leader sent."""
    applying: trio.Lock
    """Held while entries are read back and applied, and while the log is replaced."""
    clock_ms: Callable[[], int]
    """Gives log time."""
    ready: bool
    """Whether this node leads and has applied everything that was committed when it began to."""
    refuse_until_ns: int
    """The monotonic time before which new blocks are refused, because the last one found no room; 0: there is room."""

    def __init__(
        self,
        *,
        consensus: Consensus,
        log: DriverLog,
        source: BlockSource,
        applier: Applier,
        tick_s: float,
        clock_ms: Callable[[], int],
        election_ticks: int = 0,
        heartbeat_ticks: int = 1,
        observe_append: Callable[[float, int], None] | None = None,
        starts: StartFile | None = None,
    ) -> None:
        self.consensus = consensus
        self.network = None
        self.snapshots = None
        self.standing_listeners = []
        self.answerable_listeners = []
        self.membership_listeners = []
        self.entry_received = None
        self.applying = trio.Lock()
        self.ready, self.refuse_until_ns = False, 0
        self.tick_lateness_s = 0.0
        self._log = log
        self._write_calls = WriteCalls(log, starts)
        self._source = source
        self._applier: Applier = applier
        self._reads = PendingReads(consensus, applier)
        self.clock_ms = clock_ms
        self._observe_append = observe_append
        self._known_time_ms = consensus.last_time_ms
        """The log time that ``entry_received`` was told last."""
        self._ticks = Ticks(consensus, tick_s, election_ticks, heartbeat_ticks)
        self._tick_sleep = trio.CancelScope()
        self._maintenance = MaintenanceTimer()
        self._copies = CopyTimer()
        self._writer = BatchWriter(log, self, self._maintenance)
        self.poller = self._writer.poller
        self._probing_for_room = False
        """Whether the batch taken last is there to find out if the disk has room again."""
        self._next_hand_over_ns = 0
        """The monotonic time before which a full disk is no reason to hand over again."""
        self._unwritten_bytes = 0
        self._written = _Broadcast()
        self._unapplied: deque[tuple[LogEntry, Placement]] = deque()
        """Entries that were written since the start and are not applied yet, newest last."""
        self._unapplied_bytes = 0
        self._backlog = trio.Event()
        """Wakes the apply loop: committed entries must be read back."""
        self._caught_up = trio.Event()
        self._changed = _Broadcast()
        self._standing: tuple[Term, Role, NodeId | None] = (0, Role.FOLLOWER, None)
        """The term, role and leader that the listeners know."""
        self._membership = consensus.membership
        self._reported_peers: set[NodeId] = set()
        """Peers whose refused messages were logged."""

    # -- wiring, before ``run`` or when a node alone becomes a member -----------------------------------------------
    def connect(self, network: Network, *, has_polled_peers: bool = False, starts: StartFile | None = None) -> None:
        """Make this node one of a cluster: ``network`` carries its messages and calls ``receive`` and ``next_append``.

        ``has_polled_peers``: the poller reads all that peers send, so the event loop may wait for it. ``starts``: where the node
        remembers its peers from now on, if the constructor was given none.
        """
        self.network = network
        self._writer.may_wait = has_polled_peers
        if starts is not None:
            self._write_calls.starts = starts

    async def between_writes(self, call: Callable[[], None]) -> None:
        """Make a call of the log store that belongs to the writer thread; raises what it raises. Not cancellable once it has
        begun."""
        await self._writer.call(call)

    def exchange_snapshots(self, streams: SnapshotStreams) -> None:
        """Offer snapshots to followers, and install those of a leader."""
        self.snapshots = streams

    # -- for the broker -------------------------------------------------------------------------------------------
    def poke(self) -> None:
        """There may be something to write: begin at the end of the poller's turn, so that all records of a turn go into one
        block."""
        self.poller.end_iteration()

    def tend_log(self) -> None:
        """Call ``LogStore.idle`` soon: the log has work that no append brings about (``LogStore.end_segment``)."""
        self._maintenance.hurry()
        self.poke()

    def found_room(self) -> None:
        """The disk has room again: admit blocks of clients."""
        if self.refuse_until_ns == _UNTIL_ROOM_NS:
            self._write_calls.found_room()
            self.refuse_until_ns = 0

    async def wait_ready(self) -> None:
        """Wait until this node leads and has applied the log it was started with."""
        await self._caught_up.wait()

    async def wait_moved(self) -> None:
        """Wait for the next change of consensus. The caller checks whether it is the one it needs, and bounds the time."""
        await self._changed.wait()

    @property
    def last_append_s(self) -> float:
        """How long the last write and sync took."""
        return self._writer.last_append_s

    @property
    def alone(self) -> bool:
        """Whether this node runs alone: then reads need no round of heartbeats."""
        return self.network is None

    async def read_barrier(self) -> None:
        """Wait until a read sees everything that was acknowledged before this call (ReadIndex, thesis 6.4).

        Raises ``AyderError`` (not_leader) when this node does not lead, or ceased to before a majority confirmed it.
        """
        read = self._reads.begin()
        self.advance()
        await self._reads.wait(read)

    # -- for the peers' streams -----------------------------------------------------------------------------------
    def receive(self, peer: NodeId, message: Message) -> Callable[[], Awaitable[None]] | None:
        """A message arrived. While more is received than the disk takes, gives a function to await before the next one: that is
        the backpressure on the sender."""
        if (objection := self.consensus.objection(message)) is not None:
            if peer not in self._reported_peers:
                self._reported_peers.add(peer)
                logger.error("a message was refused", extra={"peer": peer, "kind": type(message).__name__, "reason": objection})
            return None
        if not self._is_for_consensus(peer, message):
            return None
        if isinstance(message, AppendEntries):
            self._unwritten_bytes += sum(len(entry.payload) for entry in message.entries)
        self.step(message)
        self._wake_streams(peer)  # an answer may open the window for more appends, or ask for other ones
        return self._wait_for_disk if self._is_disk_behind() else None

    async def _wait_for_disk(self) -> None:
        while self._is_disk_behind():
            await self._written.wait()

    def step(self, message: Message) -> None:
        """Give a message to consensus, and do what follows from it."""
        self._ticks.catch_up(trio.current_time())
        self.consensus.step(message)
        if isinstance(message, AppendEntries | InstallSnapshot):
            self._notice_log_time()
        self._ticks.heard(message.sender)
        self.advance()
        self._writer.write_next()

    def receiving(self, peer: NodeId) -> None:
        """Part of a long message arrived; see ``Consensus.receiving_from``."""
        self._ticks.catch_up(trio.current_time())
        if self.consensus.receiving_from(peer):
            self._ticks.heard(peer)
            self.advance()

    def _notice_log_time(self) -> None:
        newest_ms = self.consensus.last_time_ms
        if newest_ms != self._known_time_ms and self.entry_received is not None:
            self._known_time_ms = newest_ms
            self.entry_received(newest_ms)

    def _is_for_consensus(self, peer: NodeId, message: Message) -> bool:
        if self.snapshots is not None:
            return not self.snapshots.take(peer, message)
        return not isinstance(message, InstallSnapshot | SnapshotChunk | SnapshotRequest)  # this node cannot install snapshots

    def _is_disk_behind(self) -> bool:
        """Whether too much was received that is not written. Entries received twice count twice, until all is written."""
        if self.consensus.persisted_index == self.consensus.last_index:
            self._unwritten_bytes = 0
        return self._unwritten_bytes > _MAX_UNWRITTEN_BYTES

    def peer_lost(self, peer: NodeId) -> None:
        """The connection to a peer ended: messages in flight to it may be lost."""
        self.consensus.peer_reset(peer)
        if self.snapshots is not None:
            self.snapshots.sender.peer_lost(peer)
        if self.network is not None:
            self.network.wake(peer)

    def next_append(self, peer: NodeId) -> Message | Callable[[], Awaitable[Message | None]] | None:
        """The next message for the stream to this follower, or a function that reads it from the disk; ``None``: ask again after
        ``Network.wake``."""
        if self.snapshots is None or not self.snapshots.sender.has_requests(peer):
            plan = self.consensus.next_append(peer)
            if not isinstance(plan, ReadRange | SendSnapshot):
                return plan
        return partial(self._read_append, peer)

    async def _read_append(self, peer: NodeId) -> Message | None:
        chunk = await self.snapshots.sender.next_chunk(peer) if self.snapshots is not None else None
        if chunk is not None:
            return chunk
        while True:
            plan = self.consensus.next_append(peer)
            if isinstance(plan, ReadRange):
                message = self.consensus.append_read(plan, await trio.to_thread.run_sync(read_for, self._log, plan))
                if message is None:
                    continue  # the follower's progress changed while the disk was read
                return message
            if isinstance(plan, SendSnapshot):
                return self.snapshots.sender.offer(plan) if self.snapshots is not None else None
            return plan

    # -- tasks ----------------------------------------------------------------------------------------------------
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the tasks until cancelled. ``task_status`` reports that they run, not that the node is ready."""
        self._writer.start()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.poller.run, name="poller")
                nursery.start_soon(self._apply_loop, name="apply loop")
                nursery.start_soon(self._ticker, name="ticker")
                if self.snapshots is not None:
                    nursery.start_soon(self.snapshots.run, name="snapshots")
                if self.consensus.membership.all_voters == (self.consensus.node_id,):
                    self.consensus.campaign()  # nobody else can lead
                self.poke()
                task_status.started()
        finally:
            with trio.move_on_after(_LAST_WRITE_S, shield=True):
                await self._writer.stop()

    async def quiesce(self) -> None:
        """Wait until everything that was submitted is written and answered. The caller bounds the time."""
        self.consensus.remember()
        await self._writer.wait_idle()

    async def _ticker(self) -> None:
        ticks, maintenance = self._ticks, self._maintenance
        while True:
            now = trio.current_time()
            may_skip = self.network is not None and not self.refuse_until_ns and maintenance.is_settled(now)
            due = ticks.plan(now, self._applier.applied_index, may_skip=may_skip)
            with trio.CancelScope(deadline=due) as self._tick_sleep:
                await trio.sleep_forever()
            now = trio.current_time()
            self.tick_lateness_s = max(0.0, now - due)
            ticks.woken(now)
            if self.refuse_until_ns:
                self._let_another_lead()  # also where no write comes that could be refused
            self.advance()
            self._wake_streams()
            self._source.expire(time.monotonic_ns())
            maintenance.is_due(now)
            self._writer.write_next()

    # -- writing: see ``batch_writer.BatchSource`` ---------------------------------------------------------------------
    def append_call(self, batch: Ready) -> Callable[[], list[Placement]]:
        """The call that writes a batch."""
        cannot_wait = not self.alone and self.refuse_until_ns > 0 and not self._probing_for_room
        return partial(self._write_calls.append, batch, self.snapshots, self._may_use_reserve(batch), cannot_wait=cannot_wait)

    def missing_requests(self) -> int:
        """How many of the requests answered last have no successor yet."""
        return self._source.missing_requests()

    def awaits_copies(self) -> bool:
        """Whether this node leads, and followers are about to have what it wrote last."""
        consensus = self.consensus
        if self.alone or consensus.role is not Role.LEADER or consensus.commit_index >= consensus.persisted_index:
            return False
        return self._copies.is_near(trio.current_time())

    def batch_written(self, batch: Ready, placements: list[Placement]) -> None:
        """A batch is on disk: it counts, what is committed is applied, and the answers leave."""
        size = sum([len(entry.payload) for entry in batch.entries])
        if self._observe_append is not None:
            self._observe_append(self._writer.last_append_s, size)
        alone = self.network is None
        self.refuse_until_ns = 0 if alone or not self._write_calls.short_of_room else _UNTIL_ROOM_NS
        if batch.snapshot is not None:
            self._snapshot_installed()
        self.consensus.persisted()
        if not alone:
            self._copies.written(self.consensus.persisted_index, trio.current_time())
        self._keep_written(batch.entries, placements, size)
        if batch.messages:
            self._send(batch.messages)
        if batch.repaired or batch.damaged_incarnation:
            self._send(self.consensus.reports_to_voters())
        self.advance()

    def _may_use_reserve(self, ready: Ready) -> bool:
        """Whether a batch may use the room that was set aside: it has no block of clients, or only such as free disk space."""
        if ready.snapshot is not None:
            return True
        if self._probing_for_room:
            return False
        return all(entry.kind is not EntryKind.BLOCK or self._source.frees_disk(entry.index) for entry in ready.entries)

    def _keep_written(self, entries: tuple[LogEntry, ...], placements: list[Placement], size: int) -> None:
        """Keep entries that were written until they are committed. They replace those of the same index and later ones.

        ``size``: that of all their payloads.
        """
        unapplied = self._unapplied
        while entries and unapplied and unapplied[-1][0].index >= entries[0].index:
            self._unapplied_bytes -= len(unapplied.pop()[0].payload)
        unapplied.extend(zip(entries, placements, strict=True))
        self._unapplied_bytes += size
        if self._unapplied_bytes > _MAX_UNAPPLIED_BYTES:
            unapplied.clear()
            self._unapplied_bytes = 0
        self._unwritten_bytes -= min(size, self._unwritten_bytes)
        self._written.notify()

    def _snapshot_installed(self) -> None:
        """The log was replaced: entries that were written before are no part of it."""
        assert self.snapshots is not None
        self._unapplied.clear()
        self._unapplied_bytes = 0
        self.snapshots.installed()

    def next_batch(self) -> Ready | None:
        """The next batch that needs a write. The messages of batches without one are sent on the way."""
        consensus = self.consensus
        while True:
            self._probing_for_room = consensus.may_propose and self._propose_next()
            ready = consensus.take_ready()
            if ready is None:
                self._wake_streams()  # what was committed is told with the next block, or now that there is none
            if ready is None or ready.needs_write:
                return ready
            consensus.persisted()
            self._send(ready.messages)

    def _propose_next(self) -> bool:
        """Propose what the broker has. Returns whether an entry was proposed only to find out if the disk has room again.

        Blocks are refused until then, and one that was refused may be gone: then nothing else would tell.
        """
        consensus = self.consensus
        payload = self._source.take_block()
        if payload is not None:
            self._source.proposed(consensus.propose(EntryKind.BLOCK, payload, self.clock_ms()))
            self._wake_streams()
            return False
        if not 0 < self.refuse_until_ns <= time.monotonic_ns() or consensus.log.unwritten:
            return False
        consensus.propose(EntryKind.NOOP, b"", self.clock_ms())
        return True

    def batch_refused(self, full: StorageFull) -> float:
        """Nothing of the batch in flight was written. Returns how long the disk is left alone."""
        if not self.refuse_until_ns:
            logger.error("no room on the disk: writes are refused until there is some", extra={"reason": str(full)})
        self.refuse_until_ns = time.monotonic_ns() + int(_FULL_RETRY_S * 1e9)
        forgotten = self.consensus.refused()
        if any(entry.kind is EntryKind.BLOCK for entry in forgotten):  # else other nodes may have the block: its outcome is open
            self._source.refused(AyderError(ErrorCode.STORAGE_FULL, "the disk is full; nothing was written"))
        self._let_another_lead()
        if not self.alone or self.consensus.role is not Role.LEADER:
            self.ready = self.ready and self.consensus.role is Role.LEADER
            return _FULL_RETRY_S
        return 0.0

    def _let_another_lead(self) -> None:
        """Hand over to a node that may have room (guarantee S-9). Pending writes end as unknown, new ones are redirected."""
        if self.alone or self.consensus.role is not Role.LEADER or time.monotonic_ns() < self._next_hand_over_ns:
            return
        self._next_hand_over_ns = time.monotonic_ns() + int(_FULL_HAND_OVER_S * 1e9)
        try:
            target = self.consensus.transfer_leadership()
        except AyderError:
            return  # no other voter can be reached
        logger.warning("hands over: its disk is full", extra={"to": target})
        self.advance()

    # -- what follows from a step ---------------------------------------------------------------------------------
    def advance(self) -> None:
        """After a change of consensus: report a new leader, send messages, release reads, apply committed entries."""
        consensus = self.consensus
        self._notice_standing()
        if consensus.membership is not self._membership:
            self._membership = consensus.membership
            for listener in self.membership_listeners:
                listener()
        if self.network is not None:
            self._send(consensus.take_messages())
            self._reads.release()
        self.apply_committed()
        self._source.progressed()
        self._changed.notify()

    def _send(self, messages: Iterable[Outbound]) -> None:
        for to, message in messages:
            assert self.network is not None, message
            self.network.send(to, message)

    def _wake_streams(self, *among: NodeId) -> None:
        """Wake the streams to these followers (none: to all) for which there may be an append."""
        if self.network is not None:
            for name in peers_to_wake(self.consensus, among, commits=not self._writer.has_answers_left):
                self.network.wake(name)

    def _notice_standing(self) -> None:
        consensus = self.consensus
        standing = (consensus.current_term, consensus.role, consensus.leader_id)
        before, self._standing = self._standing, standing
        if standing == before:
            return
        self._tick_sleep.deadline = trio.current_time()  # ticks that were to be skipped may matter now
        if not self.alone:
            logger.info("standing", extra={"term": standing[0], "role": standing[1].value, "leader": standing[2]})
        for listener in self.standing_listeners:
            listener()
        self._wake_streams()
        if before[1] is Role.LEADER and (standing[0] != before[0] or standing[1] is not Role.LEADER):
            self.ready = False
            self._source.leadership_lost()

    def apply_committed(self) -> None:
        """Apply the committed entries that memory holds; wake the apply loop for the others."""
        consensus, unapplied, applier = self.consensus, self._unapplied, self._applier
        before = applier.applied_index
        limit = min(consensus.commit_index, consensus.persisted_index)
        while (index := applier.applied_index) < limit:
            while unapplied and unapplied[0][0].index <= index:
                self._unapplied_bytes -= len(unapplied.popleft()[0].payload)
            if not unapplied or unapplied[0][0].index != index + 1:
                self._backlog.set()
                return
            entry, placement = unapplied.popleft()
            self._unapplied_bytes -= len(entry.payload)
            try:
                applier.apply(entry, placement)
            except BaseException as failure:  # the caller may catch it: then the next tick ends the node
                self._applier = HalfApplied(failure)
                raise
        if self.ready and applier.applied_index != before:
            if self.network is not None:
                self._copies.committed(consensus.commit_index, trio.current_time())
            self._writer.answers_left()
        if self._reads.unapplied:
            self._reads.applied(applier.applied_index)
        if not self.ready and consensus.may_serve_reads and applier.applied_index == consensus.commit_index:
            self.ready = True
            self._caught_up.set()
            self.became_answerable()

    def became_answerable(self) -> None:
        """Requests that nobody could answer so far may be answered now, here or elsewhere."""
        for listener in self.answerable_listeners:
            listener()

    async def _apply_loop(self) -> None:
        """Read back and apply committed entries that memory does not hold, a chunk at a time: those from before the start, and
        those of a follower that is far behind."""
        while True:
            await self._backlog.wait()
            self._backlog = trio.Event()
            consensus = self.consensus
            more = True
            while more:
                async with self.applying:
                    more = await self._apply_backlog(consensus)
            self.apply_committed()

    async def _apply_backlog(self, consensus: Consensus) -> bool:
        """Apply one chunk; ``False`` when memory holds all that is left."""
        first, last = self._applier.applied_index + 1, min(consensus.commit_index, consensus.persisted_index)
        if first > last or (self._unapplied and self._unapplied[0][0].index <= first):
            return False
        read = partial(self._log.read_entries, first, last, _REPLAY_CHUNK_BYTES)
        for entry in await trio.to_thread.run_sync(read):
            if entry.index == self._applier.applied_index + 1:
                self._applier.apply(entry, placement(self._log, entry.index))
        return True
