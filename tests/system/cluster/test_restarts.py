"""Acknowledged records and the membership survive a power cut or restart of all nodes, in a cluster of real processes."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest

from tests.support.waiting import HANG_S, wait_for
from tests.system.chaos.disks import missing
from tests.system.cluster.calls import create, linearizable, local, others, produce
from tests.system.cluster.local import Cluster


@pytest.mark.chaos
@pytest.mark.slow
@pytest.mark.skipif(bool(missing()), reason=missing())
def test_acknowledged_writes_survive_a_power_cut_of_all_nodes(tmp_path: Path) -> None:
    """The power is cut right after the response, so anything that was only in a page cache is lost."""
    with Cluster(tmp_path, stable_leader=False, volatile=True) as cluster:
        marks = [f"acknowledged-in-turn-{turn}" for turn in range(3)]
        for turn, mark in enumerate(marks):
            cluster.start()
            if not turn:
                create(cluster)
            produce(cluster, [mark])
            cluster.cut_power()
            assert len(cluster.holders(mark.encode())) >= 2
        cluster.start()
        assert linearizable(cluster) == marks


@pytest.mark.chaos
@pytest.mark.slow
def test_a_node_does_not_become_leader_by_starting_first(tmp_path: Path) -> None:
    """The first node starts alone with the shortest timeout, yet waits for a majority and follows a more complete log."""
    with Cluster(tmp_path) as cluster:
        cluster.start()
        create(cluster)
        produce(cluster, ["everybody has this"])
        cluster.wait_agreed()
        first = cluster.names[0]
        cluster.kill(first)
        missed = [f"missed-{n}" for n in range(20)]
        produce(cluster, missed)
        cluster.kill()
        cluster.election_timeouts_ms |= dict.fromkeys(cluster.names, 3000) | {first: 500}
        cluster.start(first)
        deadline = time.monotonic() + 2.5  # five of its election timeouts
        asked = 0
        while time.monotonic() < deadline or asked < 10:
            alone = wait_for(lambda: cluster.status_of(first), "it does not answer")
            assert alone.role != "leader" and not alone.ready, alone
            asked += 1
            time.sleep(0.05)
        reply = cluster.client(first).request("POST", "/broker/topics/t/produce?partition=0", b"alone")
        assert (reply.status, reply.json["outcome"]) == (503, "not_applied"), reply
        cluster.start(*cluster.names[1:])
        assert cluster.wait_leader() != first
        assert linearizable(cluster) == ["everybody has this", *missed]
        cluster.wait_agreed()
        assert local(cluster, first) == ["everybody has this", *missed]


@pytest.mark.chaos
@pytest.mark.slow
def test_the_membership_survives_a_restart_and_a_dead_learner_gets_no_vote(tmp_path: Path) -> None:
    with Cluster(tmp_path, http__default_produce_timeout_ms=1500) as cluster:
        cluster.start()
        leader = str(cluster.wait_agreed().leader)
        learner = next(name for name in cluster.names if name != leader)
        change(cluster, "remove", learner, 200)
        cluster.kill(learner)
        change(cluster, "add", learner, 200)
        assert change(cluster, "promote", learner, 409)["error"] == "change_in_progress"
        before = membership(cluster)
        assert before["nodes"] == {leader: "voter", learner: "learner"} | dict.fromkeys(others(cluster, leader, learner), "voter")
        cluster.kill()
        cluster.start()
        cluster.wait_agreed()  # the learner has caught up, too
        assert membership(cluster) == before
        change(cluster, "promote", learner, 200)
        assert set(membership(cluster)["nodes"].values()) == {"voter"}


def change(cluster: Cluster, what: str, name: str, status: int) -> dict[str, object]:
    """Request a membership change, retrying after an unknown outcome or an unexpected 409."""
    deadline = time.monotonic() + HANG_S
    while True:
        reply = cluster.call_until_done("POST", f"/ha/membership/{what}", json.dumps({"node_id": name}).encode())
        if reply.status == status or reply.status != 409 or time.monotonic() > deadline:
            break
    assert reply.status == status, reply
    body: dict[str, object] = reply.json
    return body


def membership(cluster: Cluster) -> dict[str, Any]:
    cluster.wait_agreed()  # any node responds, from its own log
    body = cluster.call("GET", "/ha/membership").json["membership"]
    roles = {one["node_id"]: "voter" if one["is_voter"] else "learner" if one["is_learner"] else "none" for one in body["nodes"]}
    return {"epoch": body["epoch"], "nodes": roles}
