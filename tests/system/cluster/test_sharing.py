"""Blocking, async and JavaScript consumers share a group on three nodes, through faults of the members and of the nodes."""

import pytest

from tests.support.soak import short_and_long
from tests.system.cluster.local import Cluster
from tests.system.cluster.sharing import KINDS, SharedGroup

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


def stop_and_replace(group, members, kind):
    with group.repeating_nothing():
        members.pop(kind).stop()
        group.wait_until_shared_by(*members.values())
        members[kind] = group.start(kind)
        group.wait_until_shared_by(*members.values())


def kill_one_and_pause_another(group, members, killed, paused):
    """Both at once, so that the test waits for only one lease."""
    (survivor,) = set(KINDS) - {killed, paused}
    members[paused].pause_before_a_transaction()
    members[killed].kill()
    group.wait_until_shared_by(members[survivor])

    with group.repeating_nothing():
        members[paused].resume()
        members[paused].wait_for_message("no longer owns the partition")
        members[killed] = group.start(killed)
        group.wait_until_shared_by(*members.values())


def kill_the_leader_and_restart_each_node(cluster, group, members):
    with group.repeating_nothing():
        leader = cluster.wait_leader()
        cluster.kill(leader)
        group.wait_until_shared_by(*members.values())
        cluster.start(leader)
        cluster.wait_founded()

        for name in cluster.names:
            cluster.stop(name)
            cluster.start(name)
            cluster.wait_founded()
        group.wait_until_shared_by(*members.values())


@pytest.mark.timeout(900)
@short_and_long("rounds", 1, 6)
def test_a_group_grows_and_shrinks_without_a_loss_or_a_miscount(tmp_path, rounds):
    with Cluster(tmp_path, stable_leader=False) as cluster:
        cluster.start()
        cluster.wait_founded()
        with SharedGroup(cluster, tmp_path) as group:
            members = {}
            with group.repeating_nothing():
                for kind in KINDS:
                    members[kind] = group.start(kind)
                    group.wait_until_shared_by(*members.values())

            for number in range(rounds):
                stopped, killed, paused = [KINDS[(number + role) % len(KINDS)] for role in range(3)]
                stop_and_replace(group, members, stopped)
                kill_one_and_pause_another(group, members, killed, paused)
                kill_the_leader_and_restart_each_node(cluster, group, members)

            with group.repeating_nothing():
                while len(members) > 1:
                    members.popitem()[1].stop()
                    group.wait_until_shared_by(*members.values())
                group.finish(*members.values())
