"""A node that archives its log, and restores from that archive."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import trio

from ayder.cli.commands.local import serve
from ayder.config.loading import load_config
from ayder.node.offline.point_in_time import restore_from_archive
from tests.support.in_process import Client
from tests.support.lives import node_on_disk
from tests.support.three_nodes import Cluster
from tests.support.waiting import until


def archiving(path: Path, **more: object) -> Any:
    (path.parent / "archive").mkdir(exist_ok=True)
    settings = {"archive__url": f"file://{path.parent}/archive", "archive__interval_ms": 100}
    return node_on_disk(path, **{**settings, **more})


async def archived(client: Client) -> None:
    """Wait until the archive has a snapshot and all applied entries."""
    archive = client.node.archive
    assert archive is not None
    with trio.fail_after(120):
        while archive._log.cursor is None or archive._log.cursor.snapshot is None or archive.lag_entries:
            await trio.sleep(0.01)


async def checked(client: Client) -> None:
    """Wait until the archive has been checked for lost objects since its newest snapshot."""
    archive = client.node.archive
    await until(lambda: not archive._checker.busy and not archive._checker.is_due(archive._log.cursor))


def restored(source: Path, directory: Path, until_ms: int | None = None, *, new_cluster: bool = False, **settings: str) -> Path:
    config = load_config({"storage.data_dir": str(directory), **settings}, {}, "")
    read: list[int] = []
    found = restore_from_archive(
        f"file://{source}", config, until_ms=until_ms, new_cluster=new_cluster, incarnation=77, on_progress=read.append
    )
    assert found.damages == [] and sum(read) > 0
    return directory


async def records(client: Client) -> list[str]:
    """Return the record values of topic ``t``."""
    page = await client.get("/broker/topics/t/0/records?offset=-1&limit=1000")
    return [message["value"] for message in page["messages"]]


async def written(client: Client, *values: bytes) -> int:
    """Archive each value in topic ``t``, and return the time of the last one."""
    await client.call("POST", "/broker/topics", b'{"name":"t","partitions":1}')
    await archived(client)  # times before the first snapshot cannot be restored
    for value in values:
        await trio.sleep(0.002)
        await client.produce("t", value)
        moment: int = client.node.broker.state.log_time_ms + client.node.broker.state.timestamps.correction_ms
        await archived(client)
    return moment


async def values_in(directory: Path) -> list[str]:
    async with node_on_disk(directory) as client:
        return await records(client)


def command(tmp_path: Path, name: str, *flags: str) -> int:
    return serve.main(["restore", f"file://{tmp_path}/archive", "--data", str(tmp_path / name), *flags])


async def rows_become(client: Client, *keys: str) -> None:
    with trio.fail_after(20):
        while tuple(one["key"] for one in (await client.get("/kv/table"))["items"]) != keys:
            await trio.sleep(0.01)


async def fill_table(client: Client) -> None:
    for user in ("ann", "bob"):
        await client.post(f"/broker/topics/t/produce?key={user}", {"user": user, "street": "Elm"})
    aggregate = {"group_by": ["user"], "measures": [{"op": "last", "field": "street", "as": "street"}]}
    query = {"source": {"topic": "t", "partitions": "all"}, "aggregate": aggregate, "into": {"kv": "table"}}
    await client.call("PUT", "/streams/s", {**query, "person": ["user"]})
    await rows_become(client, "user=ann", "user=bob")


async def cluster_archived(cluster: Cluster) -> None:
    """Wait until the archive has a snapshot and all applied entries."""
    with trio.fail_after(120):
        while True:
            archive = cluster.leader.node.archive
            assert archive is not None
            if archive.reach() is not None and not (archive.lag_entries or archive.lag_seconds):
                return
            await trio.sleep(0.02)
