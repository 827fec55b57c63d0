"""Helpers for tests in which a node loses its disk and has to be repaired."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from tests.support.waiting import wait_for
from tests.system.cluster.calls import create, produce
from tests.system.cluster.local import Cluster

_LARGE = "x" * 12_000


def facts(cluster: Cluster, name: str) -> tuple[int, str]:
    """Return a node's applied index and state hash."""
    membership = cluster.client(name).get("/ha/membership")["membership"]
    return membership["applied_index"], membership["state_hash"]


def wait_same(cluster: Cluster) -> None:
    """Wait until all running nodes have the same applied index and state hash."""
    cluster.wait_agreed()
    wait_for(lambda: len({facts(cluster, name) for name in cluster.running}) == 1, "the nodes differ")


def wait_whole(cluster: Cluster, *names: str) -> None:
    """Wait until these nodes are ready, which means that they are repaired and have caught up."""
    for name in names:

        def ready(name: str = name) -> bool | None:
            standing = cluster.status_of(name)
            return True if standing is not None and standing.ready else None

        wait_for(ready, f"{name} is not ready: {cluster.nodes[name].stderr[-2000:]}")


def a_follower(cluster: Cluster) -> str:
    """Return the name of any follower."""
    leader = cluster.wait_leader()
    return next(name for name in cluster.names if name != leader)


def written(cluster: Cluster, count: int = 60) -> list[str]:
    """Create a topic, write enough records to seal some segments, and return their values."""
    create(cluster)
    values = [f"{n}-{_LARGE}" for n in range(count)]
    produce(cluster, values)
    cluster.wait_agreed()
    return values


class Growing(Cluster):
    """Three bootstrap members, and a node ``n4`` that is absent from their configuration."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 4)

    def _configure(self, name: str) -> None:
        everyone, self.names = self.names, ("n1", "n2", "n3")
        super()._configure(name)
        self.names = everyone
        if name == "n4":
            path = self._directory / name / "ayder.toml"
            host, port = self.addresses[name]
            text = path.read_text().replace("[cluster]\n", f'[cluster]\njoin = "{host}:{port}"\n')
            path.write_text(f'[http]\nhost = "127.0.0.1"\nport = {self.client_ports[name]}\n{text}')

    def change(self, what: str, **body: object) -> None:
        """Make a membership change for ``n4`` and wait for it to complete."""
        reply = self.call_until_done("POST", f"/ha/membership/{what}", json.dumps({"node_id": "n4", **body}).encode())
        assert reply.status == 200, reply


def replace_disk(cluster: Cluster, name: str) -> None:
    """Kill a node, delete its data directory and restart it."""
    cluster.kill(name)
    shutil.rmtree(cluster.nodes[name].data)
    cluster.start(name)
