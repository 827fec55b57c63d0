"""Scenarios that run twice: they must pass on unmodified nodes and fail on mutated ones."""

from __future__ import annotations

import json
import time
from pathlib import Path

from tests.support.waiting import wait_for
from tests.system.cluster.calls import create, linearizable, local, produce
from tests.system.cluster.local import Cluster

_WAITS_TO_CAMPAIGN = """
import os
from ayder.raft.consensus import Consensus
from ayder.raft.messages import RequestVote

def step(self, message, step=Consensus.step):
    step(self, message)
    if isinstance(message, RequestVote):
        with open({requests!r}, "a") as file:
            print(message.sender, file=file)

def campaign(self, campaign=Consensus.campaign):
    if os.path.exists({gate!r}):
        campaign(self)

Consensus.step = step
Consensus.campaign = campaign
"""
"""Makes a node list the senders of the vote requests that it has handled, and campaign only once the file ``gate`` exists."""


def a_stale_node_does_not_win(directory: Path) -> None:
    """A node that missed writes campaigns first, but the up-to-date follower wins the election."""
    with Cluster(directory, stable_leader=False) as cluster:
        cluster.start()
        create(cluster)
        before = [f"before-{n}" for n in range(5)]
        produce(cluster, before)
        cluster.wait_agreed()
        first = cluster.wait_leader()
        fresh, stale = (name for name in cluster.names if name != first)
        cluster.kill(stale)
        missed = [f"missed-{n}" for n in range(50)]
        produce(cluster, missed)
        cluster.kill(first)
        cluster.kill(fresh)

        requests = directory / "vote-requests"
        gate = directory / "may-campaign"
        requests.touch()
        cluster.startup_code[fresh] = cluster.default_startup_code + _WAITS_TO_CAMPAIGN.format(
            requests=str(requests), gate=str(gate)
        )
        cluster.start(stale, fresh)
        # Two requests, a pre-vote and a vote, are enough to win if they are granted.
        wait_for(lambda: requests.read_text().split().count(stale) >= 2, "the stale node did not campaign")
        gate.touch()
        assert cluster.wait_leader() == fresh

        assert linearizable(cluster) == before + missed
        assert produce(cluster, ["after"]) == [len(before + missed)], "an offset was given twice"
        cluster.wait_agreed()
        assert local(cluster, stale) == [*before, *missed, "after"]
        cluster.start(first)
        cluster.wait_agreed()
        assert local(cluster, first) == [*before, *missed, "after"]
        assert all(len(leaders) == 1 for leaders in cluster.leaders_by_term().values())


def a_leader_without_followers_claims_nothing(directory: Path, how: str) -> None:
    """With its followers killed or paused, a leader returns 503 (not appended) or 504 (outcome unknown), never 200."""
    with Cluster(directory) as cluster:  # its long election timeout leaves time for requests before the leader steps down
        cluster.start()
        create(cluster)
        produce(cluster, ["kept"])
        cluster.wait_agreed()
        leader = cluster.wait_leader()
        followers = [name for name in cluster.names if name != leader]
        client = cluster.client(leader)
        cluster.kill(*followers) if how == "killed" else cluster.pause(*followers)
        answers: list[tuple[int, str | None, str | None]] = []
        while len(answers) < 40 and (len(answers) < 6 or answers[-1][0] == 504):
            reply = client.request("POST", "/broker/topics/t/produce?partition=0&timeout_ms=400", b"lonely-%d" % len(answers))
            answers.append((reply.status, reply.json.get("error"), reply.json.get("outcome")))
            time.sleep(0.1)
        assert answers[0] == (504, "commit_timeout", "unknown"), answers
        assert answers[-1] == (503, "no_quorum", "not_applied"), answers
        assert all(status in (503, 504) and (status == 504) == (what == "unknown") for status, _, what in answers), answers
        reads = client.request("GET", "/broker/topics/t/0/records?offset=0&timeout_ms=400")
        assert reads.status == 503 and reads.json["error"] in ("no_quorum", "not_leader"), reads
        body = json.dumps({"name": "lonely", "partitions": 1}).encode()
        assert client.request("POST", "/broker/topics?timeout_ms=400", body).status in (503, 504)
        cluster.start(*followers) if how == "killed" else cluster.resume(*followers)
        cluster.wait_leader()
        refused = {f"lonely-{n}" for n, (status, _, _) in enumerate(answers) if status == 503}
        after = linearizable(cluster)
        assert after[0] == "kept" and not refused & set(after), (after, answers)
        cluster.wait_agreed()
        assert all(local(cluster, name) == linearizable(cluster) for name in cluster.names)
