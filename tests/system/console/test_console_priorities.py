"""A topic with priorities in the console."""

from __future__ import annotations

import pytest

from tests.system.console.chromium import CHROMIUM, Browser
from tests.system.console.helpers import Node, sign_in

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("console in a browser"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path (Debian: apt install chromium)"),
]


def test_a_topic_with_priorities_can_be_created_produced_to_and_scheduled(browser: Browser, node: Node) -> None:
    sign_in(browser, node)
    browser.click("nav a", "Topics")
    browser.click("summary", "New topic")
    browser.fill("Name", "notices")
    browser.fill("Priorities", "3")
    browser.press("Enter")
    browser.see("Created notices with 3 priorities.")

    browser.click(".tabs a", "Produce")
    browser.fill("Value", "password reset")
    browser.fill("Priority", "2")
    browser.press("Enter")
    browser.see("priority 2, offset 0")

    browser.click(".tabs a", "Settings")
    browser.see("Their number cannot be changed.")

    browser.click("nav a", "Schedules")
    browser.click("summary", "New schedule")
    browser.fill("Name", "digest")
    browser.fill("Topic", "notices")
    browser.fill("Priority", "1")
    browser.press("Enter")
    browser.see("notices, priority 1")
    assert node.call("GET", "/schedules/digest")["priority"] == 1

    browser.click("nav a", "Topics")
    browser.until("document.querySelector('tbody .badge')?.textContent === 'priorities'")
