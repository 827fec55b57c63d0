"""Seeded runs of ``Application`` against real nodes. Leases, delays and retention follow a mock clock.

To try other seeds, set ``MODEL_SEEDS`` to a range such as ``100-200`` and run the soak tests of this file.
"""

import os

import pytest
import trio

from ayder.client import AsyncClient, job_batch
from ayder.config.loading import load_config
from ayder.http.connection.listener import HttpServer
from ayder.http.serve import ServedNode
from ayder.node.node import open_node
from tests.client.combined.application import Application
from tests.client.combined.blocking import FromOtherThread, blocking_client
from tests.support.clocks import Clocks
from tests.support.ports import free_ports
from tests.support.soak import in_soak
from tests.support.three_nodes import name_of, three_nodes, until

SETTINGS = {"storage.preallocate_bytes": "0", "storage.reserve_bytes": "0", "kv.map_bytes": str(64 << 20)}
FIRST_SEED, LAST_SEED = map(int, os.environ.get("MODEL_SEEDS", "100-129").split("-"))
HANG_S = 200
"""Only a failing run takes this long."""
SHORT_SEED = 107
SOAK_SEEDS = range(FIRST_SEED, LAST_SEED + 1)


class OneNode:
    def __init__(self, nursery, directory):
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        self._config = load_config({**SETTINGS, "storage.data_dir": str(directory), "http.port": str(port)}, {}, None)
        self._nursery, self._scope = nursery, None

    async def _run(self, task_status):
        with trio.CancelScope() as self._scope:
            async with open_node(self._config) as node, trio.open_nursery() as nursery:
                served = ServedNode(node)
                server = HttpServer(served.application, self._config.http, served.poller)
                await node.wait_ready()
                await nursery.start(server.serve)
                served.add_server(server.state)
                nursery.start_soon(served.run)
                task_status.started()
        self._scope = None

    async def restart(self):
        if self._scope:
            self._scope.cancel()
            await until(lambda: self._scope is None)
        await self._nursery.start(self._run)


class ThroughFollower:
    """A cluster that is reached only through a follower, which forwards to the leader."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.url = f"http://127.0.0.1:{cluster.followers[0].node.broker.config.http.port}"

    async def restart(self):
        """Restart the leader. The follower that the client uses may take over, until the next restart."""
        name = name_of(await self._cluster.settle())
        await self._cluster.stop(name)
        await self._cluster.start(name)
        await self._cluster.settle()


@pytest.fixture
def clocks(monkeypatch):
    monkeypatch.setattr(job_batch, "CLEANUP_TIMEOUT_S", HANG_S)  # on a busy machine, a worker must not give up its release
    return Clocks().use(monkeypatch)


async def run(nodes, clocks, seed, steps, new_client=AsyncClient):
    application = Application(nodes, clocks, seed, new_client)
    try:
        with trio.fail_after(HANG_S):
            await application.run(steps)
    finally:
        print(*application.history, sep="\n")  # pytest shows it after a failure


async def run_blocking(nodes, clocks, seed, steps):
    await trio.to_thread.run_sync(trio.run, run, FromOtherThread(nodes), clocks, seed, steps, blocking_client)


async def run_on_one_node(directory, clocks, seed, steps, runner=run):
    async with trio.open_nursery() as nursery:
        node = OneNode(nursery, directory)
        await node.restart()
        await runner(node, clocks, seed, steps)
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "steps"), [(SHORT_SEED, 120), *(in_soak(seed, 150) for seed in SOAK_SEEDS)])
async def test_one_node(seed, steps, clocks, tmp_path):
    await run_on_one_node(tmp_path, clocks, seed, steps)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "steps"), [(SHORT_SEED, 40), *(in_soak(seed, 150) for seed in SOAK_SEEDS)])
async def test_one_node_with_the_blocking_client(seed, steps, clocks, tmp_path):
    await run_on_one_node(tmp_path, clocks, seed, steps, run_blocking)


def release_as_nack(records, first, count):
    for offset in range(first, first + count):
        records.release(offset, 0)


FAULTS = {
    "a release uses an attempt": ("ayder.broker.state.in_flight.InFlightRecords.revoke", release_as_nack, "attempts"),
    "queues ignore added partitions": ("ayder.broker.state.queues.QueueTable.before_growth", lambda *_: None, "before"),
    "groups read redriven copies": ("ayder.broker.group_reader.redriven_indexes", lambda *_: [], "reader read"),
    "queues deliver erased records": ("ayder.broker.queues.leased_batch._is_erased", lambda *_: False, "erased"),
}


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.parametrize(("target", "fault", "symptom"), FAULTS.values(), ids=FAULTS)
async def test_the_model_detects_a_fault(target, fault, symptom, clocks, tmp_path, monkeypatch):
    monkeypatch.setattr(target, fault)
    with pytest.RaisesGroup(pytest.RaisesExc(AssertionError, match=symptom), flatten_subgroups=True):
        for seed in (SHORT_SEED, *range(5)):
            await run_on_one_node(tmp_path / str(seed), clocks, seed, 120)


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.parametrize("seed", SOAK_SEEDS[::4])
@pytest.mark.parametrize("runner", [run, run_blocking], ids=["async", "blocking"])
async def test_three_nodes_with_forwarding(runner, seed, clocks, tmp_path):
    # The model does not allow for responses that an unplanned election loses, hence the long election timeout.
    async with three_nodes(tmp_path, cluster__forward=True, raft__election_timeout_ms=3000, **SETTINGS) as cluster:
        await runner(ThroughFollower(cluster), clocks, seed, 80)
