"""Simulation in which every read is parked, while leaders are paused and replaced.

A read is served as soon as ``Leader.is_confirmed_since`` allows it, even after the leadership has ended. The world's history
check then finds any read that misses an earlier write.
"""

from __future__ import annotations

from ayder.raft.consensus import ReadReady
from ayder.raft.leader import Arrival, Leader
from tests.system.sim.knobs import Knobs
from tests.system.sim.node import SimNode
from tests.system.sim.operations import Operation
from tests.system.sim.world import Outcome, World

_KNOBS = Knobs(
    safety_ms=2_500, clients=5, think_ms=30.0, reads=0.5, delay_ms=4.0, disk_ms=1.0, pause_every_ms=300.0, transfer_every_ms=500.0
)


def confirm_by_any_commit(leader: Leader, arrival: Arrival) -> bool:
    """A mutant of ``Leader.is_confirmed_since``, which also accepts an entry from before the read's arrival."""
    return leader._log.commit_index > arrival.commit_index or leader._confirmed_round() > arrival.round


def _park(node: ParkingNode, operation: Operation, attempt: int) -> None:
    if node.core.may_serve_reads:
        leader = node.core.leadership
        node.parked.append((leader, leader.park_read(), (operation, attempt)))
    else:
        node.core.read_index((operation, attempt))


class ParkingNode(SimNode):
    def start(self, kill_after: int = -1) -> None:
        self.parked: list[tuple[Leader, Arrival, object]] = []
        super().start(kill_after)

    def pump(self) -> None:
        super().pump()
        for read in self.parked.copy():
            leader, arrival, token = read
            if leader.is_confirmed_since(arrival):
                self.parked.remove(read)
                self.world.clients.read_released(self, ReadReady(token, arrival.commit_index))


def run(seed: int) -> Outcome:
    world = World(seed, _KNOBS, ParkingNode)
    world.clients.read = _park
    return world.run()
