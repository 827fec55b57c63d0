"""A follower that waits for a snapshot learns which of its entries are committed, and commits no other (R-19)."""

import pytest

from tests.raft.confirmations import check_confirmations


@pytest.mark.parametrize("seed", range(40))
def test_a_follower_commits_exactly_the_entries_that_it_shares_with_the_compacted_log(seed):
    check_confirmations(seed)
