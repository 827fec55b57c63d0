"""Pipelined calls keep their own outcomes through faults. ``test_proxies.py`` runs the same ledger behind each proxy."""

import signal
from contextlib import ExitStack

import pytest

from tests.support.server import Server, by_hypercorn, by_serve
from tests.support.soak import short_and_long
from tests.system.http2.nodes import HypercornCluster
from tests.system.javascript.ledger import running_ledger
from tests.system.javascript.programs import installed
from tests.system.shop.deployment import Cluster

pytestmark = pytest.mark.slow


@short_and_long("rounds", 1, 5)
def test_leaders_with_tls_are_cut_off_killed_stopped_and_frozen(tmp_path, rounds):
    installed("node")
    with ExitStack() as closing:
        cluster = Cluster(tmp_path, closing, {"ledger": ["admin", "produce:*", "read:*", "kv:*"]})
        cluster.start()
        access = {"token": cluster.tokens["ledger"], "NODE_EXTRA_CA_CERTS": cluster.ca_file}
        urls = ",".join(cluster.urls)
        with running_ledger(urls, CUT_SEED=1, **access) as ledger:
            ledger.wait_for("pipelined", "succeeded", "cuts")
            ledger.check()

        for fault in [signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP] * rounds:
            cluster.start()
            with running_ledger(urls, **access) as ledger:
                ledger.wait_for("pipelined", "succeeded")
                leader = cluster.leader()
                leader.signal(fault)
                if fault != signal.SIGSTOP:
                    leader.wait()
                ledger.wait_for("pipelined", "succeeded")
                leader.signal(signal.SIGCONT)
                ledger.check()


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_leaders_under_hypercorn_are_killed_stopped_and_frozen(tmp_path):
    installed("node")
    with HypercornCluster(tmp_path) as cluster:
        cluster.start()
        cluster.wait_founded()
        urls = ",".join(map(cluster.advertised_url, cluster.names))
        for fault, recover in cluster.faults() * 2:
            with running_ledger(urls, NODE_EXTRA_CA_CERTS=cluster.authority) as ledger:
                ledger.wait_for("pipelined", "succeeded")
                leader = cluster.wait_leader()
                fault(leader)
                ledger.wait_for("pipelined", "succeeded")
                recover(leader)
                ledger.check()


@pytest.mark.parametrize(
    ("launch", "settings"),
    [(by_serve, {}), (by_serve, {"http__workers": 1}), (by_hypercorn, {})],
    ids=["serve", "frontend", "hypercorn"],
)
def test_connections_are_cut_in_the_middle_of_a_write(tmp_path, launch, settings):
    with Server(tmp_path, launch, **settings) as server, running_ledger(server.start(), CUT_SEED=2) as ledger:
        ledger.wait_for("pipelined", "succeeded", "cuts")
        ledger.check()
