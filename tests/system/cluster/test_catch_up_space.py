"""A member whose disk is 60 % full catches up by deleting its old files, but only when no one else needs them."""

import base64
import random
import shutil

import pytest

from ayder.storage.metadata.meta import UNUSABLE_MARKER
from tests.support.small_disks import resize
from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

SETTINGS = {"storage__preallocate_bytes": 0, "storage__tail_cache_bytes": 0}
VALUES = [random.Random(number).randbytes(200_000) for number in range(52)]
MISSED = 4


def produce(cluster, values):
    for value in values:
        assert cluster.call("POST", "/broker/topics/t/produce?partition=0", value).status == 200


def start_with_a_small_disk(cluster, disk):
    resize(disk, "16m")
    cluster.nodes["n3"].data = disk / "data"
    cluster.start()
    cluster.wait_founded()
    cluster.make_leader("n1", 30)


def start_and_stop_n3(cluster, disk):
    """Fill the disk of n3 to 60 %, and stop that node while the last records are written."""
    start_with_a_small_disk(cluster, disk)
    produce(cluster, VALUES[:-MISSED])
    last_index = cluster.wait_agreed().applied_index
    cluster.stop("n3")
    produce(cluster, VALUES[-MISSED:])
    return last_index


def discard_entries_until(cluster, index, names=()):
    names = names or cluster.running

    def is_discarded():
        cluster.call("POST", "/broker/topics/filler/produce", b"x")
        for name in names:
            for path in ("/admin/snapshot", "/admin/compact"):
                cluster.client(name).request("POST", path)
        return all(cluster.client(name).metric("ayder_log_first_index") > index + 1 for name in names)

    wait_for(is_discarded, "the log was not packed")


def assert_all_have_the_values(cluster):
    def values_on(name):
        reads = (f"/broker/topics/t/0/records?offset={at}&limit=1&encoding=b64&consistency=local" for at in range(len(VALUES)))
        return [base64.b64decode(cluster.client(name).get(read)["messages"][0]["value_b64"]) for read in reads]

    cluster.wait_founded()
    cluster.wait_agreed()
    assert all(values_on(name) == VALUES for name in cluster.names)
    assert not list(cluster.nodes["n3"].data.glob("log/*.lost"))


def test_it_deletes_its_log_for_a_snapshot_once_the_others_are_a_majority(tmp_path, small_disk):
    with Cluster(tmp_path, **SETTINGS, storage__follower_lag_bytes=1) as cluster:
        discard_entries_until(cluster, start_and_stop_n3(cluster, small_disk))
        cluster.stop("n2")
        cluster.start("n3")
        reasons = lambda: str(cluster.client("n3").request("GET", "/ready").json["reasons"])  # noqa: E731
        wait_for(lambda: "not an up-to-date majority" in reasons(), reasons)
        assert "n3" in cluster.holders(VALUES[0][:100])
        cluster.start("n2")
        assert_all_have_the_values(cluster)
        assert cluster.nodes["n3"].stderr.count("deleted its log") == 1


def test_it_deletes_its_log_although_not_even_the_manifest_fits(tmp_path, small_disk):
    with Cluster(tmp_path, **SETTINGS, storage__follower_lag_bytes=1) as cluster:
        start_with_a_small_disk(cluster, small_disk)
        produce(cluster, VALUES * 3)  # more than fits on the disk of n3 and in the window of appends
        assert cluster.call("DELETE", "/broker/topics/t").status == 200
        wait_for(lambda: shutil.disk_usage(small_disk).free == 0, "the disk of n3 is not full")
        discard_entries_until(cluster, 3 * len(VALUES), names=("n1", "n2"))
        wait_for(lambda: "deleted its log" in cluster.nodes["n3"].stderr, "n3 has kept its log")
        cluster.wait_founded()
        cluster.wait_agreed()


@pytest.mark.soak
def test_it_keeps_the_only_good_copy_of_a_record_until_the_leader_has_it(tmp_path, small_disk):
    with Cluster(tmp_path, **SETTINGS, storage__follower_lag_bytes=1) as cluster:
        discard_entries_until(cluster, start_and_stop_n3(cluster, small_disk))
        for name in cluster.running:
            (path,) = [path for path in cluster.nodes[name].segments if VALUES[5][:100] in path.read_bytes()]
            with path.open("r+b") as file:
                file.seek(path.read_bytes().index(VALUES[5][:100]))
                file.write(bytes([VALUES[5][0] ^ 1]))
        cluster.start("n3")
        cluster.wait_founded()
        read = "/broker/topics/t/0/records?offset=5&limit=1&consistency=local&encoding=b64"
        wait_for(lambda: cluster.client("n2").request("GET", read).status == 200, "n2 was not repaired")
        assert_all_have_the_values(cluster)


@pytest.mark.soak
def test_it_deletes_set_aside_files_as_the_entries_arrive(tmp_path, small_disk):
    with Cluster(tmp_path, **SETTINGS, storage__pack="false") as cluster:
        start_and_stop_n3(cluster, small_disk)
        (cluster.nodes["n3"].data / "log" / UNUSABLE_MARKER).write_text("set the whole log aside")
        cluster.start("n3")
        assert_all_have_the_values(cluster)
        assert cluster.client("n3").metric("ayder_raft_snapshots_installed_total") == 0
        assert "deleted set-aside files" in cluster.nodes["n3"].stderr
