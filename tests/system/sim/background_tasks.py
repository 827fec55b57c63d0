"""The background tasks of a simulated node: KV flushing and expiry, log cleaning, erasure and snapshot transfer.

The real coroutines run in simulated time, wired together as in a real node. On the model disk, only the KV and clock tasks
run.
"""

from __future__ import annotations

import copy
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

import attrs
import trio

from ayder.broker.erasure import Eraser
from ayder.broker.feature_levels import FeatureLevels
from ayder.broker.log_cleaner import LogCleaner
from ayder.broker.timekeeping import Timekeeper
from ayder.config.loading import load_config
from ayder.config.settings import Config
from ayder.kv.api import KvApi
from ayder.kv.expiry_loop import ExpiryLoop
from ayder.kv.flusher import KvFlusher
from ayder.kv.snapshots import KvSnapshots
from ayder.model.clocks import ClockReading, LogClock, log_time_at_start, next_wake
from ayder.model.commands import CLOCK_LEVEL, CorrectClock, RaiseLevel
from ayder.model.entries import LogIndex, NodeId
from ayder.node.snapshots import stream_snapshots
from ayder.raft.messages import Message, Outbound
from ayder.raft.snapshot_stream import SnapshotStreams
from ayder.supervision import Supervisor
from tests.system.sim.data_directory_disk import DataDirectoryDisk
from tests.system.sim.erasure_clients import SALT
from tests.system.sim.simulated_trio import Task, Writer

if TYPE_CHECKING:
    from tests.system.sim.node import SimNode

__all__ = ["BackgroundTasks", "config_for"]

_BASE: Config = load_config({"storage.log": "memory"}, {}, None)


def config_for(name: NodeId, revisions: int, export_bytes: int) -> Config:
    """Return a configuration with limits below the allowed minimums, so that all maintenance occurs within seconds."""
    config, kv, storage = copy.copy(_BASE), copy.copy(_BASE.kv), copy.copy(_BASE.storage)
    small: tuple[tuple[Any, str, Any], ...] = (
        (kv, "flush_interval_ms", 60), (kv, "history_revisions", revisions), (kv, "export_bytes", export_bytes),
        (kv, "history_memory_bytes", 2_000), (storage, "data_dir", f"/{name}"),
        (storage, "follower_lag_bytes", 600), (storage, "gc_live_ratio", 2.0), (config, "kv", kv), (config, "storage", storage),
    )  # fmt: skip
    for target, field, value in small:
        object.__setattr__(target, field, value)
    return config


class BackgroundTasks:
    """Runs a node's background tasks from its start until its next crash. Create it after the broker has a driver."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        broker = node.broker
        now = ClockReading("the only one", node.monotonic_ns(), 0)
        log_time_ms, counts_all = log_time_at_start(node.saved_clock, now, node.newest_entry_ms, node.wall_ms)
        self.clock = LogClock(node.monotonic_ns, log_time_ms)
        self._had_entries = node.newest_entry_ms > 0
        self.timekeeper = Timekeeper(self.clock, self._correct, counts_all=counts_all)
        self.kv = KvApi(broker)
        self.tasks: list[Task] = []
        self.streams: SnapshotStreams | None = None
        self._chunking: set[NodeId] = set()
        disk = node.disk
        exports = disk.exports if isinstance(disk, DataDirectoryDisk) else None
        self.flusher = KvFlusher(broker, exports)
        self.flusher._writer = Writer()  # type: ignore[assignment]
        loops: list[Coroutine[Any, Any, Any]] = [
            self.flusher._flush_loop(),
            ExpiryLoop(broker, self.clock.now_ms).run(),
            self._compare_clocks(),
        ]
        if isinstance(disk, DataDirectoryDisk):
            loops += self._keep_files(disk)
        self.tasks += [Task(node, loop) for loop in loops]

    def _keep_files(self, disk: DataDirectoryDisk) -> list[Coroutine[Any, Any, Any]]:
        node = self._node
        broker, world = node.broker, node.world
        self.cleaner = LogCleaner(
            broker=broker, checkpoints=disk.checkpoints, collectable_index=disk.collectable_index, clock_ms=self.clock.now_ms,
            supervisor=Supervisor(), keys=self.flusher,
        )  # fmt: skip
        disk.captured = lambda index, state: world.oracle.captured(node, index, state)
        network: Any = None if broker.driver.alone else self
        holder = stream_snapshots(broker, self.cleaner, disk.checkpoints, network, node.founders)
        assert holder is not None
        holder.companions.append(KvSnapshots(broker.config.kv, f"{disk.directory}/kv", disk.exports, self.flusher, disk.index))
        loops = [self.cleaner.sealer.run(), self.flusher._replace_damaged_export_loop()]
        if world.knobs.collect:
            loops.append(self.cleaner._collect_loop())
        if world.knobs.erasures:
            self.eraser = Eraser(
                broker, self.cleaner, FeatureLevels(broker, dict), self._erased_elsewhere, new_salt=lambda: SALT,
                directory=disk.directory,
            )  # fmt: skip
            self.eraser.done_listeners.append(lambda: world.erasing_clients.done(node))
            loops.append(self._erase())
        self.streams = broker.driver.snapshots
        if self.streams is not None:
            disk.installer = self.streams.install
            loops += [self.streams.sender.run(), self.streams.receiver.run()]
        return loops

    async def _erase(self) -> None:
        await self.eraser.load()
        await self.eraser.run()

    def _erased_elsewhere(self) -> dict[NodeId, LogIndex]:
        """Return the erasure progress of every running node, without simulating the requests that would fetch it."""
        return {name: one.broker.erased.clean_index for name, one in self._node.world.nodes.items() if one.core is not None}

    def start(self, work: Coroutine[Any, Any, Any]) -> None:
        """Start an additional task, which is closed when the node crashes."""
        self.tasks.append(Task(self._node, work))

    def entry_received(self, log_time_ms: int) -> None:
        """Update the log clock from a replicated entry, as ``NodeClocks.entry_received`` does."""
        if self._had_entries:
            self.clock.entry_received(log_time_ms)
        else:
            self.clock.follow(log_time_ms)
            self._had_entries = True

    async def _compare_clocks(self) -> None:
        """Periodically compare log time with the voters' wall clocks, as ``NodeClocks.run`` does."""
        broker, nodes = self._node.broker, self._node.world.nodes
        while True:
            self._had_entries = self._had_entries or broker.driver.ready
            log_time_ms = self.clock.now_ms() if self._had_entries or broker.driver.alone else 0
            self._node.saved_clock = ClockReading("the only one", self._node.monotonic_ns(), log_time_ms)
            voters = broker.driver.consensus.membership.voters
            clocks = [nodes[name].wall_ms for name in voters if name in nodes]
            if broker.driver.ready:
                self.timekeeper.check(broker.state.timestamps, clocks, len(voters), 0)
            else:
                self.timekeeper.observe(broker.state.timestamps, clocks, len(voters))
            await trio.sleep_until(next_wake(trio.current_time(), 0.25))

    def _correct(self, command: CorrectClock) -> None:
        self._node.world.corrections += 1
        self._node.broker.proposals.put_first((RaiseLevel(CLOCK_LEVEL), command))

    def close(self) -> None:
        """Close all tasks, because the simulated process has ended."""
        for task in self.tasks:
            task.close()
        if self.streams is not None:
            self._node.world.transfers.update(attrs.asdict(self.streams.counts))

    # -- Network ------------------------------------------------------------------------------------------------------
    def send(self, to: NodeId, message: Message) -> None:
        """Send a snapshot transfer message over the simulated network."""
        self._node.send(Outbound(to, message))

    def wake(self, to: NodeId) -> None:
        """Do nothing, because a simulated node checks for work after every step."""

    def takes(self, message: Message) -> bool:
        """Pass a message to the snapshot streams, and return whether they consumed it or deferred it until after a transfer."""
        return self.streams is not None and self.streams.take(message.sender, message)

    def serve_chunks(self) -> None:
        """Start sending the next requested snapshot chunk to each peer whose previous chunk has been sent."""
        if self.streams is None:
            return
        for peer, asked in self.streams.sender._requests.items():
            if asked and peer not in self._chunking:
                self._chunking.add(peer)
                self.tasks.append(Task(self._node, self._send_chunk(peer)))
        if len(self.tasks) > 50:
            self.tasks = [task for task in self.tasks if not task.over]

    async def _send_chunk(self, peer: NodeId) -> None:
        assert self.streams is not None
        chunk = await self.streams.sender.next_chunk(peer)
        self._chunking.discard(peer)
        if chunk is not None:
            self._node.world.chunks += 1
            self.send(peer, chunk)

    # -- invariant checks ---------------------------------------------------------------------------------------------
    def check_bounds(self) -> None:
        """Check that the memory used by the KV store and by snapshot transfers stays within its limits."""
        store = self._node.state.kv
        ring = store._ring
        unwritten = sum(run.size_bytes for generation in store._generations() for run in generation.history)
        assert ring._size_bytes <= ring._max_bytes + unwritten, ("KV history exceeds its memory limit", self._node)
        assert store.overlay_bytes <= 1 << 20, ("unflushed KV data exceeds its limit", self._node)
        if self.streams is not None:
            assert all(len(asked) <= 8 for asked in self.streams.sender._requests.values()), (
                "chunk requests exceed the window",
                self._node,
            )
            assert len(self.streams.receiver._arriving.items) <= 4, ("buffered chunks exceed the window", self._node)  # type: ignore[attr-defined]
