"""Browser tests of everyday console use, against a real node."""

from __future__ import annotations

import base64
import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.waiting import HANG_S
from tests.system.cluster.local import Cluster
from tests.system.console.chromium import CHROMIUM, Browser
from tests.system.console.helpers import Node, go, sign_in

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("console in a browser"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path (Debian: apt install chromium)"),
]
MARKUP = "<img src=x onerror=\"document.title='markup'\"><b>not bold</b>"


def test_a_topic_can_be_created_produced_to_resized_and_deleted(browser: Browser, node: Node) -> None:
    browser.open(node.url + "/")
    browser.fill("Token", "wrong")
    browser.press("Enter")
    browser.see("Invalid token")
    browser.fill("Token", "dev")
    browser.press("Enter")
    browser.see("Records per second")
    browser.see("ready")

    browser.click("nav a", "Topics")
    browser.click("summary", "New topic")
    browser.fill("Name", "orders")
    browser.fill("Partitions", "2")
    browser.press("Enter")
    browser.see("Created orders with 2 partitions.")

    browser.click(".tabs a", "Produce")
    browser.fill("Value", MARKUP)
    browser.fill("Key", "<i>alice</i>")
    browser.fill("Headers", "source: <u>web</u>")
    browser.fill("Partition", "1")
    browser.press("Enter")
    browser.see("partition 1, offset 0")
    browser.click(".notice a", "partition 1, offset 0")
    browser.click("details.record summary", "alice")
    browser.see("<u>web</u>")
    assert browser.evaluate("document.querySelector('.value').textContent") == MARKUP
    assert browser.evaluate("document.querySelectorAll('main img, main b, main i, main u').length") == 0
    assert browser.evaluate("document.title") == "orders · ayder"

    browser.click(".tabs a", "Settings")
    browser.fill("Number of partitions", "3")
    browser.press("Enter")
    browser.see("orders now has 3 partitions, but records with a key may now go")
    browser.click("button", "Delete topic")
    browser.until("document.querySelector('dialog button.danger').disabled")
    browser.type("orders")
    browser.press("Enter")
    browser.see("orders was deleted.")
    browser.until("document.querySelector('h1').textContent === 'Topics'")
    assert "orders" not in [one["topic"] for one in node.call("GET", "/broker/topics")["topics"]]
    visited = browser.evaluate("[location.href, ...performance.getEntriesByType('resource').map((one) => one.name)].join(' ')")
    assert "/broker/topics" in visited
    assert not re.search(r"\bdev\b", visited), "the token must never appear in a URL"


def test_records_are_merged_by_timestamp_and_tailed_live(browser: Browser, node: Node) -> None:
    node.call("POST", "/broker/topics", {"name": "merged", "partitions": 3})
    node.produce(
        "merged", *({"value": f"v{n}", "partition": n * n % 3, "timestamp_ms": 1_700_000_000_000 + n} for n in range(120))
    )
    sign_in(browser, node)
    shown = "[...document.querySelectorAll('.record .preview')].map((one) => one.textContent)"
    for address, order in (("#/topics/merged", range(119, -1, -1)), ("#/topics/merged?from=earliest", range(120))):
        go(browser, address)
        browser.until(f"{shown}.length === 50 && {shown}[0] === 'v{order[0]}'")
        browser.click("button", "Load more")
        browser.until(f"{shown}.length === 100")
        browser.click("button", "Load more")
        browser.until(f"{shown}.length === 120")
        assert browser.evaluate(shown) == [f"v{n}" for n in order]

    go(browser, "#/topics/merged?contains=V77")
    browser.until(f"{shown}.join() === 'v77'")
    go(browser, "#/topics/merged?live=1")
    browser.see("Live: 50 records shown.")
    node.produce(
        "merged", {"value_b64": "AP8gYXlkZXI=", "key": "bytes"}, {"json": {"id": 9007199254740993, "sum": 12.50, "of": []}}
    )
    browser.until(f"{shown}.length === 52")
    browser.click("details.record summary", "bytes")
    browser.see("00 ff 20 61 79 64 65 72")
    browser.see(". ayder")
    browser.click("details.record summary", "9007199254740993")
    browser.see('{\n  "id": 9007199254740993,\n  "sum": 12.5,\n  "of": []\n}')


def test_kv_edits_use_compare_and_set(browser: Browser, node: Node) -> None:
    node.call("PUT", "/kv/app/limits%2Fdaily", b"10")
    first = node.call("GET", "/kv/app/limits/daily")["cas"]
    sign_in(browser, node)
    browser.click("nav a", "KV store")
    browser.click("td a", "app")
    browser.click("td a", "limits/daily")
    browser.fill("Value", "11")
    browser.click("button", "Save")
    browser.see("limits/daily was saved.")
    browser.see(f"Version\n{first + 1}")
    assert node.call("GET", "/kv/app/limits/daily") == {"value": "MTE=", "cas": first + 1}
    browser.fill("Value", "13")
    node.call("PUT", "/kv/app/limits%2Fdaily", b"12")
    browser.click("button", "Save")
    browser.see("Value is now:\n\n12")
    browser.click("dialog button", "Cancel")
    assert node.call("GET", "/kv/app/limits/daily") == {"value": "MTI=", "cas": first + 2}
    assert browser.evaluate("document.querySelector('textarea').value") == "13"
    browser.click("button", "Save")
    browser.click("dialog button", "Overwrite")
    browser.see(f"Version\n{first + 3}")
    assert node.call("GET", "/kv/app/limits/daily")["value"] == "MTM="
    browser.click("button", "Delete key")
    browser.press("Escape")
    browser.click("button", "Delete key")
    browser.click("dialog button", "Delete key")
    browser.see("No keys found.")


def test_the_editor_preserves_unedited_bytes(browser: Browser, node: Node) -> None:
    """A text area converts line endings to LF, and a decoder drops the byte-order mark by default."""
    saved = b"\xef\xbb\xbf[limits]\r\ndaily = 10\r\nweekly = 70\r\n"
    node.call("PUT", "/kv/editor/settings", saved)
    sign_in(browser, node)
    go(browser, "#/keys/editor/settings")
    field = "document.querySelector('textarea')"
    browser.until(f"{field}?.value.includes('weekly = 70')")
    browser.evaluate(f"{field}.value = {field}.value.replace('10', '11\\nhourly = 1')")
    browser.click("button", "Save")
    browser.see("settings was saved.")
    assert base64.b64decode(node.call("GET", "/kv/editor/settings")["value"]) == saved.replace(b"10", b"11\r\nhourly = 1")


def test_a_query_runs_once_and_continuously(browser: Browser, node: Node) -> None:
    node.produce("sales", *({"json": {"item": item, "n": n}, "partition": 0} for n, item in enumerate(("tea", "milk", "tea"))))
    node.call("POST", "/broker/commit", {"topic": "sales", "group": "billing", "partition": 0, "offset": 0})
    sign_in(browser, node)
    browser.click("nav a", "Groups")
    browser.click("td a", "billing")
    browser.see("Next offset")
    go(browser, "#/query?topic=sales")
    browser.until("document.querySelector('textarea')?.value.includes('sales')")
    browser.press("Enter", control=True)
    browser.see("3 rows from 3 records")
    aggregate = {"group_by": ["item"], "measures": [{"op": "sum", "field": "n", "as": "total"}]}
    browser.fill("Query", json.dumps({"source": {"topic": "sales", "partitions": "all"}, "aggregate": aggregate}))
    browser.click("summary", "Run continuously")
    browser.fill("Name", "by-item")
    browser.fill("Output KV namespace", "items")
    browser.click("label.switch", "Dry run")
    browser.press("Enter")
    browser.see("by-item was started.")
    browser.click("button", "Pause")
    browser.see("paused")
    assert node.call("GET", "/streams/by-item")["state"] == "paused"
    browser.click("button", "Resume")
    browser.see("running")


def test_a_missing_scope_is_reported_and_other_views_still_work(browser: Browser, node: Node) -> None:
    node.produce("public", {"value": "for readers"})
    node.produce("secrets", {"value": "for others"})
    sign_in(browser, node, "reader")
    for view, scope in (("Cluster", "admin"), ("KV store", "kv")):
        browser.click("nav a", view)
        browser.see("Permission denied")
        browser.see(f"This token lacks the scope '{scope}'.")
    browser.click("nav a", "Topics")
    browser.click("td a", "public")
    browser.see("for readers")
    assert "secrets" not in browser.text()
    browser.click("button", "Sign out")
    browser.see("Token")
    assert browser.evaluate("sessionStorage.length") == 0


def test_a_team_manages_only_the_topics_that_match_its_scope(browser: Browser, node: Node) -> None:
    sign_in(browser, node, "team")
    browser.click("nav a", "Topics")
    browser.click("summary", "New topic")
    browser.fill("Name", "foreign")
    browser.press("Enter")
    browser.see("This token lacks the scope 'admin:foreign'.")
    browser.fill("Name", "team-events")
    browser.press("Enter")
    browser.see("Created team-events")

    browser.click(".tabs a", "Settings")
    browser.fill("Retention (hours)", "1")
    browser.press("Enter")
    browser.click("dialog button", "Set retention")
    browser.see("Retention updated.")
    browser.click("button", "Delete topic")
    browser.until("document.querySelector('dialog button.danger')?.disabled")
    browser.type("team-events")
    browser.press("Enter")
    browser.see("team-events was deleted.")


def test_the_curl_command_repeats_the_request(browser: Browser, node: Node) -> None:
    node.call("POST", "/broker/topics", {"name": "shell", "partitions": 1})
    sign_in(browser, node)
    go(browser, "#/topics/shell/produce")
    browser.fill("Value", "it's $HOME\n\\n")
    browser.fill("Key", "ключ")
    browser.click("button", "Produce")
    browser.click("summary", "Show curl command")
    command = browser.evaluate("document.querySelector('.notice pre').textContent")
    subprocess.run(
        ["sh", "-c", f"{command} --fail"], env=os.environ | {"TOKEN": "dev"}, check=True, timeout=HANG_S, capture_output=True
    )
    first, second = node.call("GET", "/broker/topics/shell/0/records")["messages"]
    assert first["value"] == second["value"] == "it's $HOME\n\\n"
    assert first["key"] == second["key"] == "ключ"


def test_a_followers_console_can_write_and_transfer_leadership(browser: Browser, tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        cluster.wait_founded()
        follower = next(name for name in cluster.names if name != leader)
        node = Node(f"http://127.0.0.1:{cluster.client_ports[follower]}")
        sign_in(browser, node)
        browser.see(f"{follower} · follower")
        browser.click("nav a", "Topics")
        browser.click("summary", "New topic")
        browser.fill("Name", "orders")
        browser.press("Enter")
        browser.see("Created orders with 8 partitions.")
        browser.click(".tabs a", "Produce")
        browser.fill("Value", "through a follower")
        browser.click("button", "Produce")
        browser.click(".notice a", "offset 0")
        browser.see("through a follower")
        browser.click("nav a", "Cluster")
        browser.see("Lag is the number of log entries")
        row = f"[...document.querySelectorAll('tbody tr')].find((one) => one.innerText.startsWith('{follower}'))"
        peer_row = row.replace(follower, leader)
        browser.until(f"{peer_row}?.innerText.match(/[0-9] (µs|ms|s)\\b/g)?.length === 2")  # its round trip and sync time
        browser.until(f"{row}?.querySelector('button') && ({row}.id = 'mine')")
        browser.click("#mine button", "Transfer leadership")
        before_transfer = len(browser.errors)
        browser.click("dialog button", "Transfer")
        browser.see(f"{follower} is now the leader in term")
        browser.until(f"{row}.innerText.includes('leader')")
        browser.see(f"{follower} · leader")
        assert cluster.wait_leader() == follower
        browser.open("about:blank")  # or the page would poll a node that has stopped
        # The page keeps polling during the transfer, when there is briefly no leader.
        browser.errors[before_transfer:] = [error for error in browser.errors[before_transfer:] if "status of 503" not in error]


def test_rates_and_quantiles_match_prometheus(browser: Browser, node: Node) -> None:
    sign_in(browser, node)
    computed = browser.evaluate("""(async () => {
      const { Reading } = await import("./cluster/metrics.js");
      const text = (a, b, fast, slow) => `# HELP x y
    x_total{topic="a\\\\"}"} ${a}
    x_total{topic="b"} ${b}
    d_bucket{le="0.1"} ${fast}
    d_bucket{le="0.2"} ${fast + slow}
    d_bucket{le="+Inf"} ${fast + slow}`.replace(/^ +/gm, "");
      const before = new Reading({ metrics: text(100, 50, 10, 10) });
      before.time -= 2000;
      const now = new Reading({ metrics: text(140, 6, 10, 20) }, before);
      now.seconds = 2;
      const topic = 'a"}';
      const rates = [now.rate("x_total"), now.rate("x_total", { topic }), before.rate("x_total")];
      return [now.value("x_total"), ...rates, now.quantile("d", 0.5)];
    })()""")
    assert computed == [146, (40 + 6) / 2, 20, None, pytest.approx(0.15)]  # counter b was reset, so it grew by 6


def test_polling_reports_errors_and_ends_at_one_that_is_permanent(browser: Browser, node: Node) -> None:
    sign_in(browser, node)
    result = browser.evaluate("""(async () => {
      const { ApiError } = await import("./shared/api.js");
      const { onPollingChange, poll, pollingProblems } = await import("./shared/polling.js");
      const [leave, reports] = [new AbortController(), []];
      const answers = [null, 503, 0, 404, null, null, 403, 500];
      await new Promise((resolve) => {
        onPollingChange(() => {
          const problem = pollingProblems().find(({ error }) => error?.message === "no");
          reports.push(problem?.error.status ?? null);
          if (problem && !problem.isRetrying) resolve();
        }, leave.signal);
        poll(0, leave.signal, async () => {
          const status = answers.shift();
          if (status !== null) throw new ApiError(status, { message: "no" });
        });
      });
      leave.abort();
      const changes = reports.filter((status, at) => status !== (reports[at - 1] ?? null));
      return [changes.slice(0, 5), answers];
    })()""")
    assert result == [[503, 0, 404, None, 403], [500]]


def test_polling_pauses_while_the_tab_is_hidden(browser: Browser, node: Node) -> None:
    sign_in(browser, node)
    steps_while_hidden = browser.evaluate("""(async () => {
      const { repeat } = await import("./shared/polling.js");
      const turn = () => new Promise((resolve) => setTimeout(resolve));
      let [hidden, steps] = [true, 0];
      Object.defineProperty(document, "hidden", { get: () => hidden });
      const leave = new AbortController();
      const running = repeat(0, leave.signal, async () => { steps += 1; });
      for (let turns = 0; turns < 10; turns += 1) await turn();
      const whileHidden = steps;
      hidden = false;
      document.dispatchEvent(new Event("visibilitychange"));
      while (steps < 3) await turn();
      leave.abort();
      await running;
      return whileHidden;
    })()""")
    assert steps_while_hidden == 1
