"""Consumers that share a group, beside nodes that cannot: in a mixed cluster, and through a rollback and the next upgrade."""

import pytest

from tests.support.releases import old_code, released_source
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import Cluster
from tests.system.cluster.sharing import SharedGroup
from tests.system.upgrades.rolling import replace

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


def replace_each(cluster, names, code):
    for name in names:
        replace(cluster, name, code)
        cluster.wait_founded()


@pytest.mark.timeout(600)
def test_members_pass_over_an_old_follower_and_wait_through_a_rollback(tmp_path):
    (tmp_path / "old").mkdir()
    old = old_code(released_source("0.12.0", tmp_path / "old"))
    with Cluster(tmp_path) as cluster:
        cluster.startup_code["n1"] = old  # the first address of every client
        cluster.start()
        cluster.wait_founded()
        cluster.make_leader("n2", HANG_S)
        with SharedGroup(cluster, tmp_path) as group:
            with group.repeating_nothing():
                reading = [group.start("blocking"), group.start("javascript")]
                writing = [group.start("async"), group.start("javascript")]
                members = reading + writing
                group.wait_until_shared_by(*members)
            assert not any("0.13.0" in member.messages for member in members)

            # The old leader gets reads from members whose leases are still running, and transactions that name a member.
            for member in writing:
                member.pause_before_a_transaction()
            earlier = group.entries()
            owners = {entry.partition: entry.pid for entry in earlier}
            cluster.make_leader("n1", HANG_S)
            for member in writing:
                member.resume()
                member.wait_for_message("member: unknown field")
            for member in members:
                member.wait_for_message("needs release 0.13.0")
            replace_each(cluster, ("n2",), old)
            first_unassigned = group.end()  # until n2 stopped, a long poll that it had admitted could still return a page
            replace_each(cluster, ("n3",), old)
            for member in members:
                member.wait_for_message("lease has ended")
            wait_for(lambda: group.end() > first_unassigned)
            later = group.entries()[len(earlier) :]
            assert [entry for entry in later if entry.pid != owners[entry.partition]] == []
            assert [entry for entry in later if entry.offset >= first_unassigned] == []

            replace_each(cluster, cluster.names, "")
            group.wait_until_shared_by(*members)
            group.finish(*members)
