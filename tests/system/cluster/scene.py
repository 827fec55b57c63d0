"""The context for fault injection: a cluster, its network, a random generator and counters of fault effects."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Sequence

import attrs
import trio

from tests.system.cluster.clients import STARTS
from tests.system.cluster.local import Cluster
from tests.system.cluster.proxy import Network

__all__ = ["Scene"]

GONE_S = 20.0


@attrs.define(eq=False)
class Scene:
    """The environment of one run. ``event`` records a process event in the history."""

    cluster: Cluster
    network: Network
    chance: random.Random
    event: Callable[[str], None]
    bites: Counter[str] = attrs.field(factory=Counter)
    """Counts of observed fault effects. A fault that had no effect proves nothing."""

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all nodes."""
        return self.cluster.names

    @property
    def minority(self) -> int:
        """The maximum number of nodes that can be down without losing quorum."""
        return (len(self.names) - 1) // 2

    async def leader(self, among: Sequence[str] | None = None) -> str:
        """Wait for a ready leader and return its name. Raise ``TimeoutError`` if there is none."""
        return await trio.to_thread.run_sync(self.cluster.wait_leader, among)

    async def followers(self, count: int | None = None) -> list[str]:
        """Return ``count`` random followers (by default, a random number up to ``minority``)."""
        leader = await self.leader()
        others = [name for name in self.names if name != leader]
        return self.chance.sample(others, count or self.chance.randint(1, self.minority))

    async def others_lead(self, deposed: str) -> str:
        """Wait until a node other than ``deposed`` is the leader, and return its name."""
        return await self.leader([name for name in self.names if name != deposed])

    async def pause_s(self, least: float, most: float) -> None:
        """Sleep for a random number of seconds in this range."""
        await trio.sleep(self.chance.uniform(least, most))

    async def start(self, names: Sequence[str]) -> None:
        """Start these nodes and wait until they respond."""
        await self._announce(names)
        await trio.to_thread.run_sync(self.cluster.start, *names)

    async def spawn(self, name: str) -> None:
        """Start a node without waiting for it."""
        await self._announce([name])
        await trio.to_thread.run_sync(self.cluster.spawn, name)

    async def _announce(self, names: Sequence[str]) -> None:
        await trio.sleep(0.1)  # let responses from the previous process be recorded first
        for name in names:
            self.event(STARTS + name)

    async def ends(self, name: str, seconds: float | None = None) -> bool:
        """Return whether this node's process exits by itself in time."""
        with trio.move_on_after(GONE_S if seconds is None else seconds):
            while self.cluster.nodes[name].running:
                await trio.sleep(0.02)
        return not self.cluster.nodes[name].running

    async def cut_power(self, names: Sequence[str], *, keep: float = 0.0) -> None:
        """Cut the power of these nodes at once, and count the unsynced data that was lost."""
        lost = self.cluster.cut_power(*names, keep=keep, seed=self.chance.randrange(1 << 30))
        self.bites["power cuts"] += 1
        self.bites["unsynced operations lost"] += lost.operations
        self.bites["unsynced bytes lost"] += lost.data_bytes
        await trio.lowlevel.checkpoint()
