"""The console runs one-line queries, and warns when a result is incomplete."""

from __future__ import annotations

import json

import pytest

from tests.system.console.chromium import CHROMIUM, Browser
from tests.system.console.helpers import Node, go, sign_in

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("console in a browser"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path (Debian: apt install chromium)"),
]


def test_one_line_queries_and_incomplete_results(browser: Browser, node: Node) -> None:
    def run(query: str, expected: str) -> None:
        browser.fill("Query", query)
        browser.press("Enter", control=True)
        browser.see(expected)

    node.produce("trips", *({"json": {"city": f"city-{n}", "km": n}} for n in range(300)))
    sign_in(browser, node)
    go(browser, "#/query?topic=trips")
    browser.until("document.querySelector('textarea')?.value.includes('trips')")
    run("trips group by city select sum(km) as total order by total desc limit 1", "1 row from 300 records")
    assert "city-299" in browser.text() and "Incomplete" not in browser.text()
    run(json.dumps({"source": {"topic": "trips", "limit": 5}, "aggregate": {"group_by": ["city"]}}), "Incomplete result")
    browser.until("document.querySelector('.notice.failed[role=alert]').textContent.includes('source.limit')")
    run("trips window day select max(kms)", "did you mean km?")

    browser.click("summary", "Run continuously")
    browser.fill("Name", "longest")
    browser.fill("Output KV namespace", "longest")
    browser.press("Enter")
    browser.see("Dry run output")
