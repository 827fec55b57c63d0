"""The console shows who runs a queue's jobs, has a page for each job, and deletes a queue."""

import os
from pathlib import Path

import pytest

from tests.system.console.chromium import CHROMIUM
from tests.system.console.helpers import go, sign_in

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path")]
QUEUE = "/broker/queue/invoices/billing"
WORKER = "web-3.example.org-4711-9f2c"
REASON = 'TimeoutError: <b>bank</b>\n  File "shop/tasks.py", line 17, in charge'


def test_a_job_is_followed_from_the_list_of_queues_to_its_page(browser, node, tmp_path):
    def snap(name):
        browser.screenshot(Path(os.environ.get("CONSOLE_SCREENSHOTS", tmp_path)) / f"{name}.png")

    node.produce("invoices", *[{"value": '{"total":17}', "partition": 0, "headers": {"trace": "a1b2"}}] * 5)
    receipts = [job["receipt"] for job in node.call("POST", f"{QUEUE}/receive?limit=4&worker=first")["messages"]]
    node.call("POST", f"{QUEUE}/nack", {"receipts": receipts[:2], "reason": REASON, "delay_ms": 0})
    node.call("POST", f"{QUEUE}/ack", {"receipts": receipts[2:]})
    node.call("POST", f"{QUEUE}/receive?limit=1&worker={WORKER}&lease_ms=600000")
    node.call("POST", "/broker/retention", {"topic": "invoices", "ttl_ms": 1, "keep_unfinished": True})
    browser.send("Emulation.setDeviceMetricsOverride", width=1280, height=1300, deviceScaleFactor=1, mobile=False)
    sign_in(browser, node)

    go(browser, "#/queues")
    browser.see("marked as retaining")
    assert not browser.evaluate("!!document.querySelector('main .notice')")

    browser.click("a", "billing")
    for text in ("Acknowledged\n2\nFailed attempts\n2", "Running for", WORKER, "TimeoutError"):
        browser.see(text)
    browser.until("!!document.querySelector('.chart .line-1')?.getAttribute('d')")
    snap("busy-queue")

    browser.click("a", "0 : 0")
    for text in ("Why attempt 1 failed", REASON, "Attempts\n2", WORKER, "a1b2", '"total": 17'):
        browser.see(text)
    snap("job")

    browser.click("a", "billing")
    browser.click("button", "Delete queue")
    browser.see("2 workers used it")
    browser.type("billing")
    browser.click("dialog button", "Delete")
    browser.see("Queue deleted, but")
    assert node.call("GET", "/broker/queues?topic=invoices")["queues"] == []
