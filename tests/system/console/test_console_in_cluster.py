"""Browser tests against three nodes: a follower's view of the leader, and event streams during a rolling restart."""

from __future__ import annotations

import json

import pytest

from tests.system.cluster.local import Cluster
from tests.system.console.chromium import CHROMIUM
from tests.system.console.helpers import Node, sign_in

pytestmark = [pytest.mark.soak, pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path")]
WARN_WHILE_LEADING = """
from ayder.node.node import Node
Node.warnings = property(lambda node: ["the disk is <b>full</b>"] if node.driver.ready else [])
"""


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, http__cors_origins="*") as cluster:
        cluster.start()
        cluster.wait_leader()
        cluster.wait_founded()
        yield cluster


def node_of(cluster, name):
    return Node(f"http://127.0.0.1:{cluster.client_ports[name]}")


def test_a_follower_shows_the_leaders_warnings(browser, tmp_path):
    with Cluster(tmp_path) as cluster:
        cluster.startup_code = dict.fromkeys(cluster.names, WARN_WHILE_LEADING)
        cluster.start()
        leader = cluster.wait_leader()
        cluster.wait_founded()
        sign_in(browser, node_of(cluster, next(name for name in cluster.names if name != leader)))
        browser.see(f"leader {leader}: the disk is <b>full</b>")
        assert browser.until("document.body.dataset.health") == "warn"  # the header waits for the charts' history
        browser.open("about:blank")


def test_event_sources_with_a_ticket_survive_a_rolling_restart(cluster, browser):
    """The page never reopens a stream. One stream goes to each node, so every role is covered."""
    leader = node_of(cluster, cluster.wait_leader())
    leader.call("POST", "/broker/topics", {"name": "news", "partitions": 2})
    path = leader.call("POST", "/tickets", {"url": "/broker/topics/news/records?from=latest", "ttl_ms": 600_000})["url"]
    urls = [node_of(cluster, name).url + path for name in cluster.names]
    browser.open(leader.url + "/health")
    browser.until("location.pathname === '/health' && document.readyState === 'complete'")
    browser.evaluate(f"""window.streams = {json.dumps(urls)}.map((url) => {{
      const stream = {{ source: new EventSource(url), values: [], opened: 0 }};
      stream.source.onmessage = (event) => stream.values.push(JSON.parse(event.data).value);
      stream.source.onopen = () => (stream.opened += 1);
      return stream;
    }})""")
    browser.until("streams.every(({ opened }) => opened)")
    sent = []

    def produce():
        for _ in range(5):
            sent.append(f"news-{len(sent):02}")
            target = f"/broker/topics/news/produce?partition={len(sent) % 2}&idempotency_key={sent[-1]}"
            assert cluster.call_until_done("POST", target, sent[-1].encode()).status == 200

    restarted = set()
    while remaining := [name for name in cluster.names if name not in restarted]:
        current = cluster.wait_leader()
        name = current if current in remaining else remaining[0]
        cluster.stop(name)
        produce()
        cluster.start(name)
        cluster.wait_agreed()
        produce()
        browser.until(f"streams.every(({{ values }}) => values.length >= {len(sent)})")
        restarted.add(name)
    for values, opened, state in browser.evaluate(
        "streams.map((stream) => [stream.values, stream.opened, stream.source.readyState])"
    ):
        assert sorted(values) == sent and opened > 1 and state != 2
    browser.evaluate("streams.forEach(({ source }) => source.close())")
    browser.errors[:] = [error for error in browser.errors if "net::ERR_" not in error]  # refused while a node was down
