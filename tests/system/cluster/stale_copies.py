"""A cluster in which a member restarts on an old copy of its data directory."""

from __future__ import annotations

import secrets
import shutil
import time
from pathlib import Path

from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.calls import create, linearizable, produce
from tests.system.cluster.local import Cluster
from tests.system.cluster.repairs import wait_same, wait_whole


def copy_data(source: Path, target: Path) -> None:
    """Copy a data directory, starting again if its running node renames or deletes a file meanwhile."""
    for attempts_left in reversed(range(5)):
        try:
            shutil.copytree(source, target)
        except shutil.Error:
            if not attempts_left:
                raise
            shutil.rmtree(target)
        else:
            return


class Copies(Cluster):
    """Three nodes: ``back`` gets a stale directory, ``behind`` misses the latest records, and ``leader_`` has them all."""

    def begin(self, *, exchange_leader: bool = False) -> None:
        self.start()
        self.wait_founded()
        create(self)
        produce(self, ["before"])
        self.leader_ = self.wait_leader()
        self.back, self.behind = (name for name in self.names if name != self.leader_)
        if exchange_leader:
            self.back, self.leader_ = self.leader_, self.back

    def copy(self, *, cold: bool) -> Path:
        """Copy the data directory of ``back``. With ``cold``, the node is stopped during the copy."""
        kept = self.nodes[self.back].data.with_name("yesterday")
        if cold:
            self.stop(self.back)
        copy_data(self.nodes[self.back].data, kept)
        if cold:
            self.start(self.back)
            wait_same(self)
        return kept

    def write(self, size: int = 10) -> list[str]:
        """Stop ``behind``, write 200 records, and return all values in the topic."""
        self.stop(self.behind)
        values = [f"record {number}".ljust(size, "-") for number in range(200)]
        produce(self, values)
        return ["before", *values]

    def exchange(self, kept: Path) -> None:
        shutil.rmtree(self.nodes[self.back].data)
        shutil.copytree(kept, self.nodes[self.back].data)

    def produce_among(self, names: list[str], values: list[str]) -> str:
        """Produce through the leader among ``names``, and return the node that acknowledged the last value.

        No other node is asked, because a request to a paused node would hang. Idempotency keys make the retries safe.
        """
        leader = self.wait_leader(names)
        for value in values:
            target = f"/broker/topics/t/produce?partition=0&idempotency_key={secrets.token_hex(6)}"
            deadline = time.monotonic() + HANG_S
            while (reply := self.client(leader).request("POST", target, value.encode())).status != 200:
                assert reply.status in (307, 503, 504), reply
                assert time.monotonic() < deadline, reply
                leader = self.wait_leader(names)
        return leader

    def held(self, name: str) -> list[str]:
        """Return all values that a node has applied."""
        found: list[str] = []
        while True:
            target = f"/broker/topics/t/0/records?offset={len(found)}&limit=100&consistency=local"
            reply = self.client(name).request("GET", target)
            if reply.status == 404:  # the node has only just started
                return []
            page = reply.json["messages"]
            if not page:
                return found
            found += [message["value"] for message in page]

    def ready_text(self, name: str) -> str:
        """Return a node's ``/ready`` response as text."""
        return str(self.client(name).request("GET", "/ready").json)


def a_stale_directory_does_not_vote(directory: Path) -> None:
    """Nothing is lost if a stale directory returns while the only node with all records is down."""
    with Copies(directory, stable_leader=False) as cluster:
        cluster.begin()
        kept = cluster.copy(cold=True)
        values = cluster.write()
        cluster.kill()
        cluster.exchange(kept)
        cluster.start(cluster.back, cluster.behind)
        stale = cluster.nodes[cluster.back]
        wait_for(lambda: "stale copy" in stale.stderr or cluster.leader(), "the stale directory was not reported")
        time.sleep(3)
        assert cluster.leader() is None, "a stale directory voted"
        cluster.start(cluster.leader_)
        wait_whole(cluster, *cluster.names)
        wait_same(cluster)
        assert linearizable(cluster) == values
