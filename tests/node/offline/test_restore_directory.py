"""Starting a new cluster from the last surviving node's data directory, and how an online backup fails on that node."""

from __future__ import annotations

import shutil

import pytest
import trio

from ayder.config.loading import load_config
from ayder.model.errors import CorruptLog
from ayder.node import backup
from ayder.node.offline.restore import WrongIdentity, restore
from ayder.node.offline.restore_counters import VERSION_JUMP
from ayder.node.offline.verify import verify
from ayder.storage.filesystem.directory_lock import DirectoryInUse
from tests.node.backup_settings import SMALL, TOML
from tests.storage.released_fixtures import RELEASES, check, days_of_the_fixtures, expected_of  # noqa: F401
from tests.storage.write_fixture import FIXTURES
from tests.support.backups import everything, populate, restored
from tests.support.lives import AtLeast, fill_and_trim, kv_contents, node_on_disk, put, sealed
from tests.support.ports import free_ports
from tests.support.three_nodes import NAMES, name_of, three_nodes
from tests.support.waiting import until


def contents(directory):
    return {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in directory.rglob("*")}


def recover(source, target, toml="", **settings):
    config = load_config({"storage.data_dir": str(target), **settings}, {}, toml)
    return "\n".join(restore(str(source), config, new_cluster=True, incarnation=77).report)


def damage(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 3] ^= 0xFF
    path.write_bytes(data)


async def values(client, topic):
    return [message["value"] for message in (await client.get(f"/broker/topics/{topic}/0/records"))["messages"]]


async def assert_backup_is_refused(client):
    refusal = await client.get("/admin/backup", ok=503)
    assert refusal["error"] == "no_quorum" and "ayder restore DIRECTORY --new-cluster" in refusal["message"]


@pytest.mark.slow
async def test_the_last_node_of_three_bootstraps_a_new_cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(backup, "_LEADER_WAIT_S", 0)
    async with three_nodes(tmp_path / "old", **SMALL) as cluster:
        leader = cluster.leader
        last, (first_lost, follower) = name_of(leader), map(name_of, cluster.followers)
        await populate(leader)
        await leader.produce("jobs", b"done", b"open")
        (job,) = (await leader.post("/broker/queue/jobs/workers/receive?limit=1"))["messages"]
        await leader.post("/broker/queue/jobs/workers/ack", {"receipts": [job["receipt"]]})
        await cluster.stop(first_lost)
        await leader.post("/admin/snapshot")
        await leader.produce("jobs", b"acknowledged")
        before = (await everything(leader)).in_new_cluster()
        await cluster.stop(follower)
        end = leader.node.broker.store.last_index
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leader.ask, "POST", "/broker/topics/jobs/produce?partition=0", b"in flight")
            await until(lambda: leader.node.broker.store.last_index > end)
            added = {"node_id": "n4", "advertise_addr": f"127.0.0.1:{free_ports(1)[0]}"}
            with monkeypatch.context() as patch:  # as if the followers had failed just after they replied to the leader's check
                patch.setattr("ayder.raft.leader.Leader.responsive", lambda _leader, *_: list(NAMES))
                nursery.start_soon(leader.ask, "POST", "/ha/membership/add", added)
                await until(lambda: "n4" in leader.node.driver.consensus.membership.members)
            await assert_backup_is_refused(leader)
            nursery.cancel_scope.cancel()
        await cluster.stop(last)
        (tmp_path / "old" / last / "starts").unlink()  # after a crash, the recorded commit index may be as old as the checkpoint
        shutil.rmtree(tmp_path / "old" / last / "kv")
        await cluster.start(last)
        await assert_backup_is_refused(cluster.clients[last])  # its applied state lacks acknowledged writes now

    damage(max((tmp_path / "old" / follower).glob("checkpoints/*.ckp")))
    assert "was skipped" in recover(tmp_path / "old" / follower, tmp_path / "alone")
    async with node_on_disk(tmp_path / "alone") as client:
        assert await everything(client) == before

    source = tmp_path / "old" / last
    untouched = contents(source)
    with pytest.raises(WrongIdentity, match="another name"):
        recover(source, tmp_path / "new", TOML, **{"raft.node_id": "n1", "cluster.name": "fresh"})
    for name in NAMES:
        report = recover(source, tmp_path / "new" / name, TOML, **{"raft.node_id": name, "cluster.name": "second"})
        assert "may be missing" in report and "may be present although never acknowledged" in report
        assert verify(str(tmp_path / "new" / name)).damages == []
    assert contents(source) == untouched
    async with three_nodes(tmp_path / "new", **{**SMALL, "cluster__name": "second"}) as cluster:
        leader = cluster.leader
        assert set(leader.node.driver.consensus.membership.members) == set(NAMES)
        assert await values(leader, "jobs") == ["done", "open", "acknowledged", "in flight"]
        after = await everything(leader)
        assert (after.keys, after.lock, after.records["orders", 1]) == (before.keys, before.lock, before.records["orders", 1])
        received = await leader.post("/broker/queue/jobs/workers/receive?limit=10")
        assert [job["value"] for job in received["messages"]] == ["open", "acknowledged", "in flight"]
        await cluster.settle()
        assert len({client.node.broker.state.state_hash for client in cluster.clients.values()}) == 1


@pytest.mark.slow
async def test_a_directory_without_a_checkpoint_is_restored_once_its_node_has_stopped(tmp_path):
    async with node_on_disk(tmp_path / "a") as client:
        await client.produce("t", b"kept")
        with pytest.raises(DirectoryInUse):
            recover(tmp_path / "a", tmp_path / "b")
        assert not (tmp_path / "b").exists()
    assert not list((tmp_path / "a").glob("checkpoints/*.ckp"))
    with pytest.raises(WrongIdentity, match="--new-cluster"):
        restored(tmp_path / "a", tmp_path / "b")
    with pytest.raises(WrongIdentity, match="outside"):
        recover(tmp_path / "a", tmp_path / "a" / "new")
    assert "storage.pause_expiry" in recover(tmp_path / "a", tmp_path / "b")
    async with node_on_disk(tmp_path / "b") as client:
        assert await values(client, "t") == ["kept"]


@pytest.mark.slow
@pytest.mark.usefixtures("days_of_the_fixtures")
@pytest.mark.parametrize("release", RELEASES)
async def test_a_directory_of_an_earlier_release_is_restored(tmp_path, release):
    async with node_on_disk(restored(FIXTURES / release / "data", tmp_path / "new", new_cluster=True)) as client:
        expected = expected_of(release)
        expected["revision"] = AtLeast(expected["revision"] + VERSION_JUMP)
        await check(client, expected, later=True)


@pytest.mark.slow
async def test_a_trimmed_log_is_restored_unless_it_is_damaged(tmp_path):
    async with node_on_disk(tmp_path / "a") as client:
        await fill_and_trim(client, 3)
        for number in range(3):  # segments are collected once an export and both checkpoints cover them
            await put(client, b"snapshot", b"%d" % number)
            await client.post("/admin/snapshot")
        await client.post("/admin/compact")
        await put(client, b"after the checkpoint", b"yes")
        await sealed(client)
        assert client.node.broker.store.first_index > 1
        before = kv_contents(client).in_new_cluster()

    def copy(name):
        return shutil.copytree(tmp_path / "a", tmp_path / name, ignore=shutil.ignore_patterns("kv", "lock"))

    async with node_on_disk(restored(copy("whole"), tmp_path / "b", new_cluster=True)) as client:
        assert kv_contents(client) == before

    for path in copy("exports").glob("checkpoints/*.kvx"):
        damage(path)
    for path in copy("checkpoints").glob("checkpoints/*.ckp"):
        damage(path)
    damage(max(copy("segment").glob("log/seg-*")))
    (copy("installing") / "incoming").mkdir()
    (tmp_path / "installing/incoming/install").touch()
    refusals = {"exports": "KV store", "checkpoints": "incomplete", "segment": "truncates the log", "installing": "snapshot"}
    for name, reason in refusals.items():
        with pytest.raises(CorruptLog, match=reason):
            recover(tmp_path / name, tmp_path / "refused")
        assert not (tmp_path / "refused").exists()
