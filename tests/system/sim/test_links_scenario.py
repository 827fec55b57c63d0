"""The guarantees hold on slow links and disks, and the simulated links are as slow as they should be."""

from __future__ import annotations

import random

import pytest

from ayder.raft.messages import AppendEntries, Heartbeat
from ayder.raft.peers import wire
from tests.raft.group import entries
from tests.support.soak import short_and_long
from tests.system.sim.knobs import Knobs
from tests.system.sim.links_scenario import LinkedNode, LinkedWorld, run
from tests.system.sim.network import Network
from tests.system.sim.world import World


@pytest.mark.slow
@short_and_long("seeds", 4, 40)
def test_the_guarantees_hold(seeds):
    """``run`` raises ``Failure`` if one does not."""
    assert sum(run(seed).appends for seed in range(seeds)) > 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", [913003, 920036])
def test_a_trim_may_wait_behind_commands_that_are_not_yet_in_the_log(seed):
    assert run(seed).trimmed_by_size > 0


def test_a_founder_is_not_lost_before_the_first_election():
    world = LinkedWorld(0, Knobs(nodes=3), LinkedNode)
    founders = list(world.nodes.values())
    for node in founders:
        world.act_start(node)

    assert world.run_until(10_000, lambda: not any(node.disk.damaged for node in founders))
    assert not world.winners
    assert not world.may_lose(founders[0])

    assert world.run_until(10_000, lambda: bool(world.winners))
    assert world.may_lose(founders[0])


@pytest.mark.parametrize(("buffer_bytes", "expected"), [(100_000, [AppendEntries, Heartbeat]), (100, [AppendEntries])])
def test_a_heartbeat_waits_behind_an_append_or_overflows_the_buffer(buffer_bytes, expected):
    knobs = Knobs(delay_ms=1e-6, fifo=True, link_ms=30, link_bytes_per_ms=10, link_buffer_bytes=buffer_bytes)
    clock = World(0, knobs)
    arrivals, parts = {}, []
    network = Network(
        random.Random(0),
        knobs,
        clock.schedule,
        deliver=lambda to, message, epoch: arrivals.setdefault(type(message), clock.now),
        epoch=lambda sender, to: 0,
        now=lambda: clock.now,
        receiving=lambda to, sender: parts.append(clock.now),
    )
    append = AppendEntries(1, "n1", 0, 0, tuple(entries(*[1] * 50)), 0)
    network.send("n2", append)
    network.send("n2", Heartbeat(1, "n1", 0, 1))
    clock.run_until(10_000)

    assert list(arrivals) == expected
    assert arrivals[AppendEntries] == pytest.approx(30 + len(b"".join(wire.encode(append))) / 10)
    assert 30 < parts[0] < parts[-1] < arrivals[AppendEntries]
