"""A node was down while another joined and became the leader, so its configuration lacks the leader's address."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.calls import local
from tests.system.cluster.local import Cluster
from tests.system.cluster.repairs import Growing, a_follower, replace_disk, wait_same, wait_whole, written

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


def test_a_node_finds_a_leader_that_joined_while_it_was_down(tmp_path: Path) -> None:
    with Growing(tmp_path) as cluster:
        cluster.start("n1", "n2", "n3")
        values = written(cluster, 20)
        away = a_follower(cluster)
        cluster.kill(away)
        cluster.start("n4")
        host, port = cluster.addresses["n4"]
        cluster.change("add", advertise_addr=f"{host}:{port}", http_addr=f"127.0.0.1:{cluster.client_ports['n4']}")
        wait_whole(cluster, "n4")
        cluster.change("promote")
        cluster.make_leader("n4", HANG_S)
        assert cluster.wait_leader() == "n4"
        cluster.start(away)
        wait_whole(cluster, away)
        wait_same(cluster)
        assert local(cluster, away) == values
        cluster.make_leader("n4", HANG_S)
        replace_disk(cluster, away)
        wait_whole(cluster, away)
        wait_same(cluster)
        cluster.make_leader(away, HANG_S)
        cluster.change("remove")
        wait_for(lambda: "n4 is not a member" in " ".join(reasons(cluster, "n4")), "it knows no reason")


def reasons(cluster: Cluster, name: str) -> list[str]:
    """Return the reasons that a node gives for not being ready."""
    return list(cluster.client(name).request("GET", "/ready").json["reasons"])
