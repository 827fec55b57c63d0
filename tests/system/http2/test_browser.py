"""Over HTTP/2, a browser's event streams leave room for its other requests. Over HTTP/1.1, six would block them."""

import json

import pytest

from tests.system.console.chromium import CHROMIUM, Browser
from tests.system.http2.nodes import HypercornCluster

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")]
STREAMS = 200

OPEN_STREAMS = """(url, count) => {
  globalThis.events = 0;
  globalThis.errors = 0;
  globalThis.streams = Array.from({ length: count }, () => new EventSource(url));
  for (const stream of streams) {
    stream.onmessage = () => events++;
    stream.onerror = () => errors++;
  }
}"""
PRODUCE = """fetch("/broker/topics/t/produce", { method: "POST", headers: { authorization: "Bearer dev" }, body: "1" })
  .then((response) => response.status)"""


def test_a_page_with_many_event_streams_can_still_produce(tmp_path):
    with HypercornCluster(tmp_path, size=1) as cluster, Browser(tmp_path / "profile") as browser, browser.visitor():
        cluster.start()
        node = cluster.wait_leader()
        assert cluster.call("POST", "/broker/topics", b'{"name":"t"}').status == 200
        url = cluster.call("POST", "/tickets", b'{"url":"/broker/topics/t/records"}').json["url"]

        browser.send("Security.setIgnoreCertificateErrors", ignore=True)  # it does not know the test's authority
        browser.open(f"{cluster.advertised_url(node)}/health")
        browser.until("location.pathname === '/health'")
        browser.evaluate(f"({OPEN_STREAMS})({json.dumps(url)}, {STREAMS})")
        browser.until("streams.every((stream) => stream.readyState === EventSource.OPEN)")

        assert browser.evaluate(PRODUCE) == 200
        browser.until(f"events === {STREAMS}")
        assert browser.evaluate("errors") == 0
