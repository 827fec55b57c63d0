"""The Python client's pipelined calls keep their outcomes through faults. ``test_proxies.py`` runs them behind each proxy."""

import signal
import ssl
from contextlib import ExitStack

import anyio
import anyio.to_thread
import pytest

from tests.support.server import Server, by_hypercorn, by_serve
from tests.support.soak import in_soak, short_and_long
from tests.system.cluster.pipelined_ledger import running_ledger
from tests.system.http2.nodes import HypercornCluster
from tests.system.shop.deployment import Cluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("backend", ["asyncio", in_soak("trio")])
@short_and_long("rounds", 1, 5)
def test_leaders_with_tls_are_killed_stopped_and_frozen(tmp_path, backend, rounds):
    async def main():
        access = {"token": cluster.tokens["ledger"], "verify": ssl.create_default_context(cafile=cluster.ca_file)}
        async with running_ledger(cluster.urls, cut_seed=1, **access) as ledger:
            for fault in [signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP] * rounds:
                await anyio.to_thread.run_sync(cluster.start)
                leader = await anyio.to_thread.run_sync(cluster.leader)
                await ledger.wait_for("pipelined", "succeeded")
                leader.signal(fault)
                if fault != signal.SIGSTOP:
                    await anyio.to_thread.run_sync(leader.wait)
                await ledger.wait_for("pipelined", "succeeded")
                if fault == signal.SIGSTOP:
                    leader.signal(signal.SIGCONT)

    with ExitStack() as closing:
        cluster = Cluster(tmp_path, closing, {"ledger": ["admin", "produce:*", "read:*", "kv:*"]})
        cluster.start()
        anyio.run(main, backend=backend)


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_leaders_under_hypercorn_are_killed_stopped_and_frozen(tmp_path, backend):
    async def main():
        urls = list(map(cluster.advertised_url, cluster.names))
        async with running_ledger(
            urls, cut_seed=3, token="dev", verify=ssl.create_default_context(cafile=cluster.authority)
        ) as ledger:
            for fault, recover in cluster.faults() * 2:
                await ledger.wait_for("pipelined", "succeeded", "cuts")
                leader = await anyio.to_thread.run_sync(cluster.wait_leader)
                await anyio.to_thread.run_sync(fault, leader)
                await ledger.wait_for("pipelined", "succeeded")
                await anyio.to_thread.run_sync(recover, leader)

    with HypercornCluster(tmp_path) as cluster:
        cluster.start()
        cluster.wait_founded()
        anyio.run(main, backend=backend)


@pytest.mark.parametrize(
    ("launch", "settings", "backend"),
    [(by_serve, {}, "trio"), (by_serve, {"http__workers": 1}, "asyncio"), (by_hypercorn, {}, "trio")],
    ids=["serve", "frontend", "hypercorn"],
)
def test_connections_are_cut_in_the_middle_of_a_write(tmp_path, launch, settings, backend):
    async def main(url):
        async with running_ledger(url, cut_seed=2, token="dev") as ledger:
            await ledger.wait_for("pipelined", "succeeded", "cuts")

    with Server(tmp_path, launch, **settings) as server:
        anyio.run(main, server.start(), backend=backend)
