"""The members of a consumer group in the console, and the warning of a reset."""

import pytest

from ayder.client import Client
from tests.system.console.chromium import CHROMIUM
from tests.system.console.helpers import go, rows, sign_in

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("console in a browser"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path (Debian: apt install chromium)"),
]


def test_members_are_listed_with_their_partitions_until_they_leave(browser, node):
    for name, partitions in (("crates", 3), ("pallets", 1)):
        node.call("POST", "/broker/topics", {"name": name, "partitions": partitions})
        node.call("POST", "/broker/commit", {"topic": name, "group": "loading", "partition": 0, "next_offset": 0})
    sign_in(browser, node)
    go(browser, "#/groups/loading")
    browser.see("No running consumer shares")

    names = ("dock-1", "dock-2")
    for name in names:
        node.call("PUT", f"/broker/groups/loading/members/{name}", {"topics": "crates,pallets"})
    browser.see("dock-2")
    assert rows(browser, ".members") == [
        {"Member": "dock-1", "Partitions": "crates: 0, 1, 2\npallets: 0"},
        {"Member": "dock-2", "Partitions": "none"},
    ]

    for name in names:
        node.call("DELETE", f"/broker/groups/loading/members/{name}")
    browser.see("No running consumer shares")


@pytest.mark.parametrize("to", ["earliest", "offset"])
def test_a_reset_warns_of_a_consumer_that_does_not_share(browser, node, to):
    name = f"rewound-to-{to}"
    node.produce(name, {"value": "tea"})
    with Client(node.url, token="dev") as client:
        client.group(name).consume(name, lambda _record: None, follow=False)

    sign_in(browser, node)
    go(browser, f"#/groups/{name}")
    browser.click("summary", "Reset offsets")
    browser.choose("Reset to", to)
    browser.click("form button", "Reset")
    browser.see("Consumers that share follow the reset.")
    browser.click("dialog button", "Reset")
    assert "without sharing" in browser.until("document.querySelector('form .notice')?.innerText")


def test_a_reset_is_not_offered_before_the_groups_topics_have_loaded(browser, node):
    node.produce("kettles", {"value": "tea"})
    node.call("POST", "/broker/commit", {"topic": "kettles", "group": "boiling", "partition": 0, "next_offset": 0})
    sign_in(browser, node)
    browser.evaluate("""{
        const [send, released] = [fetch, new Promise((resolve) => (window.release = resolve))];
        window.fetch = (...request) => released.then(() => send(...request));
        null;
    }""")
    go(browser, "#/groups/boiling")
    browser.see("Delete group")
    assert "Reset offsets" not in browser.text()
    browser.evaluate("release()")
    browser.see("Reset offsets")


def test_a_groups_dead_letter_is_listed_and_redriven(browser, node):
    node.produce("appraisals", {"value": "vase", "partition": 0})
    node.call("PUT", "/broker/groups/appraising/topics/appraisals", {"dead_letter": "appraisals.dead"})
    failure = {"attempts": 3, "reason": "KeyError: price"}
    commit = {"topic": "appraisals", "group": "appraising", "partition": 0, "offset": 0, "dead_letter": failure}
    node.call("POST", "/broker/transaction", {"operations": [{"commit": commit}]})

    sign_in(browser, node)
    browser.click("nav a", "Queues")
    browser.click("td a", "appraising")
    browser.see("counted by the group's consumers")
    browser.click(".tabs a", "Dead letters")
    browser.see("KeyError: price")
    browser.fill("Reason prefix", "KeyError")
    browser.click("form button", "Redrive")
    browser.click("dialog button", "Redrive")
    browser.see("1 record sent back to the queue.")
