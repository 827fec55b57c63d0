"""Assembles a simulated node as ``ayder.node.node`` does, and runs the node's own list of tasks in simulated time.

Only the Raft driver and the peer network are replaced (``node.py`` and ``peers.py``). A task that is added to ``Node.tasks``
therefore runs here too, unless it is listed in ``NOT_SIMULATED``. A failure that a real node would contain fails the run.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

import attrs
import trio

import ayder.node.node as assembly
from ayder import supervision
from ayder.config.loading import load_config
from ayder.config.settings import Config
from ayder.model.entries import NodeId
from ayder.model.errors import CorruptLog
from ayder.node.disk.data_directory import DataDirectory, StartingPoint
from ayder.raft.messages import EntryRequest, Message, Outbound, RecordsReply, RecordsRequest
from ayder.raft.snapshot_window import MAX_WINDOW
from ayder.storage.metadata.json_files import load_clock
from ayder.storage.snapshots.checkpoints import MemoryCheckpointStore
from tests.system.sim.data_directory_disk import DataDirectoryDisk
from tests.system.sim.knobs import Knobs
from tests.system.sim.simulated_trio import Event, Task, Writer

if TYPE_CHECKING:
    from tests.system.sim.node import SimNode

__all__ = ["NOT_SIMULATED", "BackgroundTasks", "config_for"]

_PEERS = "part of the peer network, which the simulator replaces"
_HTTP = "started by the HTTP server, and simulated clients call the broker directly"
NOT_SIMULATED = {
    "raft": "the simulator has its own driver, which can crash between any two side effects",
    "directory_watch": "watches a real directory",
    "memory_limit": "reads the limits of the real process",
    "derived_files": "watches a real directory",
    "catch_up_space": "deletes real files, and restarts the process",
    "corruption_watch": "is woken through Trio's run loop by a real thread",
    "placement": "only chooses when to transfer leadership, which the nemesis does at random",
    "archive": "its object store client does real I/O in its own threads",
    **dict.fromkeys(("peer_network", "cluster_id", "member_directory", "member_file"), _PEERS),
    **dict.fromkeys(("http_server", "frontends", "forwarding", "follower_reads", "standalone_check", "webhooks"), _HTTP),
    **dict.fromkeys(("credential_reload", "sighup", "gc_freeze", "leader_probe", "isolation", "ticket_expiry"), _HTTP),
}
"""The tasks of a real node that no simulated node runs, with the reason."""

_BASE: Config = load_config({"storage.log": "memory"}, {}, None)


def config_for(name: NodeId, knobs: Knobs) -> Config:
    """Return a configuration with limits below the allowed minimums, so that all maintenance occurs within seconds."""
    config, kv, storage, topics = (copy.copy(part) for part in (_BASE, _BASE.kv, _BASE.storage, _BASE.topics))
    cluster = attrs.evolve(_BASE.cluster, raise_feature_level=knobs.raise_feature_level)
    small: tuple[tuple[Any, str, Any], ...] = (
        (kv, "flush_interval_ms", 60), (kv, "history_revisions", knobs.revisions), (kv, "export_bytes", knobs.export_bytes),
        (kv, "history_memory_bytes", 2_000), (storage, "data_dir", f"/{name}"),
        (storage, "follower_lag_bytes", knobs.lag_bytes), (storage, "gc_live_ratio", knobs.live_ratio),
        (storage, "scrub_interval_hours", knobs.scrub_ms / 3_600_000),
        (topics, "retention_check_ms", 100 if knobs.retention_bytes or knobs.retention_ms else 1_000),
        (topics, "group_idle_ms", knobs.group_idle_ms),
        (config, "kv", kv), (config, "storage", storage), (config, "topics", topics), (config, "cluster", cluster),
    )  # fmt: skip
    for target, field, value in small:
        object.__setattr__(target, field, value)
    return config


class _StrictSupervisor(supervision.Supervisor):
    """A supervisor that fails the run instead of containing a failure."""

    def __init__(self, node: SimNode) -> None:
        super().__init__()
        self._node = node

    def report(self, task: str, subject: str, error: Exception) -> None:
        if supervision._is_fatal(error):
            raise error
        self._node.world.schedule(0.0, _fail, self._node, task, error)  # outside the task, where nothing can catch it


def _fail(node: SimNode, task: str, error: Exception) -> None:
    raise AssertionError("contained failure: a background task raised an exception", node, task, error) from error


class BackgroundTasks:
    """Runs a node's background tasks from its start until its next crash. Create it after the broker has a driver."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._chunking: set[NodeId] = set()
        self.parts = _assemble(node)
        """The real components."""
        node.world.oracle.may_count_downtime |= not self.parts.clocks._counts_all
        self.streams = node.broker.driver.snapshots
        self.parts.eraser.done_listeners.append(lambda: node.world.erasing_clients.done(node))
        if isinstance(node.disk, DataDirectoryDisk):
            node.disk.captured = functools.partial(node.world.oracle.captured, node)
            assert self.parts.snapshots is not None
            self.parts.snapshots.prepare = functools.partial(self._prepare, self.parts.snapshots.prepare)  # type: ignore[method-assign]
            node.disk.index.on_rot(lambda: node.world.schedule(0.0, node.world.decay.gives_up, node, node.life))
            node.disk.installer = None if self.streams is None else self.streams.install
        self.tasks = [Task(node, self._run(), "node")]

    async def _run(self) -> None:
        """Start the tasks in the same order as ``open_node``."""
        parts, knobs = self.parts, self._node.world.knobs
        is_collecting = knobs.collect and knobs.segment_bytes  # the model disk has no segments, and truncates its own log
        disabled = {*NOT_SIMULATED, *(() if is_collecting else ("log_collection",))}
        async with trio.open_nursery() as nursery:
            if self.streams is not None:
                parts.supervisor.start_soon(nursery, supervision.Task("snapshots", supervision.Policy.FATAL, self.streams.run))
            await parts.eraser.load()
            parts.supervisor.start_soon(nursery, *(task for task in parts.tasks() if task.name not in disabled))
            self._node.world.tasks_run.update(parts.supervisor.tasks)

    def start(self, work: Coroutine[Any, Any, Any], name: str) -> None:
        """Start an additional task, which is closed when the node crashes."""
        if len(self.tasks) > 50:
            self.tasks = [task for task in self.tasks if not task.over]
        self.tasks.append(Task(self._node, work, f"{name} {self._node.world.now}"))

    def close(self) -> None:
        """Close all tasks, because the simulated process has ended."""
        for task in self.tasks:
            task.close()
        self._node.world.corrections += self.parts.clocks._corrections
        if self.streams is not None:
            self._node.world.transfers.update(attrs.asdict(self.streams.counts))

    # -- snapshot transfers -------------------------------------------------------------------------------------------
    def takes(self, message: Message) -> bool:
        """Pass a message to the repairer or the snapshot streams, and return whether one consumed or deferred it."""
        if isinstance(message, RecordsRequest | RecordsReply | EntryRequest):
            self.parts.members.repair_message(message)
            return True
        return self.streams is not None and self.streams.take(message.sender, message)

    def serve_chunks(self) -> None:
        """Start sending the next requested snapshot chunk to each peer whose previous chunk has been sent."""
        if self.streams is None:
            return
        for peer, asked in self.streams.sender._requests.items():
            if asked and peer not in self._chunking:
                self._chunking.add(peer)
                self.start(self._send_chunk(peer), f"chunk for {peer}")

    async def _send_chunk(self, peer: NodeId) -> None:
        assert self.streams is not None
        chunk = await self.streams.sender.next_chunk(peer)
        self._chunking.discard(peer)
        if chunk is not None:
            self._node.world.chunks += 1
            self._node.send(Outbound(peer, chunk))

    # -- invariant checks ---------------------------------------------------------------------------------------------
    def _prepare(self, prepare: Callable[..., None], *snapshot: Any) -> None:
        """Check that a received snapshot is usable, unless bits were flipped. A real node would only wait for the next one."""
        world = self._node.world
        try:
            prepare(*snapshot)
        except CorruptLog as error:
            may_be_damaged = world.spoils or world.key_losses or (world.knobs.rot and world.knobs.wipe < 1)
            assert may_be_damaged, ("R-15: an undamaged snapshot was rejected", self._node, error)
            raise
        world.decay.snapshot_accepted(self._node, *snapshot)

    def check_bounds(self) -> None:
        """Check that the memory used by the KV store and by snapshot transfers stays within its limits."""
        store = self._node.state.kv
        ring = store._ring
        unwritten = sum(run.size_bytes for generation in store._generations() for run in generation.history)
        assert ring.size_bytes <= ring._max_bytes + unwritten, ("KV history exceeds its memory limit", self._node)
        assert store.overlay_bytes <= 1 << 20, ("unflushed KV data exceeds its limit", self._node)
        if self.streams is not None:
            assert all(len(asked) <= 2 * MAX_WINDOW for asked in self.streams.sender._requests.values()), (
                "chunk requests exceed the window",
                self._node,
            )
            assert len(self.streams.receiver._arriving.items) <= MAX_WINDOW, ("buffered chunks exceed the window", self._node)  # type: ignore[attr-defined]


def _assemble(node: SimNode) -> assembly.Node:
    """Create the real components on top of the node's broker, disk and driver."""
    broker, disk = node.broker, node.disk
    if isinstance(disk, DataDirectoryDisk):
        data = DataDirectory(broker.store, disk.checkpoints, broker.state.kv, disk.exports)
    else:
        data = DataDirectory(broker.store, MemoryCheckpointStore(), broker.state.kv, None)
    start = StartingPoint(broker.applied_index, getattr(disk, "collectable_index", 0), [], None, node.founders)
    with Task.acting_as(node):
        saved = load_clock(broker.config.storage.data_dir, disk.switch)
        parts = assembly._assemble(broker, data, start, saved, _StrictSupervisor(node))
        assembly._connect_components(parts, {})
        parts.clocks.save_first_reading()
    parts.kv_flusher._writer = Writer()  # type: ignore[assignment]
    parts.streams._poked = Event()  # its factory is bound to the real Trio
    return parts
