"""The console shows who runs a queue's jobs, has a page with actions for each job, and deletes a queue."""

import os
import re
from pathlib import Path

import pytest

from ayder.cli.commands.local import manual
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
    since = "since restart or failover"
    for text in (f"Acknowledged {since}\n2\nFailed attempts {since}\n2", "Running for", WORKER, "TimeoutError"):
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
    browser.see("billing is in use")
    assert node.call("GET", "/broker/queues?topic=invoices")["queues"]
    browser.click("dialog button", "Delete anyway")
    browser.see("billing was deleted, but")
    assert node.call("GET", "/broker/queues?topic=invoices")["queues"] == []


def test_limits_and_a_filter_are_set_and_shown(browser, node, tmp_path):
    queue = "/broker/queue/partner-calls/caller"

    def fill(label, text):
        field = f"[...document.querySelectorAll('label.field')].find((item) => item.firstChild.textContent === {label!r})"
        browser.evaluate(f"{field}.querySelector('input').value = {text!r}")

    node.produce("partner-calls", *[{"key": "eu.ann", "value": "job", "partition": 0}] * 5)
    node.call("PUT", f"{queue}/limits", {"rate": 100})
    browser.send("Emulation.setDeviceMetricsOverride", width=1280, height=1700, deviceScaleFactor=1, mobile=False)
    sign_in(browser, node)
    go(browser, "#/queues/partner-calls/caller")
    browser.see("100 per 1 s")

    browser.click("summary", "Limits")
    fill("Concurrency", "1")
    fill("Period (seconds)", "60")
    browser.click("button", "Save limits")
    browser.see("Limits saved")
    assert node.call("GET", queue)["limits"] == {"concurrency": 1, "rate": 100, "period_ms": 60_000, "burst": 1}

    browser.click("summary", "Filter")
    fill("Key prefix", "eu.")
    browser.click("button", "Save filter")
    browser.click("dialog button", "Save filter")
    browser.see("Key prefix filter\neu.")
    node.call("POST", f"{queue}/receive?lease_ms=600000")
    browser.see("1 reached")
    browser.screenshot(Path(os.environ.get("CONSOLE_SCREENSHOTS", tmp_path)) / "limited-queue.png")

    go(browser, "#/queues")
    browser.see("caller limited")


def test_a_job_is_run_cancelled_and_redriven_on_its_page(browser, node, tmp_path):
    queue = "/broker/queue/chores/runner"

    def snap(name):
        browser.screenshot(Path(os.environ.get("CONSOLE_SCREENSHOTS", tmp_path)) / f"{name}.png")

    def open_job(offset, state, buttons):
        go(browser, f"#/queues/chores/runner/0/{offset}")
        browser.see(f"Job 0 : {offset}")
        browser.see(f"State\n{state}")
        assert browser.evaluate("[...document.querySelectorAll('.title button')].map((one) => one.innerText)") == buttons

    values = [
        '{"task":"shop.jobs.charge","args":[17]}',
        '{"args":[], "task": "shop.jobs.<b>last</b>"}',
        '{ "task" : "shop.jobs.long", "args": ["%s"]}' % ("x" * 300),
        '{"task":7}',
        '{"args":{"task":"nested"}}',
        "null",
    ]
    node.produce("chores", *[{"value": value, "partition": 0} for value in values])
    node.call("PUT", queue, {"dead_letter": "chores.dead"})
    dead, retrying, _leased = [
        job["receipt"] for job in node.call("POST", f"{queue}/receive?limit=3&lease_ms=600000")["messages"]
    ]
    node.call("POST", f"{queue}/dead-letter", {"receipts": [dead], "reason": "no card"})
    node.call("POST", f"{queue}/nack", {"receipts": [retrying], "delay_ms": 600_000})
    node.call("POST", f"{queue}/hold", {"for_ms": 600_000})
    browser.send("Emulation.setDeviceMetricsOverride", width=1280, height=1100, deviceScaleFactor=1, mobile=False)
    sign_in(browser, node)

    go(browser, "#/queues")
    browser.see("runner held")
    browser.click("a", "runner")
    browser.see("This queue is held")
    browser.see("0 : 5")
    names = browser.evaluate("[...document.querySelectorAll('.badge.task')].map((one) => one.innerText)")
    assert names == ["shop.jobs.<b>last</b>", "shop.jobs.long"]
    snap("held-queue")
    browser.click("button", "Resume")
    browser.until("!document.body.innerText.includes('This queue is held')")
    assert node.call("GET", queue)["held_ms"] == 0

    open_job(2, "leased", [])
    open_job(3, "waiting", ["Cancel job"])
    open_job(1, "retrying", ["Run now", "Cancel job"])
    snap("retrying-job")
    browser.click("button", "Run now")
    browser.see("1 job now due")
    assert node.call("GET", f"{queue}/jobs/0/1")["ends_in_ms"] == 0
    browser.click("button", "Cancel job")
    browser.click("dialog button", "Cancel job")
    browser.see("State\nfinished")

    open_job(0, "dead", ["Redrive", "Discard"])
    browser.see("Task\nshop.jobs.charge")
    browser.click("button", "Redrive")
    browser.see("1 job sent back to the queue")
    assert node.call("GET", f"{queue}/jobs/0/6")["preview"] == values[0]


def test_the_manual_view_names_pages_that_exist(browser, node, tmp_path):
    sign_in(browser, node)
    browser.click("nav a", "Manual")
    browser.see("ayder docs --search")
    pages = re.findall(r"ayder docs (\w+/\S+)", browser.text())
    assert pages
    assert set(pages) <= manual.files().keys()
    assert browser.evaluate("fetch(document.querySelector('main a').href).then((response) => response.ok)")
    browser.screenshot(Path(os.environ.get("CONSOLE_SCREENSHOTS", tmp_path)) / "manual.png")
