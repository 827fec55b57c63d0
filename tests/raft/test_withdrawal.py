"""A node that lacks a committed membership entry does not lead (P-2)."""

from tests.raft.withdrawal import check_catching_up, check_withdrawal


def test_an_outdated_node_does_not_lead():
    check_withdrawal()


def test_a_follower_that_missed_a_change_is_outdated_only_until_it_catches_up():
    check_catching_up()
