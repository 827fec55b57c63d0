"""A rolling upgrade from release 0.1.0: old and new nodes share a log, and new commands wait for the last old one."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.releases import old_code, released_source
from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster

DAY_MS = 86_400_000
TRANSACTION = (
    b'{"operations":[{"produce":{"topic":"t","partition":0,"value":"x"}},{"put":{"namespace":"app","key":"k","value":"x"}}]}'
)
_SHIFTED = """
import pathlib
import ayder.runtime.clocks as clocks
_real = clocks.wall_clock_ms
clocks.wall_clock_ms = lambda: _real() + int(pathlib.Path({path!r}).read_text())
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return released_source("0.1.0", tmp_path_factory.mktemp("released"))


def state_hashes(cluster: Cluster) -> set[tuple[int, str]]:
    """Return the distinct (applied index, state hash) pairs of the running nodes."""
    found = [cluster.client(name).get("/ha/membership")["membership"] for name in cluster.running]
    return {(one["applied_index"], one["state_hash"]) for one in found}


def wait_equal(cluster: Cluster) -> None:
    """Wait until all running nodes have the same applied index and state hash."""
    wait_for(lambda: len(state_hashes(cluster)) == 1, lambda: f"states differ: {state_hashes(cluster)}")


@pytest.mark.slow
def test_new_commands_wait_for_the_last_old_node(tmp_path: Path, released: Path) -> None:
    shift = tmp_path / "shift"
    shift.write_text("0")
    new, old = _SHIFTED.format(path=str(shift)), old_code(released)
    with Cluster(tmp_path) as cluster:
        cluster.startup_code = {"n1": old, "n2": old, "n3": new}
        cluster.start()
        cluster.wait_founded()
        assert "/admin/clock/confirm" not in cluster.client("n1").get("/openapi.json")["paths"], "it is the old release"
        cluster.make_leader("n3", 20)
        assert cluster.call_until_done("POST", "/broker/topics/t/produce?partition=0", b"0").status == 200
        later = tmp_path / "later"
        later.write_text(str(DAY_MS))
        later.replace(shift)
        for number in range(20):
            cluster.call_until_done("POST", "/broker/topics/t/produce?partition=0", b"%d" % number)
        cluster.call_until_done("PUT", "/kv/app/lock?ttl_ms=600000", b"worker")
        cluster.call_until_done("POST", "/admin/clock/confirm")
        cluster.call_until_done("POST", "/broker/commit", b'{"topic":"t","group":"g","partition":0,"offset":21}')
        cluster.call_until_done("POST", "/broker/groups/g/reset", b'{"topic":"t","to":"earliest"}')
        cluster.call_until_done("DELETE", "/broker/groups/g")
        cluster.make_leader("n3", 20)
        refusal = cluster.client("n3").request("POST", "/broker/transaction", TRANSACTION)
        assert (refusal.status, refusal.json["error"], sorted(refusal.json["nodes"])) == (400, "not_supported", ["n1", "n2"])
        new_calls = (
            ("POST", "/broker/queue/t/workers/receive", b"{}"),
            ("PUT", "/broker/queue/t/workers/", b"{}"),
            ("PUT", "/broker/topics/t", b'{"partitions":9}'),
            ("POST", "/broker/erase", b'{"keys":["a"],"topics":"*","stored":[{"namespace":"app","key":"lock"}]}'),
        )
        for call in new_calls:
            refused = cluster.client("n3").request(*call).json
            assert (refused["error"], refused["nodes"]) == ("not_supported", ["n1", "n2"]), refused
        wait_equal(cluster)
        assert cluster.running == ["n1", "n2", "n3"]
        for name in ("n1", "n2"):
            cluster.stop(name)
            cluster.startup_code[name] = new
            cluster.start(name)
            wait_equal(cluster)
        cluster.wait_agreed()
        assert cluster.call_until_done("POST", "/broker/transaction", TRANSACTION).status == 200
        assert cluster.call_until_done("PUT", "/broker/topics/t", b'{"partitions":9}').json["changed"]
        assert len(cluster.call_until_done("POST", "/broker/queue/t/workers/receive?limit=5").json["messages"]) == 5
        leader = cluster.wait_leader()
        wait_for(
            lambda: any("set ahead by 1 day" in one for one in cluster.client(leader).get("/ready")["warnings"]),
            "the clocks of a majority are a day ahead, and timestamps are not corrected",
        )
        wait_equal(cluster)
        cluster.stop("n1")
        cluster.startup_code["n1"] = old
        cluster.start("n1")
        wait_for(
            lambda: any("version" in one for one in cluster.client("n1").request("GET", "/ready").json["reasons"]),
            "the others do not refuse the old release",
        )
        assert cluster.call_until_done("POST", "/broker/topics/t/produce?partition=0", b"goes on").status == 200
