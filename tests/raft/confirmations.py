"""A leader that has compacted its whole log and cannot make a snapshot, with a follower whose log ends or forks before that."""

import random

from ayder.model.entries import TermEnd
from ayder.raft.membership import Membership
from ayder.raft.messages import AppendEntries, Snapshot, SnapshotMeta
from ayder.raft.progress import SendSnapshot
from tests.raft.group import Group, make_disk

NAMES = ("a", "b", "c")


class GroupWithoutSnapshots(Group):
    def next_append(self, name, peer):
        plan = super().next_append(name, peer)
        return None if isinstance(plan, SendSnapshot) else plan


def draw_logs(rng):
    """Return the terms of the committed entries, those of the follower's entries, and the length of their common prefix.

    Only even terms have committed entries. The follower may also have uncommitted ones, of its last term and of odd terms.
    """
    committed = sorted(rng.choices((2, 4, 6, 8, 10), k=12))
    shared = rng.randrange(1, len(committed))
    own = committed[:shared]
    if committed[shared] > own[-1]:
        own += own[-1:] * rng.randrange(3)
    own += sorted(rng.choices(range(own[-1] + 1, 12, 2), k=rng.randrange(3)))
    return committed, own[: len(committed) - 1], shared


def check_confirmations(seed):
    committed, own, shared = draw_logs(random.Random(seed))
    disks = {"a": make_disk(*committed, term=11), "b": make_disk(*committed, term=11), "c": make_disk(*own)}
    meta = SnapshotMeta(len(committed), committed[-1], Membership(voters=NAMES), 0)
    disks["a"].checkpoint(Snapshot(meta, b""), keep_behind=0)
    ends = [TermEnd(*end) for end in {term: index for index, term in enumerate(committed, 1)}.items()]
    group = GroupWithoutSnapshots(*NAMES, disks=disks, applied_terms=lambda: ends)
    group.elect("a", "a", "b")
    group["a"].peer_reset("c")

    appends = []
    for _ in range(30):
        group["a"].tick()
        appends += [sent for sent in group.work("a") if sent.to == "c" and isinstance(sent.message, AppendEntries)]
        group.run()
    assert group["c"].commit_index == shared, (committed, own)
    assert [entry.term for entry in disks["c"].entries] == own
    assert len(appends) <= 4, "after the first probe, only one exchange begins in each election timeout"
