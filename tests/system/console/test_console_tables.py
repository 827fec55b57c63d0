"""The console creates a table of each key's latest record, and a query with options for wrong clocks."""

import pytest

from tests.system.console.chromium import CHROMIUM, Browser
from tests.system.console.helpers import Node, go, sign_in

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("console in a browser"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path (Debian: apt install chromium)"),
]


def test_a_table_is_created_and_shown(browser: Browser, node: Node) -> None:
    tombstone = {"key": "bob", "value": "", "headers": {"ayder-tombstone": "1"}}
    node.produce("people", {"key": "bob", "value": "Lima"}, tombstone, {"key": "ann", "value": "Rome"}, {"value": "no key"})
    sign_in(browser, node)
    go(browser, "#/streams")
    browser.click("summary", "New table")
    browser.fill("Topic", "people")
    browser.press("Enter")
    browser.see("The latest record of each key")
    browser.see("Key missing or too long")

    go(browser, "#/keys/people")
    browser.see("ann")
    assert "bob" not in browser.text()


def test_a_query_is_created_with_a_limit_on_future_times_and_a_late_topic(browser: Browser, node: Node) -> None:
    node.produce("gauges", {"value": '{"at":1}'})
    sign_in(browser, node)
    go(browser, "#/query?topic=gauges")
    browser.until("document.querySelector('textarea')?.value.includes('gauges')")
    browser.fill("Query", "gauges window 1m on at")
    browser.click("summary", "Run continuously")
    browser.fill("Output topic", "gauges.minutes")
    browser.fill("Topic for late records", "gauges.late")
    browser.fill("Maximum time ahead (ms)", "0")
    browser.click("label.switch", "Let future times close windows")
    browser.click("label.switch", "Dry run")
    browser.fill("Name", "minutes")
    browser.press("Enter")
    browser.see("Times that close no window")
    definition = node.call("GET", "/streams/minutes")["definition"]
    assert (definition["max_ahead_ms"], definition["future_times"], definition["into"]["late"]) == (0, True, "gauges.late")
