"""A leader whose disk stalls transfers leadership to an up-to-date follower, and keeps it if there is none."""

from __future__ import annotations

from ayder.model.entries import EntryKind, NodeId
from ayder.raft.consensus import Ready, Role
from ayder.raft.messages import AppendEntries, Outbound
from tests.raft.group import Group

ELECTION = 10


class StuckDisks(Group):
    """A group in which chosen nodes' writes stall until they are released, while the other nodes keep working."""

    def __init__(self, *names: NodeId) -> None:
        super().__init__(*names)
        self.stuck: dict[NodeId, Ready | None] = {}

    def work(self, name: NodeId) -> list[Outbound]:
        if name not in self.stuck:
            return super().work(name)
        core = self[name]
        self.stuck[name] = self.stuck[name] or core.take_ready()
        sent = core.take_messages()
        for peer in list(core.leadership.progress) if core.leadership else []:
            while isinstance(plan := core.next_append(peer), AppendEntries):
                sent.append(Outbound(peer, plan))
        core.check_invariants()
        self.sent += sent
        return sent

    def let_go(self, name: NodeId) -> None:
        ready = self.stuck.pop(name)
        if ready is not None:
            self.disks[name].write(ready.entries, ready.hard_state, ready.snapshot, ready.repaired)
            self.disks[name].sync()
            self[name].persisted()
            self.sent += ready.messages
        self.run()

    def tick(self, count: int) -> None:
        for _ in range(count):
            for name, core in self.cores.items():
                core.tick()
                self.work(name)
            self.run()


def leading(*stuck: NodeId) -> StuckDisks:
    """``a`` leads, the disks of these nodes are stuck, and there is an entry to be written."""
    group = StuckDisks("a", "b", "c")
    group.elect("a")
    group.stuck = dict.fromkeys(stuck)
    group["a"].propose(EntryKind.BLOCK, b"x", 0)
    group.work("a")
    group.run()
    return group


def test_another_node_leads_within_two_election_timeouts() -> None:
    group = leading("a")
    a = group["a"]
    assert a.commit_index == a.last_index > a.persisted_index, "the others have it"
    group.tick(2 * ELECTION)
    leader = next(core for core in group.cores.values() if core.role is Role.LEADER)
    assert leader is not a and leader.commit_index == leader.last_index > a.persisted_index
    leader.propose(EntryKind.BLOCK, b"y", 0)
    group.work(leader.node_id)
    group.run()
    assert leader.commit_index == leader.last_index
    group.let_go("a")
    group.tick(3)
    assert a.persisted_index == leader.last_index and a.role is Role.FOLLOWER


def test_a_leader_whose_disk_recovers_stays_leader() -> None:
    group = leading()
    for _ in range(10):
        group.stuck = {"a": None}
        group["a"].propose(EntryKind.BLOCK, b"x", 0)
        group.work("a")
        group.tick(ELECTION - 2)
        group.let_go("a")
    assert group["a"].role is Role.LEADER and group["a"].current_term == 1


def test_a_follower_whose_disk_is_also_stalled_does_not_take_over() -> None:
    group = leading("a", "b", "c")
    group.tick(10 * ELECTION)
    assert group["a"].role is Role.LEADER and group["a"].current_term == 1, "no election would end"
    for name in "abc":
        group.let_go(name)
    assert group["a"].commit_index == group["a"].last_index == 2


def test_pending_reads_are_released_when_the_leader_becomes_the_only_voter() -> None:
    """The node whose heartbeat reply they were waiting for is no longer a member."""
    group = Group("a", "b")
    group.elect("a")
    leader = group["a"]
    leader.remove("b", 0)
    sent = group.work("a")
    leader.read_index("first")
    leader.read_index("second")
    for outbound in sent:
        for answer in group.step("b", outbound.message):
            leader.step(answer.message)
    assert leader.voters == ("a",) and not leader.membership.is_joint
    assert {(read.token, read.index) for read in leader.take_reads()} == {("first", 1), ("second", 1)}
