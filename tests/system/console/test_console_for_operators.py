"""Browser tests of the console's operational features: health, charts and administrative actions."""

from __future__ import annotations

import json
import urllib.error
from pathlib import Path

import pytest

from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster
from tests.system.console.chromium import CHROMIUM, Browser
from tests.system.console.helpers import Node, go, sign_in

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("console for operators"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path (Debian: apt install chromium)"),
]
COLOUR = "getComputedStyle(document.querySelector('header')).borderTopColor"


def names(browser: Browser) -> list[str]:
    """Return the text of the table's first column."""
    return browser.evaluate("[...document.querySelectorAll('tbody tr')].map((one) => one.cells[0].innerText)")  # type: ignore[no-any-return]


def test_an_unreachable_node_is_reported_on_every_page(browser: Browser, tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        cluster.wait_founded()
        witness, other = (name for name in cluster.names if name != leader)
        sign_in(browser, Node(f"http://127.0.0.1:{cluster.client_ports[witness]}"))
        browser.see("All 3 nodes are healthy")
        good = browser.until(f"document.body.dataset.health === 'good' && {COLOUR}")
        cluster.kill(other)
        browser.see(f"{other} is unreachable")
        browser.see("2 of 3 voters healthy: the loss of one voter would stop writes.")
        assert browser.evaluate(COLOUR) != good
        go(browser, "#/topics")
        browser.until(f"document.querySelector('header').innerText.includes('{other} is unreachable')")
        cluster.start(other)
        browser.until(f"document.body.dataset.health === 'good' && {COLOUR} === '{good}'")

        go(browser, "#/overview")
        cluster.kill(leader)  # a follower's console queries the leader, and must not hang when it is down
        browser.see(f"{leader} is unreachable")
        browser.until(f"document.querySelector('.node.bad')?.innerText.startsWith('{leader}')")
        cluster.start(leader)
        browser.see("All 3 nodes are healthy")
        browser.open("about:blank")
        browser.errors.clear()  # requests failed while there was no leader


def test_charts_start_with_the_nodes_history(browser: Browser, node: Node) -> None:
    sign_in(browser, node)
    kept = """(async () => {
      const { fetchHistory } = await import("./shared/api.js");
      return (await fetchHistory(new AbortController().signal)).figures.time_ms.length;
    })()"""
    browser.until(f"{kept}.then((intervals) => intervals > 1)")
    browser.open(node.url + "/console/")
    browser.until("!!document.querySelector('nav')")
    points = browser.evaluate("""(async () => {
      const { Monitor } = await import("./cluster/metrics.js");
      const [monitor, leave] = [new Monitor(), new AbortController()];
      const first = new Promise((resolve) => monitor.addEventListener("reading", () => monitor.history.length > 1 && resolve()));
      monitor.run(leave.signal).catch(() => {});
      await first;
      leave.abort();
      return monitor.history.map((point) => Date.now() - point.time);
    })()""")
    assert len(points) > 1 and points == sorted(points, reverse=True)
    assert 0 <= points[-1] < 30_000
    browser.until("document.querySelector('path.line-0')?.getAttribute('d').includes('L')")


def test_an_hour_of_history_is_drawn_as_unbroken_lines(browser: Browser, node: Node) -> None:
    sign_in(browser, node)
    lines = "[...document.querySelectorAll('path.line-0')].map((path) => path.getAttribute('d'))"
    browser.until(f"{lines}.length === 6 && {lines}.every((line) => line.split('L').length > 110)")


def test_a_group_can_be_opened_from_its_topic_reset_and_deleted(browser: Browser, node: Node) -> None:
    node.call("POST", "/broker/topics", {"name": "parcels", "partitions": 2})
    node.produce("parcels", *({"value": f"{n}", "partition": n % 2, "timestamp_ms": 1_700_000_000_000} for n in range(20)))
    node.call("POST", "/broker/commit", {"topic": "parcels", "group": "vans", "partition": 0, "offset": 9})
    node.call("POST", "/broker/commit", {"topic": "parcels", "group": "vans", "partition": 1, "offset": 9})

    def offsets() -> list[int | None]:
        return [one["committed_offset"] for one in node.call("GET", "/broker/groups/vans")["partitions"]]

    sign_in(browser, node)
    go(browser, "#/topics/parcels/groups")
    browser.click("td a", "vans")
    browser.click("summary", "Reset offsets")
    for partition, to, value, expected in (
        ("1", "offset", "4", [9, 3]),
        ("", "offset", "7", [6, 6]),
        ("", "earliest", "", [-1, -1]),
    ):
        browser.fill("Partition", partition)
        browser.evaluate(
            "(() => { const to = [...document.querySelectorAll('select')].at(-1);"
            f" to.value = '{to}'; to.dispatchEvent(new Event('change')); }})()"
        )
        if value:
            browser.fill("Offset", value)
        browser.click("form button", "Reset")
        browser.click("dialog button", "Reset")
        browser.until("!document.querySelector('dialog') && !document.querySelector('form .primary').disabled")
        assert [-1 if one is None else one for one in offsets()] == expected
    browser.click("button", "Delete group")
    browser.type("vans")
    browser.press("Enter")
    browser.see("vans was deleted.")
    with pytest.raises(urllib.error.HTTPError):
        offsets()


def test_topics_are_sorted_and_filtered(browser: Browser, node: Node) -> None:
    for name, records in (("sorted-a", 5), ("sorted-b", 50), ("sorted-c", 12)):
        node.produce(name, *({"value": "x", "partition": 0} for _ in range(records)))
    sign_in(browser, node)
    go(browser, "#/topics")
    browser.see("sorted-a")
    browser.press("/")
    browser.type("SORTED-")
    browser.until("document.querySelectorAll('tbody tr').length === 3")
    assert names(browser) == ["sorted-a", "sorted-b", "sorted-c"]
    for order in (
        ["sorted-b", "sorted-c", "sorted-a"],
        ["sorted-a", "sorted-c", "sorted-b"],
        ["sorted-a", "sorted-b", "sorted-c"],
    ):
        browser.click("th button", "Records")
        assert names(browser) == order


def test_a_failed_query_clears_the_result_and_navigation_closes_dialogs(browser: Browser, node: Node) -> None:
    node.produce("asked", {"json": {"n": 77}, "partition": 0})
    sign_in(browser, node)
    go(browser, "#/query?topic=asked")
    browser.until("document.querySelector('textarea')?.value.includes('asked')")
    browser.press("Enter", control=True)
    browser.see("1 row from 1 record")
    browser.fill("Query", '{"source": {"topic": "asked"')
    browser.press("Enter", control=True)
    browser.see("The query is not JSON")
    assert "1 row from 1 record" not in browser.text()

    go(browser, "#/topics/asked/settings")
    browser.click("button", "Delete topic")
    browser.until("!!document.querySelector('dialog[open]')")
    go(browser, "#/topics")
    browser.until("!document.querySelector('dialog')")
    assert node.call("GET", "/broker/topics/asked")["ok"]


def test_records_can_be_downloaded(browser: Browser, node: Node, tmp_path: Path) -> None:
    node.produce("saved", *({"json": {"n": n}, "partition": 0, "key": "même"} for n in range(120)))
    browser.save_to(tmp_path)
    sign_in(browser, node)
    go(browser, "#/topics/saved?from=offset&offset=20")
    browser.see("50 records")
    browser.click("button", "Download")
    browser.see("100 records downloaded.")
    file = tmp_path / "saved.ndjson"
    wait_for(lambda: file.exists() and file.stat().st_size, "the file was not saved")
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    assert [one["offset"] for one in lines] == list(range(20, 120))
    assert lines[0]["key"] == "même" and json.loads(lines[0]["value"]) == {"n": 20}


def test_a_schema_is_checked_and_registered(browser: Browser, node: Node) -> None:
    sign_in(browser, node)
    go(browser, "#/schemas")
    browser.click("summary", "New schema")
    browser.fill("Name", "parcel")
    browser.fill("Schema", '{"type":"record","name":"Parcel","fields":[{"name":"id","type":"long"}]}')
    browser.click("button", "Register")
    browser.see("Registered parcel version 1.")
    browser.click("summary", "New version")
    browser.fill("Schema", '{"type":"record","name":"Parcel","fields":[{"name":"id","type":"string"}]}')
    browser.click("button", "Check")
    browser.see("The schema is incompatible:")
    browser.fill("Schema", '{"type":"record","name":"Parcel","fields":[]}')
    browser.click("button", "Register")
    browser.see("Registered parcel version 2.")
    browser.click(".tabs a", "Version 1")
    browser.until("document.querySelector('main pre.value')?.textContent.includes('long')")


def test_schema_validation_can_be_turned_on_and_off(browser: Browser, node: Node) -> None:
    schema = {"type": "record", "name": "Seat", "fields": [{"name": "row", "type": "long"}]}
    node.call("PUT", "/schemas/seat", {"type": "avro", "schema": json.dumps(schema)})
    node.produce("seats", {"json": {"row": 1}, "partition": 0})
    sign_in(browser, node)
    go(browser, "#/topics/seats/settings")
    for name, expected, status in (
        ("seat", "Values are now validated against seat.", 422),
        ("", "Schema validation is off.", 200),
    ):
        browser.choose("Validate with", name)
        browser.click("button", "Set schema")
        browser.see(expected)
        try:
            node.produce("seats", {"json": {"row": "A"}, "partition": 0})
            found = 200
        except urllib.error.HTTPError as refused:
            found = refused.code
        assert found == status
        browser.until(f"!!document.querySelector('.properties a[href$=seat]') === {json.dumps(bool(name))}")


def test_dead_letters_can_be_redriven(browser: Browser, node: Node) -> None:
    queue = "/broker/queue/mails/mailer"
    node.produce("mails", *({"value": f"mail {n}", "partition": 0} for n in range(5)))
    held = node.call("POST", f"{queue}/receive?limit=3&lease_ms=600000")["messages"]
    node.call("PUT", queue, {"max_attempts": 1, "dead_letter": "mails.dead"})
    node.call("POST", f"{queue}/nack", {"receipts": [held[0]["receipt"]], "reason": "smtp down"})
    sign_in(browser, node)
    browser.click("nav a", "Queues")
    browser.click("td a", "mailer")
    browser.see("Leased\n2")
    browser.see("Total dead letters\n1")
    browser.until("document.querySelector('tbody')?.rows.length === 4")
    browser.click(".tabs a", "Dead letters")
    browser.see("smtp down")
    browser.fill("Reason prefix", "disk")
    browser.click("form button", "Redrive")
    browser.see("No dead letter matches")
    browser.fill("Reason prefix", "smtp")
    browser.click("form button", "Redrive")
    browser.click("dialog button", "Redrive")
    browser.see("1 record sent back to the queue.")
    browser.see("Waiting\n3")
    browser.see("Dead letters\n0")
    browser.see("No dead letters.")


def test_a_deleted_key_is_redriven_only_on_request(browser: Browser, node: Node) -> None:
    queue = "/broker/queue/people/index"
    update = {"key": "ann", "value": "Oslo"}
    node.produce("people", update, {**update, "headers": {"ayder-tombstone": "1"}})
    node.call("PUT", queue, {"order": "key", "max_attempts": 1, "dead_letter": "people.dead"})
    (held,) = node.call("POST", f"{queue}/receive?limit=1")["messages"]
    node.call("POST", f"{queue}/nack", {"receipts": [held["receipt"]]})
    sign_in(browser, node)
    browser.click("nav a", "Queues")
    browser.click("td a", "index")
    browser.click(".tabs a", "Dead letters")
    browser.click("form button", "Redrive")
    browser.click("dialog button", "Redrive")
    browser.see("0 records sent back to the queue. 1 record skipped.")
    browser.click("form label", "Include records whose key has since been deleted")
    browser.click("form button", "Redrive")
    browser.click("dialog button", "Redrive")
    browser.see("1 record sent back to the queue.")


def test_a_stuck_queue_is_shown_and_one_setting_is_changed(browser: Browser, node: Node) -> None:
    queue = "/broker/queue/poisoned/eater"
    node.produce("poisoned", {"value": "bad"})
    for _ in range(10):
        (held,) = node.call("POST", f"{queue}/receive")["messages"]
        node.call("POST", f"{queue}/nack", {"receipts": [held["receipt"]], "delay_ms": 0})
    sign_in(browser, node)
    browser.click("nav a", "Queues")
    browser.click(".notice a", "eater on poisoned")
    browser.see("This queue is stuck")
    browser.click("summary", "Settings")
    node.call("PATCH", queue, {"backoff_ms": [7]})
    browser.fill("Dead-letter topic", "poisoned.dead")
    browser.click("button", "Save settings")
    browser.click("dialog button", "Save anyway")
    browser.see("Settings saved.")
    assert [node.call("GET", queue)[name] for name in ("dead_letter", "backoff_ms")] == ["poisoned.dead", [7]]


def test_no_column_is_clipped_on_a_phone(browser: Browser, node: Node) -> None:
    node.produce("phone", {"json": {"a-long-field-name": "x" * 300, "n": 1}, "partition": 0, "key": "k" * 80})
    node.call("POST", "/broker/commit", {"topic": "phone", "group": "readers", "partition": 0, "offset": 0})
    node.call("PUT", "/kv/phone/key", b"x" * 500)
    node.call("POST", "/broker/queue/phone/callers/receive")
    browser.send("Emulation.setDeviceMetricsOverride", width=390, height=844, deviceScaleFactor=1, mobile=True)
    sign_in(browser, node)
    browser.see("Traffic on this node")
    for place, text in (
        ("overview", "The node is healthy"), ("topics", "phone"), ("topics/phone", "phone"),
        ("topics/phone/partitions", "First offset"),
        ("groups", "readers"), ("groups/readers", "Next offset"), ("queues", "callers"), ("queues/phone/callers", "Time left"),
        ("keys", "phone"), ("keys/phone", "Version"), ("cluster", "This is a standalone node"),
        ("schemas", "Schemas"), ("schedules", "Schedules"), ("query", "Query"),
    ):  # fmt: skip
        go(browser, f"#/{place}")
        browser.until(f"document.querySelector('main').innerText.includes({json.dumps(text)})")
        cut = browser.evaluate(
            "[document.documentElement, ...document.querySelectorAll('.table-frame, main td, nav')]"
            ".filter((one) => one.scrollWidth > one.clientWidth + 1 && getComputedStyle(one).display !== 'inline')"
            ".map((one) => `${one.tagName} ${one.className} ${one.innerText.slice(0, 40)}`)"
        )
        assert cut == [], place


def test_deleting_the_sqs_group_warns_about_its_queues(browser: Browser, node: Node) -> None:
    node.produce("mail", {"value": "x", "partition": 0})
    node.call("POST", "/broker/commit", {"topic": "mail", "group": "sqs", "partition": 0, "offset": 0})
    sign_in(browser, node)
    go(browser, "#/groups/sqs")
    browser.click("button", "Delete group")
    browser.see("Every SQS queue belongs to this group")


HOLD_QUEUE_LIST = """(() => {
  const held = new Promise((resolve) => { window.releaseQueueList = resolve; });
  const send = fetch;
  window.fetch = async (url, options) => {
    if (String(url).includes("/broker/queues")) await held;
    return send(url, options);
  };
})()"""


def test_deleting_a_shared_group_lists_its_queues(browser: Browser, node: Node) -> None:
    for topic, group in (("billing-jobs", "shared"), ("sales-jobs", "shared"), ("other-jobs", "apart")):
        node.produce(topic, {"value": "x", "partition": 0})
        node.call("PUT", f"/broker/queue/{topic}/{group}", {})
    node.call("POST", "/broker/commit", {"topic": "sales-jobs", "group": "shared", "partition": 0, "offset": 0})
    sign_in(browser, node)
    go(browser, "#/groups/shared")
    browser.click("button", "Delete group")
    browser.see("ayder queue rm TOPIC shared")
    listed = browser.evaluate("[...document.querySelectorAll('dialog li')].map((item) => item.innerText)")
    assert listed == ["billing-jobs", "sales-jobs"]

    browser.click("dialog button", "Cancel")
    browser.until("!document.querySelector('dialog')")
    browser.evaluate(HOLD_QUEUE_LIST)
    browser.click("button", "Delete group")
    browser.type("shared")
    browser.press("Enter", at_once=True)
    browser.until("!document.querySelector('dialog')")
    browser.evaluate("releaseQueueList()")
    browser.see("ayder queue rm TOPIC shared")  # the first confirmation came before the list
    browser.type("shared")
    browser.press("Enter")
    browser.see("shared was deleted.")


def test_event_source_learns_where_to_resume_before_the_first_record(browser: Browser, node: Node) -> None:
    node.produce("quiet", *[{"value": "old", "partition": 0}] * 3)
    url = node.call("POST", "/tickets", {"url": "/broker/topics/quiet/0/records?from=latest"})["url"]
    sign_in(browser, node)
    browser.evaluate(
        f"window.source = new EventSource({json.dumps(url)});"
        "source.addEventListener('end', (event) => { window.ended = event; source.close(); })"
    )
    browser.until("source.readyState === EventSource.OPEN")
    node.call("DELETE", "/broker/topics/quiet")
    assert browser.until("window.ended && [ended.lastEventId]") == ["2"]
