"""A simulated node, which runs the real consensus core, broker and state machine under a simplified driver.

The disk is either a model or the real log store. Pending commands are proposed as a block when no write is in progress, and
messages that depend on a write are sent only after its sync. Replication is in ``follower_streams.py``, and applying
committed entries is in ``applier.py``.

The code mirrors ``ayder.raft.driver`` with one method per responsibility, so that a mutant can break exactly one of them.
``background_tasks.py`` adds the rest of a real node.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from ayder.broker.broker import Broker
from ayder.broker.state.machine import StateMachine
from ayder.config.loading import load_config
from ayder.config.settings import Config
from ayder.kv.state_machine import KvStateMachine
from ayder.model.clocks import LogClock
from ayder.model.entries import EntryKind, NodeId
from ayder.model.errors import AyderError, ErrorCode
from ayder.raft.consensus import Consensus, Ready, Role
from ayder.raft.driver import Driver
from ayder.raft.membership import Membership
from ayder.raft.messages import Message, Outbound, RequestVote, Snapshot
from ayder.raft.progress import Limits
from ayder.raft.snapshot_stream import SnapshotStreams
from ayder.storage.interface import StorageFull
from tests.support.brokers import broker_on
from tests.system.sim.aof_disk import AofDisk, options_for
from tests.system.sim.applier import Applying
from tests.system.sim.background_tasks import BackgroundTasks, config_for
from tests.system.sim.data_directory_disk import DataDirectoryDisk
from tests.system.sim.disk import Crash, Disk, Refused
from tests.system.sim.follower_streams import FollowerStreams
from tests.system.sim.kv_disk import KeyedDisk
from tests.system.sim.kv_requests import KeyCall
from tests.system.sim.simulated_trio import Event, Lock, SimulatedTrio

if TYPE_CHECKING:
    from tests.system.sim.world import World

__all__ = ["Crash", "Refused", "SimNode"]

DISK_FULL = AyderError(ErrorCode.STORAGE_FULL, "the disk is full; nothing was written")
CONFIG: Config = load_config({"storage.log": "memory"}, {}, None)
INITIAL_WALL_CLOCK_MS = 10**9
"""Initial wall-clock time in runs with clock jumps. A log time of 0 would mean that there is no entry."""


class SimDriver:
    """The subset of ``Driver`` that a broker and the node's other components use."""

    refuse_until_ns = 0
    disk_full_at = -math.inf
    cannot_store_entries = False
    poller = SimpleNamespace(call_at_end=None)

    def __init__(self, core: Consensus, node: SimNode) -> None:
        self.consensus = core
        self.node = node
        self.ready = False
        self.alone = node.world.knobs.nodes == 1 and not node.world.knobs.spares
        self.snapshots: SnapshotStreams | None = None
        self.network: Any = None
        self.applying = Lock()
        self.step = node.step_core
        self._caught_up = Event()
        self.log_clock: LogClock | None = None
        """The source of log time, in runs with background tasks."""
        self.entry_received: Callable[[int], None] = lambda log_time_ms: None
        self.answerable_listeners: list[Callable[[], None]] = []
        self.role_listeners: list[Callable[[], None]] = []
        self.membership_listeners: list[Callable[[], None]] = []
        """Never called, because their work is to keep the peer network up to date."""

    def exchange_snapshots(self, streams: SnapshotStreams) -> None:
        self.snapshots = streams

    def poke(self, *_arguments: Any, **_keywords: Any) -> None:
        """Do nothing, because a simulated node checks for work after every step."""

    request_maintenance = advance = poke

    def report_disk(self) -> None:
        """Do nothing. In the scenario with such reports, ``LinkedNode`` sends them after each write."""

    def connect(self, network: Any, **_keywords: Any) -> None:
        self.network = network

    async def move_unapplied(self, move: Callable[[int], int | None], moved: Callable[[int], None]) -> None:
        disk = cast(AofDisk, self.node.disk)
        async with self.applying:
            while self.consensus.in_flight is not None:
                await SimulatedTrio.sleep(0.001)
            segment_id = disk.move_entries(lambda: move(self.node.state.applied_index))
            if segment_id is not None:
                moved(segment_id)

    def became_ready(self) -> None:
        self.ready = True
        self._caught_up.set()
        for listener in self.answerable_listeners:
            listener()

    async def wait_ready(self) -> None:
        await self._caught_up.wait()

    async def wait_changed(self) -> None:
        await SimulatedTrio.sleep(self.node.world.tick_ms / 1000)

    def clock_ms(self) -> int:
        return self.node.clock_ms


class SimNode:
    """One node of the simulated cluster. ``core`` is ``None`` while it is down, and ``life`` counts its starts."""

    def __init__(self, world: World, name: NodeId, founders: tuple[NodeId, ...]) -> None:
        self.world = world
        self.name = name
        self.founders = founders
        self.config = config_for(name, world.knobs) if world.knobs.housed else CONFIG
        self.disk: Disk | AofDisk = self.make_disk()
        self.core: Consensus | None = None
        self.broker = broker_on(cast(Any, Disk().index), CONFIG)
        self.driver: SimDriver | None = None
        self.house: BackgroundTasks | None = None
        """The background tasks, in runs that enable them."""
        self.life = 0
        self.gone = False
        """Whether the node is permanently down, because its disk was lost or it refused to start."""
        self.extra_sync_ms = world.knobs.slow_sync_ms if world.names.index(name) < world.knobs.slow_disks else 0.0
        self.has_agreed = False
        """Whether this process has reached a restore agreement, under which it may vote although it is damaged."""
        self.wipes = 0
        """Number of times the disk was replaced."""
        self.paused_until = 0.0
        self.full_until = 0.0
        """Earliest time at which to retry a write that failed because the disk was full."""
        self.queued: list[Message] = []
        self.calls: list[Any] = []
        """Client requests that arrived while the node was paused."""
        self.clock_offset_ms = INITIAL_WALL_CLOCK_MS if world.knobs.clock_jumps else 0
        self.rate = world.rng.uniform(0.99, 1.01)
        self.effects_left = -1
        """Number of side effects before the node crashes in the middle of a step, or -1 for no crash."""
        self.contact: dict[NodeId, float] = {}
        self.led_since = 0.0
        self.facts: tuple[Any, ...] = ()
        """The state that the oracle last checked, so that it can skip steps that change nothing."""
        self.configured = (0, 0.0)
        """Log index of the leader's current membership, and the time at which the oracle first saw it."""
        self.streams = FollowerStreams(self)
        self.applying = Applying(self)
        self._standing = (0, False)

    def make_disk(self) -> Disk | AofDisk:
        """Create an empty disk of the kind that the knobs select."""
        world = self.world
        if not world.knobs.segment_bytes:
            return KeyedDisk(world.knobs.revisions) if world.knobs.housed else Disk()
        choose = random.Random(f"disk {world.seed} {self.name}")
        options = options_for(choose, world.knobs.segment_bytes)
        arguments = (self.name, options, self.monotonic_ns, choose)
        alone = self.founders == (self.name,)
        return DataDirectoryDisk(self.config, *arguments, alone=alone) if world.knobs.housed else AofDisk(*arguments, alone=alone)

    def monotonic_ns(self) -> int:
        """Return the simulated monotonic time, in nanoseconds."""
        return int(self.world.now * 1_000_000)

    # -- start and crash ----------------------------------------------------------------------------------------------
    @property
    def up(self) -> bool:
        """Whether the node is running, even if it is paused."""
        return self.core is not None

    @property
    def driver_ready(self) -> bool:
        """Whether the node is the leader and has applied all entries from earlier terms."""
        return self.driver is not None and self.driver.ready

    @property
    def state(self) -> StateMachine:
        """The node's state machine."""
        return self.broker.state

    def start(self, kill_after: int = -1) -> None:
        """Recover from disk and start the node. Raise ``Crash`` if it crashes during recovery, or ``Refused``."""
        assert self.core is None and not self.gone
        knobs, rng = self.world.knobs, self.world.rng
        self.disk.open(kill_after)
        self.life += 1
        self.has_agreed = False
        self.effects_left = -1
        self.full_until = 0.0
        self.streams, self.applying = FollowerStreams(self), Applying(self)
        self.broker = self.make_broker()
        arguments = self.disk.restore(self.broker, self.founders)
        if isinstance(self.disk, KeyedDisk):
            self.disk.bring_up(self.state.kv, self.state.applied_index)
        self.core = self.make_core(
            node_id=self.name,
            voters=self.founders,
            election_ticks=10,
            heartbeat_ticks=2,
            spread=lambda n: rng.randrange(n),
            limits=Limits(
                max_append_entries=knobs.batch,
                max_append_bytes=1 << 16,
                max_inflight_appends=knobs.inflight,
                cache_bytes=rng.choice((0, 200, 100_000)),
                catch_up_entries=8,
            ),
            applied_terms=self.state.applied_terms,
            **arguments,
        )
        if knobs.flip_every_ms:
            # As in ``data_directory._begin_start``. A repair without a majority must be able to apply what the KV store has.
            log = self.core.log
            log.commit_index = max(log.commit_index, self.state.kv.applied_index, self.disk.index.unsealed_first_index - 1)
        for log_time_ms in self.disk.log_times():
            self.core.observe_log_time(log_time_ms)
        self.core.observe_log_time(self.state.log_time_ms)
        self.driver = SimDriver(self.core, self)
        self.broker.attach(cast(Driver, self.driver))
        self.house = BackgroundTasks(self) if knobs.housed else None
        self._standing = (0, False)
        self.world.oracle.started(self)
        self.world.clients.started(self)
        self.world.schedule(rng.uniform(0, self.world.tick_ms), self.tick, self.life)

    def make_broker(self) -> Broker:
        """Create a broker on top of the disk's log and KV store."""
        if not self.world.knobs.housed:
            return broker_on(self.disk.index, CONFIG)
        keys = self.disk.keys if isinstance(self.disk, DataDirectoryDisk) else None
        if isinstance(self.disk, KeyedDisk):
            keys = KvStateMachine(self.disk.store, ring_bytes=self.config.kv.history_memory_bytes)
        return broker_on(self.disk.index, self.config, kv=keys, clock_ns=self.monotonic_ns)

    def make_core(self, **arguments: Any) -> Consensus:
        """Create the consensus core. Subclasses override this to change its arguments."""
        return Consensus(**arguments)

    def restored(self, snapshot: Snapshot) -> None:
        """Replace the state with an installed snapshot."""
        if self.house is None:
            self.state.restore(snapshot.data)
        elif isinstance(self.disk, KeyedDisk):
            self.state.restore(KeyedDisk.state_in(snapshot.data))
            self.house.parts.kv_flusher.swap(self.disk.fill_from(snapshot.data))
        else:
            assert self.house.streams is not None
            self.house.streams.installed()
        if self.house is not None:
            self.world.oracle.installed(self)

    def crash(self, *, rot: bool = False, wipe: bool = False) -> None:
        """Crash the node, and optionally corrupt (``rot``) or wipe its disk."""
        self.core = self.driver = None
        self.end()
        self.queued.clear()
        self.calls.clear()
        self.paused_until = 0.0
        self.disk.power_cut(self.world.rng, torn=self.world.knobs.torn, rot=rot)
        if wipe:
            self.disk.wipe()
            self.wipes += 1

    def end(self) -> None:
        """Stop the background tasks."""
        if self.house is not None:
            self.house.close()
            self.house = None

    def tick(self, life: int) -> None:
        """Run one timer tick unless the node is paused, and schedule the next."""
        if life != self.life or self.core is None:
            return
        world = self.world
        world.schedule(world.tick_ms * self.rate, self.tick, life)
        if world.now >= self.paused_until:
            world.act(self, self.on_tick, self.core)
            if self.core is not None:
                world.oracle.ticked(self, self.core)

    def on_tick(self, core: Consensus) -> None:
        """Tick the core, expire overdue proposals, and run the disk's idle work if no write is in progress."""
        core.tick()
        if self.house is not None:
            self.broker.proposals.expire(self.monotonic_ns())
            self.house.check_bounds()
        if core.in_flight is None:
            self.disk.idle()

    def receive(self, message: Message) -> None:
        """Handle an incoming message, or queue it if the node is paused."""
        if self.core is None:
            return
        if self.world.now < self.paused_until:
            self.queued.append(message)
            return
        self.contact[message.sender] = self.world.now
        self.world.act(self, self.step, message)

    def step(self, message: Message) -> None:
        """Route a message to the snapshot streams or to the consensus core."""
        if self.house is None or not self.house.takes(message):
            self.step_core(message)

    def step_core(self, message: Message) -> None:
        """Pass a message to the core, and check that a pre-vote changes neither term nor vote (R-11)."""
        core = self.core
        assert core is not None
        before = (core.current_term, core.voted_for)
        newest_ms = core.last_time_ms
        core.step(message)
        self.has_agreed |= core.repair.agreement is not None
        if self.driver is not None and core.last_time_ms != newest_ms:
            self.driver.entry_received(core.last_time_ms)
        if isinstance(message, RequestVote) and message.pre_vote:
            assert before == (core.current_term, core.voted_for), ("R-11", self, message)

    def pause(self, until: float) -> None:
        """Pause the node until the given time. Messages and requests are queued in the meantime."""
        self.paused_until = max(self.paused_until, until)
        self.world.schedule(until - self.world.now, self.wake, self.life)

    def wake(self, life: int) -> None:
        """Resume after a pause, and handle everything that was queued."""
        if life != self.life or self.core is None or self.world.now < self.paused_until:
            return
        queued, self.queued = self.queued, []
        calls, self.calls = self.calls, []
        doings: list[Any] = [lambda message=message: self.receive(message) for message in queued] + calls
        if self.world.rng.random() < 0.5:
            doings = calls + doings[: len(queued)]  # handle client requests first
        for doing in doings:
            doing()

    # -- after every step ---------------------------------------------------------------------------------------------
    def pump(self) -> None:
        """Do all the work that the core has requested, and check the invariants along the way."""
        core = self.core
        assert core is not None
        while True:
            self.notice_role(core)
            self.world.oracle.stepped(self, core)
            for outbound in core.take_messages():
                self.send(outbound)
            self.persist(core)
            self.notice_role(core)
            self.world.oracle.stepped(self, core)
            self.streams.replicate(core)
            self.applying.apply(core)
            for read in core.take_reads():
                asked: Any = read.token
                if isinstance(asked[0], KeyCall):
                    self.world.key_clients.read_released(self, read, asked[0])
                else:
                    self.world.clients.read_released(self, read)
            if not core._send_now and (core.leadership is None or not core.leadership.outbox):
                break
        self.notice_role(core)
        self.world.oracle.stepped(self, core)
        core.check_invariants()

    def notice_role(self, core: Consensus) -> None:
        """Notify the listeners of a new term or role, and the pending proposals if the node has lost leadership."""
        assert self.driver is not None
        standing = (core.current_term, core.role is Role.LEADER)
        before, self._standing = self._standing, standing
        if standing == before:
            return
        for listener in self.driver.role_listeners:
            listener()
        if before[1]:
            self.driver.ready = False
            self.broker.proposals.leadership_lost()

    def effect(self) -> None:
        """Mark a side effect, before which an armed crash may occur."""
        if self.effects_left >= 0:
            self.effects_left -= 1
            if self.effects_left < 0:
                raise Crash

    def send(self, outbound: Outbound) -> None:
        """Show a message to the oracle and send it."""
        self.effect()
        self.world.oracle.sends(self, outbound)
        self.world.network.send(outbound.to, outbound.message)

    def persist(self, core: Consensus) -> None:
        """Propose the pending commands and start the next write, if none is in progress.

        A ``Ready`` that needs no write is completed immediately.
        """
        while core.in_flight is None and self.world.now >= self.full_until:
            self.propose(core)
            ready = core.take_ready()
            if ready is None:
                return
            self.effect()
            if ready.needs_write:
                self.disk.write(ready.entries, ready.hard_state, ready.snapshot, ready.repaired)
                self.world.schedule(self.world.disk_latency() + self.extra_sync_ms, self.synced, self.life, core, ready)
                self.before_sync(ready)
                return
            self.written(core, ready)

    def propose(self, core: Consensus) -> None:
        """Propose the pending commands as one log entry, if the node is an active leader."""
        if core.role is not Role.LEADER or core.transfer_to is not None:
            return
        payload = self.broker.proposals.take_block()
        if payload is not None:
            self.broker.proposals.proposed(core.propose(EntryKind.BLOCK, payload, self.clock_ms))

    @property
    def wall_ms(self) -> int:
        """The node's wall-clock time in milliseconds, including injected jumps."""
        return int(self.world.now) + self.clock_offset_ms

    def log_clock_ms(self) -> int:
        """Return the node's log time, in a run with background tasks."""
        assert self.driver is not None and self.driver.log_clock is not None
        return self.driver.log_clock.now_ms()

    @property
    def clock_ms(self) -> int:
        """The time that the node assigns to new entries."""
        if self.house is None:
            return self.wall_ms
        stamp_ms = self.log_clock_ms()
        self.world.oracle.stamps(self, stamp_ms)
        return stamp_ms

    def before_sync(self, ready: Ready) -> None:
        """Do nothing. Mutants patch this hook to send messages before the sync."""

    def synced(self, life: int, core: Consensus, ready: Ready) -> None:
        """Handle the end of a sync, and randomly inject an I/O error."""
        if life != self.life or self.core is not core or core.in_flight is not ready:
            return
        if self.world.now < self.paused_until:
            self.world.schedule(self.paused_until - self.world.now + 0.1, self.synced, life, core, ready)
            return
        knobs = self.world.knobs
        if knobs.fsync_error and not self.world.network.quiet and self.world.rng.random() < knobs.fsync_error:
            self.disk.fail_sync(self.world.rng)
        self.world.act(self, self.finish_write, core, ready)

    def finish_write(self, core: Consensus, ready: Ready) -> None:
        """Complete a write. Raise ``Crash`` if the sync failed, because the disk's contents are then unknown (S-2)."""
        blocks = [entry.index for entry in ready.entries if entry.kind is EntryKind.BLOCK]
        try:
            self.sync_disk(ready, frees_disk=all(self.broker.proposals.frees_disk(index) for index in blocks))
        except StorageFull:
            self.no_room(core)
            return
        self.written(core, ready)

    def sync_disk(self, ready: Ready, *, frees_disk: bool) -> None:
        """Sync the pending write. Subclasses override this to write additional state first."""
        del ready
        self.disk.sync(frees_disk=frees_disk)

    def no_room(self, core: Consensus) -> None:
        """Handle a write that failed because the disk is full (S-9).

        A standalone node discards the entries. In a cluster, peers may already hold them, so the write is retried.
        """
        forgotten = core.write_failed()
        if forgotten:
            self.world.oracle.forgot(self, core)
        if any(entry.kind is EntryKind.BLOCK for entry in forgotten):
            self.broker.proposals.refused(DISK_FULL)
        self.full_until = self.world.now + 2 * self.world.tick_ms
        self.world.schedule(2.1 * self.world.tick_ms, self.world.act, self, lambda: None)

    def written(self, core: Consensus, ready: Ready) -> None:
        """Report a durable write to the core, and then send the messages that depended on it."""
        if ready.snapshot is not None:
            self.restored(ready.snapshot)
        if ready.repaired:
            self.world.oracle.repaired(self)
        core.persisted()
        self.world.oracle.stepped(self, core)
        for outbound in ready.messages:
            self.send(outbound)

    # -- administration -----------------------------------------------------------------------------------------------
    def administer(self, action: str, target: NodeId) -> bool:
        """Change the membership or transfer leadership. Return ``False`` if the core rejects the request."""
        core = self.core
        assert core is not None
        try:
            if action == "transfer":
                core.transfer_leadership(target)
            else:
                change = {"add": core.add_learner, "promote": core.promote, "remove": core.remove}[action]
                change(target, self.clock_ms)
        except AyderError:
            return False
        return True

    def membership(self) -> Membership | None:
        """Return the node's current membership, or ``None`` if the node is down."""
        return self.core.membership if self.core else None

    def __repr__(self) -> str:
        return f"{self.name}#{self.life}[{self.core!r} applied={self.state.applied_index} disk={self.disk.last_index}]"
