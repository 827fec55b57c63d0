"""A member's data directory cannot run standalone, and a standalone one cannot bootstrap a cluster. Errors say what to do."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from ayder.model.errors import CorruptLog
from tests.support.in_process import running
from tests.support.lives import SETTINGS, node_on_disk, put
from tests.support.three_nodes import Cluster, name_of, three_nodes

ALONE = '[[cluster.nodes]]\nid = "n1"\nhost = "127.0.0.1"\nraft_port = 1\n'
THREE = ALONE + "".join(
    f'[[cluster.nodes]]\nid = "{name}"\nhost = "127.0.0.1"\nraft_port = {port}\n' for name, port in (("n2", 3), ("n3", 5))
)


async def refusal(path: Path, toml: str, **settings: object) -> str:
    with pytest.raises(CorruptLog) as caught:
        async with living_as(path, toml, **settings):
            pass
    return str(caught.value)


def living_as(path: Path, toml: str, **settings: object) -> Any:
    return running(toml, **{**SETTINGS, "raft__node_id": "n1", **settings, "storage__data_dir": str(path)})


@pytest.mark.slow
@pytest.mark.parametrize("toml", ["", ALONE], ids=["no nodes", "itself only"])
async def test_a_member_refuses_to_start_standalone(tmp_path: Path, toml: str) -> None:
    """It would acknowledge writes that the others never see, and return with a log that contradicts theirs."""
    async with three_nodes(tmp_path) as cluster:
        await cluster.leader.produce("t", b"1")
        await cluster.settle()
    message = await refusal(tmp_path / "n1", toml)
    assert "n2, n3" in message and "--new-cluster" in message
    async with three_nodes(tmp_path) as cluster:
        await cluster.settle()


@pytest.mark.slow
async def test_a_removed_or_later_added_member_refuses_to_start_standalone(tmp_path: Path) -> None:
    """The membership in its log decides this, not its recorded founders."""
    async with three_nodes(tmp_path) as cluster:
        leader = await cluster.settle()
        await leader.post("/ha/membership/remove", {"node_id": gone(cluster)})
    for name in ("n1", "n2", "n3"):
        message = await refusal(tmp_path / name, "", raft__node_id=name)
        assert "belongs to a cluster with" in message


def gone(cluster: Cluster) -> str:
    return name_of(cluster.followers[0])


@pytest.mark.slow
async def test_the_last_remaining_member_may_start_standalone(tmp_path: Path) -> None:
    async with three_nodes(tmp_path) as cluster:
        leader = await cluster.settle()
        name = name_of(leader)
        await leader.produce("t", b"kept")
        for other in {"n1", "n2", "n3"} - {name}:
            await leader.post("/ha/membership/remove", {"node_id": other})
    async with living_as(tmp_path / name, "", raft__node_id=name) as client:
        page = await client.get("/broker/topics/t/0/records")
        assert [message["value"] for message in page["messages"]] == ["kept"]


@pytest.mark.slow
async def test_a_standalone_directory_cannot_bootstrap_a_cluster_and_the_error_explains_how_to_convert_it(tmp_path: Path) -> None:
    """It and the empty members would wait for each other forever. ``test_backup_cluster`` tests the suggested procedure."""
    for toml, place in (("", "plain"), (ALONE, "itself")):
        async with living_as(tmp_path / place, toml) as client:
            await put(client, b"k", b"v")
        with trio.fail_after(20):
            message = await refusal(tmp_path / place, THREE)
        assert "--new-cluster" in message and "every initial member" in message
        async with living_as(tmp_path / place, toml):
            pass  # nothing was changed, so it still runs standalone


@pytest.mark.slow
async def test_a_standalone_directory_stays_standalone(tmp_path: Path) -> None:
    for life in range(2):
        async with node_on_disk(tmp_path) as client:
            stored = await put(client, b"k", b"v")
            assert stored.version == life + 1, "it went on where it was"
