"""The cluster chaos test: inject faults one at a time under load, heal, read every node and check the history.

The seed determines what clients send and the order and duration of the faults, but not how they interleave.
"""

from __future__ import annotations

import contextlib
import itertools
import random
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import attrs
import trio

from tests.support.slow_links import LinkProxy
from tests.support.slow_syncs import SlowDisk
from tests.system.chaos.checker import Anomaly
from tests.system.chaos.history import Completion, Produce, Receipt, Recorder
from tests.system.chaos.operations import LogOperations
from tests.system.chaos.workload import has_coalesced, set_up_topics
from tests.system.cluster.cells import FAULTS, Cell
from tests.system.cluster.checker import check_cluster, nodes_agree, one_leader_a_term
from tests.system.cluster.clients import LOCAL, ClusterTraffic, read_from_leader, read_locally
from tests.system.cluster.leader_acks import LeaderAcks
from tests.system.cluster.local import Cluster
from tests.system.cluster.proxy import open_network
from tests.system.cluster.scene import Scene

__all__ = ["Findings", "run_cell"]

CALM_DOWN_S = 60.0
PRODUCE_TIMEOUT_MS = 2000
Addresses = dict[str, tuple[str, int]]


@attrs.define
class Findings:
    """The anomalies and statistics of one run."""

    anomalies: list[Anomaly]
    faults: dict[str, int]
    bites: dict[str, int]
    elections: int
    acknowledged_records: int
    acknowledged_while_broken: int
    operations: int
    unknown: int
    refused: int
    redirects: int
    local_reads: int
    has_coalesced: bool
    leader_acks: dict[str, int]
    """The writes with ``async`` or ``ack=leader``, by the level in their response, and how many of them were ``lost``."""
    answered_by: dict[str, int]
    forwarded_to: dict[str, int]
    flipped_bytes: int
    ghosts: int
    statuses: dict[int, int]
    longest_silence_s: float
    """Longest interval, in seconds, between two acknowledged writes."""
    seconds: float

    def assert_enough_coverage(self, cell: Cell) -> None:
        """Assert that a run of the short test exercised enough to be conclusive."""
        assert set(self.faults) == set(cell.short), self
        assert self.acknowledged_records >= cell.records and self.acknowledged_while_broken >= 100, self
        assert self.unknown + self.refused >= 1 and self.elections >= cell.elections, self
        assert self.redirects >= 1 and self.local_reads >= cell.local_reads and len(self.answered_by) >= 2, self
        missing = {what: count for what, count in cell.demands.items() if self.bites.get(what, 0) < count}
        assert not missing, (missing, self)
        if "ghost and noise" in cell.short:
            assert self.flipped_bytes and self.ghosts, self


def run_cell(directory: Path, cell: Cell, *, seed: int, seconds: float | None = None, old_code: str = "") -> Findings:
    """Run the cell's short test, or random faults from the cell for ``seconds``.

    The history, data and logs stay in ``directory``, except for data on volatile disks. For ``old_code``, see
    ``Cluster.mix_releases``.
    """
    settings = {"http__default_produce_timeout_ms": PRODUCE_TIMEOUT_MS, "logging__level": "info"}
    with Cluster(directory, cell.size, stable_leader=False, volatile=cell.volatile, tls=cell.tls, **settings) as cluster:
        if old_code:
            cluster.mix_releases(old_code)
        with _surroundings(cluster, cell, directory) as addresses:
            return trio.run(_Run(cluster, cell, seed, seconds).run, directory, addresses)


@contextlib.contextmanager
def _surroundings(cluster: Cluster, cell: Cell, directory: Path) -> Iterator[Addresses]:
    """Give the nodes the cell's slow links and disks, if any, and yield the addresses at which their peers reach them."""
    if cell.links is None:
        yield cluster.addresses
        return
    disk = SlowDisk(directory / "sync-delay")
    disk.set(sync_ms=cell.sync_ms)
    cluster.default_startup_code += "\n" + disk.startup_code  # type: ignore[misc]
    with LinkProxy() as proxy:
        yield {name: (host, proxy.route(port, cell.links).port) for name, (host, port) in cluster.addresses.items()}


def _acknowledged_records(traffic: ClusterTraffic) -> int:
    receipts = LogOperations(traffic.recorder.events).acknowledged()
    return sum(len(action.records) for _, action, receipt in receipts if not receipt.duplicate)


class _Run:
    def __init__(self, cluster: Cluster, cell: Cell, seed: int, seconds: float | None) -> None:
        self._cluster = cluster
        self._cell = cell
        self._seed = seed
        self._seconds = seconds
        self._started = time.monotonic()
        self._has_coalesced = False
        self._leader_acks = LeaderAcks()
        self._done: dict[str, int] = {}
        self._broken: list[tuple[int, int]] = []
        """Ranges of history positions during which a fault was active."""

    async def run(self, directory: Path, addresses: Addresses) -> Findings:
        with contextlib.closing(Recorder(directory / "history.jsonl")) as recorder:
            async with open_network(addresses, self._seed) as network:
                self._cluster.proxied = {names: link.port for names, link in network.links.items()}
                scene = Scene(self._cluster, network, random.Random(self._seed), recorder.process)
                traffic = ClusterTraffic(recorder, self._seed, self._cluster.client_ports, forwards=self._cluster.forwards)
                await trio.to_thread.run_sync(self._cluster.start)
                traffic.port = self._cluster.client_ports[await scene.leader()]
                await set_up_topics(traffic)
                await self._leader_acks.set_up(traffic)
                await self._under_load(scene, traffic)
                anomalies = await self._peace(scene, traffic)
        return self._findings(scene, traffic, anomalies)

    async def _under_load(self, scene: Scene, traffic: ClusterTraffic) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(self._cell.clients):
                nursery.start_soon(traffic.client, number)
            nursery.start_soon(self._leader_acks.write, traffic)
            for name in self._cluster.names:
                nursery.start_soon(traffic.local_reader, name)
            await trio.sleep(0.5)
            for fault in self._plan(scene.chance):
                traffic.recorder.process(fault)
                begun = len(traffic.recorder.events)
                await FAULTS[fault](scene)
                self._broken.append((begun, len(traffic.recorder.events)))
                traffic.recorder.process("over")
                self._done[fault] = self._done.get(fault, 0) + 1
                leader = await scene.leader()
                await scene.pause_s(0.1, 0.8)
                self._has_coalesced = self._has_coalesced or await has_coalesced(self._cluster.client_ports[leader])
            await trio.sleep(0.5)
            await self._until_enough(traffic)
            traffic.stopping = True
            nursery.cancel_scope.deadline = trio.current_time() + CALM_DOWN_S
        assert not nursery.cancel_scope.cancelled_caught, "clients did not come to an end"

    async def _until_enough(self, traffic: ClusterTraffic) -> None:
        """Give a slow machine extra time to reach the minimum counts. If it does not, ``assert_enough_coverage`` fails."""
        with trio.move_on_after(CALM_DOWN_S):
            while traffic.local_reads < self._cell.local_reads or _acknowledged_records(traffic) < self._cell.records:
                await trio.sleep(0.5)

    def _plan(self, chance: random.Random) -> Iterator[str]:
        if self._seconds is None:
            yield from self._cell.short
            return
        while time.monotonic() < self._started + self._seconds:
            yield chance.choice(self._cell.faults)

    async def _peace(self, scene: Scene, traffic: ClusterTraffic) -> list[Anomaly]:
        """Heal the network, wait for the nodes to converge, read every node and return the anomalies."""
        scene.network.heal()
        await trio.to_thread.run_sync(self._cluster.wait_agreed, CALM_DOWN_S)
        traffic.port = self._cluster.client_ports[await scene.leader()]
        await read_from_leader(traffic)
        held = {name: await read_locally(traffic, name) for name in self._cluster.names}
        return [
            *self._without_repeats(check_cluster(traffic.recorder.events), traffic),
            *nodes_agree(held),
            *await self._leader_acks.check(traffic),
            *one_leader_a_term(self._cluster.leaders_by_term()),
        ]

    def _without_repeats(self, anomalies: Iterable[Anomaly], traffic: ClusterTraffic) -> list[Anomaly]:
        """With forwarding on, allow a write to be told that it is a duplicate of itself, if it ended during a fault.

        A follower repeats a write with an idempotency key when the leader changes, as the client would have to. If it has
        become the leader itself, the response does not show that the write was forwarded.
        """
        allowed = {
            f"operation {event.id} was told it is a duplicate; it is the first"
            for begun, ended in self._broken
            for event in traffic.recorder.events[begun:ended]
            if traffic.forwards and isinstance(event, Completion)
        }
        return [anomaly for anomaly in anomalies if anomaly.text not in allowed]

    # -- results -------------------------------------------------------------------------------------------------------
    def _findings(self, scene: Scene, traffic: ClusterTraffic, anomalies: list[Anomaly]) -> Findings:
        events, links = traffic.recorder.events, scene.network.links.values()
        log = LogOperations(events)
        produced = [operation for operation in log.all if isinstance(operation.action, Produce)]
        receipts = list(log.acknowledged())
        broken = sum(any(a < (one.completed or 0) < b for a, b in self._broken) for one, _, _ in receipts)
        times = [e.at_ns for e in events if isinstance(e, Completion) and isinstance(e.result, Receipt)]
        return Findings(
            anomalies=anomalies,
            faults=self._done,
            bites=dict(scene.bites),
            elections=len(self._cluster.leaders_by_term()),
            acknowledged_records=_acknowledged_records(traffic),
            acknowledged_while_broken=broken,
            operations=sum(not operation.client.startswith(LOCAL) for operation in log.all),
            unknown=sum(operation.outcome == "unknown" for operation in produced),
            refused=sum(operation.outcome == "refused" and operation.status in (0, 503) for operation in produced),
            redirects=traffic.redirects,
            local_reads=traffic.local_reads,
            has_coalesced=self._has_coalesced,
            leader_acks=self._leader_acks.counts,
            answered_by=dict(traffic.answered_by),
            forwarded_to=dict(traffic.forwarded_to),
            flipped_bytes=sum(link.flipped_bytes for link in links),
            ghosts=sum(link.ghosts for link in links),
            statuses=dict(sorted(traffic.statuses.items())),
            longest_silence_s=round(max((b - a for a, b in itertools.pairwise(times)), default=0) / 1e9, 2),
            seconds=round(time.monotonic() - self._started, 1),
        )
