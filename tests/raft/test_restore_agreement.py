"""When nodes with stale data directories resume together, and from whose log."""

from __future__ import annotations

import attrs
import pytest

from ayder.raft.membership import Membership
from ayder.raft.messages import PeerReport
from ayder.raft.restore_agreement import RestoreAgreement, restore_agreement
from ayder.storage.metadata.start_record import HighWater

VOTERS = Membership(voters=("a", "b", "c"))


def report(sender: str, last_index: int, *, term: int = 5, last_term: int = 5, copied: bool = True) -> PeerReport:
    return PeerReport(term, sender, 1, 1, 1, 0, last_index, last_term, 0, HighWater(), damaged=copied, copied=copied)


WHOLE = report("a", 30, copied=False)
B, C = report("b", 20, term=7), report("c", 90, last_term=4)


def test_with_every_voter_present_the_most_complete_log_is_chosen() -> None:
    assert restore_agreement(VOTERS, {"a": WHOLE, "b": B, "c": C}) == RestoreAgreement(8, (5, 30))


@pytest.mark.parametrize(
    "reports",
    [
        {"a": WHOLE, "b": B},
        {"a": WHOLE, "b": attrs.evolve(B, damaged=False, copied=False), "c": C},
        {"a": WHOLE, "b": attrs.evolve(B, copied=False), "c": C},
    ],
    ids=["one is away", "the whole ones repair it", "a disk was emptied"],
)
def test_otherwise_the_nodes_wait(reports: dict[str, PeerReport]) -> None:
    assert restore_agreement(VOTERS, reports) is None


def test_beside_an_intact_majority_even_the_node_with_the_most_complete_log_waits_for_a_repair() -> None:
    intact = {name: report(name, 30, term=6, copied=False) for name in "ab"}
    assert restore_agreement(VOTERS, intact | {"c": report("c", 31)}) is None


def test_the_new_term_follows_that_of_entries_whose_term_was_not_synced() -> None:
    reports = {"a": WHOLE, "b": report("b", 20), "c": report("c", 31, last_term=6)}
    assert restore_agreement(VOTERS, reports) == RestoreAgreement(7, (6, 31))
