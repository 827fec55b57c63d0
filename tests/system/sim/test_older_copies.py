"""Nodes that come back with an older copy of their disk lose nothing, and no other node is taken for one."""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterable

import pytest

from ayder.raft.consensus import Consensus
from ayder.raft.messages import PeerReport
from ayder.raft.peer_memory import PeerMemory
from ayder.raft.raft_log import RaftLog
from ayder.raft.rollback import RollbackCheck
from tests.support.soak import short_and_long
from tests.system.sim.mutant import Mutant
from tests.system.sim.mutants import applied
from tests.system.sim.older_copies import run, run_unjudged
from tests.system.sim.starting_node import StartingNode
from tests.system.sim.world import Failure, run_seed

SEEDS = range(12)
OUTSIDE = (*range(80, 92), 218)
"""In 91 two nodes lead one term, in 218 a member hears of a new beginning before it knows that there is one."""


@short_and_long("seeds", SEEDS[:4], SEEDS)
def test_older_copies_are_recognised_and_nothing_is_lost(seeds: range) -> None:
    returned = recognised = 0
    for seed in seeds:
        _, returns, known = run(seed, kills=False)
        returned, recognised = returned + returns, recognised + known
    assert returned == recognised > 1.7 * len(seeds)


@short_and_long("seeds", 10, 25)
def test_older_copies_among_kills_and_partitions_lose_nothing(seeds: int) -> None:
    totals: collections.Counter[str] = collections.Counter()
    for seed in range(seeds):
        outcome, returns, known = run(seed, kills=True)
        totals.update(crashes=outcome.crashes, returns=returns, known=known, appends=outcome.appends)
    assert min(totals["returns"], totals["known"]) > seeds // 4 and totals["crashes"] > 2.4 * seeds
    assert totals["appends"] > 32 * seeds


def test_where_nobody_could_know_entries_are_lost_but_no_node_crashes() -> None:
    for seed in OUTSIDE:
        run_unjudged(seed)


@short_and_long("seeds", 6, 25)
def test_no_other_fault_is_taken_for_an_older_copy(seeds: int) -> None:
    """Emptied disks, founding, snapshots, members that come and go, suffixes that are truncated."""
    for seed in range(seeds):
        run_seed(seed, StartingNode)


# -- mistakes --------------------------------------------------------------------------------------------------------------
_reported = RollbackCheck.reported


def _hears_nothing(self: RollbackCheck, report: PeerReport, incarnation: int, committed_term: int) -> str:
    _reported(self, report, incarnation, committed_term)
    return ""


def _remembers_nothing(self: PeerMemory, report: PeerReport) -> None:
    del self, report


def _stays_whole(self: Consensus, incarnation: int) -> None:
    del self, incarnation


MISTAKES = [
    Mutant("an older copy is overlooked", ((RollbackCheck, "reported", _hears_nothing),)),
    Mutant(
        "peers are not remembered",
        ((PeerMemory, "replicated", lambda *_: None), (PeerMemory, "reported", _remembers_nothing)),
    ),
    Mutant("an older copy keeps its vote", ((Consensus, "_give_up_vote", _stays_whole),)),
]


def notices(seeds: Iterable[int], look: Callable[[int], object]) -> int | None:
    """The first seed under which something fails."""
    for seed in seeds:
        try:
            look(seed)
        except Failure as failure:
            print(f"seed {seed}: {failure.rule}")
            return seed
    return None


@pytest.mark.parametrize("mutant", MISTAKES, ids=lambda mutant: mutant.name)
def test_a_mistake_in_the_rule_loses_entries(mutant: Mutant) -> None:
    with applied(mutant):
        assert (
            notices((0, 8, *range(60)), lambda seed: run(seed, kills=True)) is not None
            or notices(SEEDS, lambda seed: run(seed, kills=False)) is not None
        )


def test_a_node_that_gives_up_what_was_committed_crashes() -> None:
    """It applies other entries than those it had, and log time goes back."""
    overlooked = Mutant(
        "a contradiction is overlooked",
        (
            (RollbackCheck, "reported", _hears_nothing),
            (RaftLog, "contradiction", lambda *_: None),
            (RaftLog, "forked_before", lambda *_: None),
        ),
    )
    with applied(overlooked):
        assert notices(OUTSIDE, run_unjudged) is not None
