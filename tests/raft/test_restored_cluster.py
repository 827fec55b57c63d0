"""A cluster on stale data directories elects a leader, in whatever order its nodes hear from each other.

Each seed chooses the logs, which nodes are stale, what each peer remembers of them, and the order of messages, syncs and ticks.
"""

import collections
import itertools
import random

import pytest

from ayder.raft.consensus import Consensus
from ayder.raft.messages import Outbound
from ayder.storage.metadata.start_record import HighWater, PeerRecord, StartRecord
from tests.raft.group import make_disk
from tests.support.soak import short_and_long

ELECTION_TICKS = 10
MAX_TICKS = 30 * ELECTION_TICKS
CURRENT = HighWater(incarnation=1, starts=3)
LATER_START = HighWater(incarnation=1, starts=4)
LATER_INCARNATIONS = [HighWater(incarnation=2, starts=5), HighWater(incarnation=9, starts=6)]


class RestoredCluster:
    """Nodes whose connections each keep their messages in order."""

    def __init__(self, seed, names, stale_count, evidence):
        self.random = random.Random(seed)
        stale = self.random.sample(names, stale_count)
        self.nodes, self.disks = {}, {}
        for run_id, name in enumerate(names, 100):
            seen = {peer: self.random.choice(evidence) if peer in stale else CURRENT for peer in names if peer != name}
            peers = tuple((peer, PeerRecord(1, values)) for peer, values in seen.items())
            disk = self.disks[name] = make_disk(*[1] * self.random.randint(1, 3))
            self.nodes[name] = Consensus(
                node_id=name,
                voters=tuple(names),
                election_ticks=ELECTION_TICKS,
                spread=self.random.randrange,
                start=StartRecord(incarnation=1, starts=4, run_id=run_id, peers=peers),
                **disk.core_arguments() | {"incarnation": 1},
            )
        self.log_lengths = {name: node.last_index for name, node in self.nodes.items()}
        self.connections = collections.defaultdict(collections.deque)
        self.send(Outbound(to, self.nodes[sender].report_to(to)) for sender, to in itertools.permutations(names, 2))

    def send(self, messages):
        for to, message in messages:
            self.connections[message.sender, to].append(message)

    def deliver_one(self):
        if waiting := [pair for pair, messages in self.connections.items() if messages]:
            sender, to = self.random.choice(waiting)
            self.nodes[to].step(self.connections[sender, to].popleft())

    def advance_write(self, node):
        """Finish the write in flight, or else begin the next."""
        if ready := node.in_flight:
            disk = self.disks[node.node_id]
            disk.write(ready.entries, ready.hard_state, ready.snapshot, ready.repaired)
            disk.sync()
            node.persisted()
            self.send(ready.messages)
            if ready.repaired or ready.damaged_incarnation:
                self.send(node.reports_to_voters())
        else:
            node.take_ready()
        self.send(node.take_messages())

    def first_leader(self):
        nodes = list(self.nodes.values())
        for _ in range(MAX_TICKS):
            for node in nodes:
                node.tick()
            for _ in range(4 * len(nodes) ** 2):
                self.deliver_one()
                self.advance_write(self.random.choice(nodes))
                if leader := next((node for node in nodes if node.leadership), None):
                    return leader.node_id
        return None


@short_and_long("seeds", 15, 300)
@pytest.mark.parametrize("evidence", [[LATER_START], [LATER_START, *LATER_INCARNATIONS]], ids=["peers agree", "peers differ"])
@pytest.mark.parametrize(("names", "stale_count"), [(names, n + 1) for names in ("abc", "abcde") for n in range(len(names))])
def test_a_leader_is_elected(names, stale_count, evidence, seeds):
    for seed in range(seeds):
        cluster = RestoredCluster(seed, names, stale_count, evidence)
        leader = cluster.first_leader()
        assert leader is not None, f"seed {seed}: {list(cluster.nodes.values())}"
        if stale_count > len(names) // 2:
            assert cluster.log_lengths[leader] == max(cluster.log_lengths.values()), f"seed {seed}"
