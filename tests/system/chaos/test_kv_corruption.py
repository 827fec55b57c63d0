"""KV store corruption in running nodes: wrong values are never served, and the store recovers without a restart."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from tests.support.server import Server
from tests.support.waiting import wait_for
from tests.system.chaos.http_client import Blocking
from tests.system.cluster.kv_workload import SETTINGS, Keys
from tests.system.cluster.local import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

PATIENCE_S = 30.0
PAGE = 4096


def spoil(data: Path, text: bytes, page: bytes) -> int:
    """Overwrite each LMDB page that contains ``text`` with ``page``, and return the number of pages."""
    file = data / "kv" / "data.mdb"
    found = file.read_bytes()
    places = [at for at in range(2 * PAGE, len(found), PAGE) if text in found[at : at + PAGE]]
    fd = os.open(file, os.O_WRONLY)
    for at in places:
        os.pwrite(fd, page, at)
    os.close(fd)
    return len(places)


def wait_written(*clients: Blocking) -> None:
    """Wait until all keys are flushed to LMDB. The most recent flush also stays in memory."""
    wait_for(lambda: not any(client.metric("ayder_kv_overlay_bytes") for client in clients), "keys are not flushed")


def wait_without_warnings(client: Blocking) -> None:
    def has_no_warnings() -> bool:
        ready = client.request("GET", "/ready")
        assert ready.status == 200 or not ready.json["warnings"], ready
        return not ready.json["warnings"]

    wait_for(has_no_warnings, lambda: client.request("GET", "/ready"))


@pytest.mark.parametrize("page", [bytes(PAGE), b"\xa5" * PAGE], ids=["zeros", "noise"])
def test_a_standalone_node_rebuilds_its_kv_store_from_the_log(tmp_path: Path, page: bytes) -> None:
    with Server(tmp_path, kv__flush_interval_ms=20) as server:
        server.start()
        client = Blocking(server.port)
        held = {f"{number:04}": f"value {number:04} " * 20 for number in range(400)}
        for key, value in held.items():
            assert client.request("PUT", f"/kv/ns/{key}", value.encode()).status == 200
        wait_written(client)
        assert client.request("PUT", "/kv/ns/last", b"").status == 200
        wait_written(client)
        assert spoil(server.data, b"value 0200", page)
        for _ in range(10):
            reply = client.request("GET", "/kv/ns/0200", headers={"accept": "application/octet-stream"})
            if reply.status != 200:
                assert (reply.status, reply.json["error"], reply.json["outcome"]) == (503, "storage_damaged", "not_applied")
                assert "retry-after" in reply.headers
            else:
                assert reply.body.decode() == held["0200"]
        wait_without_warnings(client)
        for key, value in held.items():
            assert client.request("GET", f"/kv/ns/{key}", headers={"accept": "application/octet-stream"}).body.decode() == value
        assert client.request("GET", "/kv/ns?limit=1000").status == 200
        assert server.running and server.lives == 1 and server.stderr.count("store is damaged") == 1


def test_a_cluster_keeps_serving_keys_after_kv_store_corruption(tmp_path: Path) -> None:
    """The leader and a follower are damaged together. A node with intact data responds, and no node restarts."""
    with Cluster(tmp_path, **SETTINGS) as cluster:
        cluster.start()
        keys = Keys(cluster)
        keys.write(200)
        for more in (0, 3):
            keys.write(more)
            cluster.wait_agreed()
            wait_written(*map(cluster.client, cluster.names))
        leader = cluster.wait_leader()
        harmed = [leader, next(name for name in cluster.names if name != leader)]
        key, (value, _) = next((key, held) for key, held in keys.held.items() if "value 15" in held[0])
        for name in harmed:
            assert spoil(cluster.nodes[name].data, value.encode(), bytes(PAGE))
        target = "/kv/ns/" + key.replace(" ", "%20")
        deadline = time.monotonic() + PATIENCE_S
        while (reply := cluster.call("GET", target, headers={"accept": "application/octet-stream"})).status != 200:
            assert reply.json["outcome"] == "not_applied" and time.monotonic() < deadline, reply
        assert reply.body.decode() == value
        for name in harmed:
            cluster.client(name).request("GET", f"{target}?consistency=local")
        keys.write(50)
        for name in harmed:
            wait_without_warnings(cluster.client(name))
        cluster.wait_agreed()
        assert all(keys.on(name) == keys.held for name in cluster.names)
        assert [cluster.nodes[name].lives for name in cluster.names] == [1, 1, 1]
