"""Finding records by key, key prefix and header in the console."""

from __future__ import annotations

import pytest

from tests.system.console.chromium import CHROMIUM
from tests.system.console.helpers import go, sign_in

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("console in a browser"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path (Debian: apt install chromium)"),
]
SHOWN = "[...document.querySelectorAll('.record .preview')].map((one) => one.textContent)"


def test_records_are_found_by_key_however_old(browser, node):
    node.produce("by-key", {"value": "oldest", "key": "ann", "partition": 0}, {"value": "other", "key": "anna", "partition": 0})
    node.produce("by-key", *({"value": f"v{n}", "key": "busy", "partition": 0} for n in range(6000)))
    node.call("POST", "/broker/topics/by-key/produce-ndjson?partition=0", b"filler\n" * 9000)
    node.produce("by-key", {"value": "newest", "key": "ann", "partition": 0})
    sign_in(browser, node)
    go(browser, "#/topics/by-key")
    browser.until(f"{SHOWN}.length === 50")
    browser.fill("Key", "ann")
    browser.press("Enter")
    browser.until(f"{SHOWN}.join() === 'newest,oldest'")
    go(browser, "#/topics/by-key?key=busy")
    browser.until(f"{SHOWN}.length === 50 && {SHOWN}[0] === 'v5999'")
    go(browser, "#/topics/by-key?key=busy&from=earliest")
    browser.until(f"{SHOWN}.length === 50 && {SHOWN}[0] === 'v0'")
    browser.click("button", "Load more")
    browser.until(f"{SHOWN}.length === 100 && {SHOWN}[99] === 'v99'")
    go(browser, "#/topics/by-key?key=nobody")
    browser.see("No records have this key.")
    go(browser, "#/topics/by-key?key=ann&live=1")
    browser.see("Live: 2 records shown.")
    node.produce("by-key", {"value": "live", "key": "ann", "partition": 0}, *[{"value": "x", "partition": 0}] * 60)
    browser.until(f"{SHOWN}.join() === 'live,newest,oldest'")


def test_records_are_found_by_key_prefix_and_header(browser, node):
    def event(key, kind):
        return {"key": key, "headers": {"type": kind}, "value": f"{key} {kind}", "partition": 0}

    node.produce("by-type", event("eu.ann", "order.made"), event("us.bob", "order.made"), event("eu.eve", "refund.made"))
    sign_in(browser, node)
    go(browser, "#/topics/by-type")
    browser.until(f"{SHOWN}.length === 3")
    browser.fill("Key prefix", "eu.")
    browser.press("Enter")
    browser.until(f"{SHOWN}.join() === 'eu.eve refund.made,eu.ann order.made'")
    browser.fill("Header", "type:order.*")
    browser.press("Enter")
    browser.until(f"{SHOWN}.join() === 'eu.ann order.made' && location.hash.includes('key_prefix=eu.&header=type')")
    go(browser, "#/topics/by-type?header=type:none&from=earliest")
    browser.see("No records match this filter.")
    go(browser, "#/topics/by-type?header=type:refund.*&live=1")
    browser.see("Live: 1 record shown.")
    node.produce("by-type", event("us.bob", "order.sent"), event("us.bob", "refund.sent"))
    browser.until(f"{SHOWN}.join() === 'us.bob refund.sent,eu.eve refund.made'")
