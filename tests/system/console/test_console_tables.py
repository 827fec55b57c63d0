"""The console creates a table of each key's latest record, and shows its progress and rows."""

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
