"""Runs a node of the previous release, whose data directory an in-process node can open afterwards."""

from __future__ import annotations

import json
from contextlib import contextmanager

from tests.support.in_process import Client, Reply
from tests.support.releases import old_code, released_source
from tests.system.cluster.local import Cluster


class RemoteClient(Client):
    """Has the requests of the in-process client. They block, because no other task is running."""

    def __init__(self, cluster):
        self._cluster = cluster

    async def call(self, method, target, body=b"", *, headers=None, ok=None):
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        reply = self._cluster.call(method, target, data, headers={k.decode(): v.decode() for k, v in (headers or {}).items()})
        assert ok in (None, reply.status), reply.body
        return Reply(reply.status, reply.body, {})


@contextmanager
def previous_release(directory):
    """Yield a client, and the node's data directory."""
    (directory / "old").mkdir()
    with Cluster(directory, size=1) as cluster:
        cluster.startup_code["n1"] = old_code(released_source("0.15.0", directory / "old"))
        cluster.start()
        yield RemoteClient(cluster), cluster.nodes["n1"].data
        cluster.stop("n1")
