"""Browser tests against a node with six hours of a web shop's data.

Set ``CONSOLE_SCREENSHOTS`` to a directory to keep a picture of each view. The manual uses those named ``console*.png``.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from tests.support.waiting import wait_for
from tests.system.console.chromium import CHROMIUM
from tests.system.console.helpers import go, sign_in, visit
from tests.system.console.shop import ADMIN_VIEWS, VIEWS, add_jobs

pytestmark = [
    pytest.mark.soak,
    pytest.mark.xdist_group("console of a shop"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path"),
]
PREVIEWS = "[...document.querySelectorAll('.record .preview')].map((preview) => preview.textContent)"


@pytest.fixture
def snap(browser, tmp_path):
    def save(name, height=900, width=1280):
        browser.send("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)
        browser.screenshot(Path(os.environ.get("CONSOLE_SCREENSHOTS", tmp_path)) / f"{name}.png")

    return save


def reload(browser):
    browser.evaluate("window.isOld = true")
    browser.send("Page.reload")
    browser.until("!window.isOld && !!document.querySelector('main h1')")


def select(browser, *offsets):
    for offset in offsets:
        browser.click(f"input[aria-label='Select job 0 : {offset}']")


def states(node, queue):
    jobs = [*node.call("GET", f"{queue}/jobs")["jobs"], *node.call("GET", f"{queue}/jobs?state=dead")["jobs"]]
    return {job["offset"]: job["state"] for job in jobs}


def test_every_view_shows_the_shop(browser, shop, snap):
    sign_in(browser, shop)
    for place, text in (VIEWS | ADMIN_VIEWS).items():
        visit(browser, place, text)
        snap(place.partition("?")[0].replace("/", "-"), 1400 if place in ("overview", "queues/emails/mailer") else 900)
        assert not browser.evaluate("!!document.querySelector('.notice.failed, .notice.forbidden')"), place


def test_the_views_that_the_manual_shows(browser, shop, snap):
    browser.send("Emulation.setDeviceMetricsOverride", width=1280, height=900, deviceScaleFactor=1, mobile=False)
    sign_in(browser, shop)
    visit(browser, "overview", "× payload")
    snap("console-overview", 675)

    visit(browser, "topics/orders", "50 records")
    browser.click(".record:nth-child(2) summary")
    browser.see('"quantity": ')
    browser.evaluate("scrollTo(0, 0)")
    snap("console", 790)

    visit(browser, "queues/emails/mailer", "timed out")
    snap("console-queue", 980)


def test_a_read_token_sees_everything_and_changes_nothing(browser, shop):
    sign_in(browser, shop, "viewer")
    for place, text in VIEWS.items():
        visit(browser, place, text)
        assert "Permission denied" not in browser.text(), place
    visit(browser, "queues/emails/mailer", "timed out")
    browser.click("button", "Pause")
    browser.see("This token lacks the scope 'consume:emails'")
    assert not shop.call("GET", "/broker/queue/emails/mailer")["paused"]


def test_jobs_are_controlled_one_by_one(browser, shop, snap):
    queue = add_jobs(shop, "letters")
    sign_in(browser, shop)
    visit(browser, "queues/letters/mailer?state=dead", "550 <b>mailbox</b>")
    browser.see("mailer-1")
    assert not browser.evaluate("!!document.querySelector('main td b')")
    browser.click("button", "Pause")
    browser.see("This queue is paused")
    assert shop.call("POST", f"{queue}/receive", b"")["paused"]

    visit(browser, "queues/letters/mailer", "timed out")
    select(browser, 3, 4)  # job 3 is leased, so only one can be cancelled
    browser.click("button", "Cancel jobs")
    browser.see("Cancel 1 job?")
    snap("cancel")
    browser.click("dialog button", "Keep")
    assert states(shop, queue)[4] == "waiting"
    for offsets, label, asks, outcome in (
        ((), "Cancel jobs", True, "1 job cancelled."),
        ((6,), "Run now", False, "1 job now due."),
        ((3,), "Dead-letter", True, "1 job dead-lettered."),
        ((0,), "Redrive selected", False, "1 job sent back"),
        ((1,), "Discard selected", True, "1 job discarded."),
    ):
        if label == "Redrive selected":
            browser.click(".tabs a", "Dead letters")
        select(browser, *offsets)
        browser.click("fieldset:enabled button", label)
        if asks:
            browser.click("dialog button", label)
        browser.see(outcome)
    assert states(shop, queue) == {2: "retrying", 3: "dead", 5: "waiting", 6: "waiting", 7: "waiting"}
    browser.see("Dead letters\n1")
    browser.click(".tabs a", "Retrying")
    browser.until("location.hash.endsWith('state=retrying') && document.querySelector('tbody')?.rows.length === 1")
    browser.click("button", "Resume")
    browser.until("!document.body.innerText.includes('is paused')")
    assert shop.call("POST", f"{queue}/receive", b"")["count"] == 3


def test_long_names_direction_marks_and_time_zones(browser, shop, snap):
    name, key = "w" * 120, "abc\u202edef"
    shop.produce(name, {"key": key, "value": "12 34", "timestamp_ms": 1_000_000_000_000})
    shop.call("POST", f"/broker/queue/{name}/{name}/receive", b"")
    shop.call("GET", f"/broker/consume/{name}/{name}2/0")
    shop.call("PUT", "/kv/marks/abc%E2%80%AEdef", b"12 34")
    shop.call("PUT", f"/schedules/{name}", {"topic": name, "value": "x", "every_ms": 86_400_000})
    browser.send("Emulation.setTimezoneOverride", timezoneId="America/St_Johns")
    sign_in(browser, shop)
    for place in ("topics", "groups", f"groups/{name}2", "queues", "schedules"):
        visit(browser, place, name)
        browser.until("!!document.querySelector('td')")
        snap(f"long-{place[:7].replace('/', '-')}")
        assert browser.evaluate("[...document.querySelectorAll('.table-frame')].every((f) => f.scrollWidth <= f.clientWidth)"), (
            place
        )
    for place in (f"queues/{name}/{name}", "keys/marks", f"topics/{name}"):
        visit(browser, place, "abc<U+202E>def")
    browser.see("2001-09-08 23:16:40.000 UTC-2:30")
    snap("zone")
    browser.open("about:blank")
    shop.call("DELETE", f"/schedules/{name}")


def test_pages_of_jobs_are_in_the_url(browser, shop):
    shop.produce("backlog", *({"value": f"job-{n}.", "partition": 0} for n in range(60)))
    shop.call("PUT", "/broker/queue/backlog/workers", {})
    sign_in(browser, shop)
    visit(browser, "queues/backlog/workers", "job-24.")
    for text in ("job-25.", "job-59."):
        browser.click("button", "Next page")
        browser.see(text)
    reload(browser)
    browser.see("job-59.")


def test_a_schedule_is_created_replaced_and_deleted(browser, shop, snap):
    sign_in(browser, shop)
    visit(browser, "schedules", "daily-report")
    browser.click("summary", "New schedule")
    for label, text in (("Name", "tick"), ("Topic", "ticks"), ("Value", "<i>tock</i>"), ("Every", "90")):
        browser.fill(label, text)
    snap("new-schedule")
    browser.click("button", "Create schedule")
    browser.see("every 1 h 30 min")
    browser.see("<i>tock</i>")
    browser.click("summary", "New schedule")
    browser.fill("Name", "tick")
    browser.press("Tab")
    browser.until("document.querySelector('.sheet textarea').value")
    browser.choose("Repeat", "cron")
    browser.fill("Cron expression", "@daily")
    browser.fill("Time zone", "Asia/Tokyo")
    browser.click("button", "Create schedule")
    browser.click("dialog button", "Replace")
    browser.see("@daily\nAsia/Tokyo")
    browser.click("tbody tr:last-child button", "Pause")
    browser.see("tick is paused.")
    browser.click("tbody tr:last-child button", "Run now")
    browser.click("dialog button", "Run schedule")
    browser.see("tick produced a record.")
    snap("paused-schedule")
    browser.click("tbody tr:last-child button", "Resume")
    browser.see("tick was resumed.")
    browser.click("tbody tr:last-child button", "Delete")
    browser.click("dialog button", "Delete schedule")
    browser.see("tick was deleted.")
    assert [item["schedule"] for item in shop.call("GET", "/schedules")["schedules"]] == ["daily-report", "expire-carts"]


def test_avro_is_produced_decoded_and_searched(browser, shop, snap):
    sign_in(browser, shop)
    go(browser, "#/topics/payments/produce")
    payment = '{"order":9007199254740993,"customer":"Åsa","amount":%s,"paid_at":"2026-03-01T09:30:00.000Z","voucher":null}'
    browser.fill("Value", payment % "1.005")
    browser.click("button", "Produce")
    browser.see("$.amount: the fraction is too long")
    browser.errors.remove(next(error for error in browser.errors if "422" in error))
    browser.fill("Value", payment % "12.50")
    browser.click("button", "Produce")
    browser.see("Record produced")
    visit(browser, "topics/payments?contains=åsa", "1 record found in 7 scanned")
    assert browser.evaluate(PREVIEWS) == [payment % "12.50"]
    browser.click(".record summary")
    browser.see('"order": 9007199254740993')
    snap("avro")

    queue = "/broker/queue/payments/ledger"
    leased = shop.call("POST", f"{queue}/receive", b"")["messages"]
    shop.call("PUT", queue, {"max_attempts": 1, "dead_letter": "payments.dead"})
    shop.call("POST", f"{queue}/nack", {"receipts": [job["receipt"] for job in leased]})
    visit(browser, "topics/payments.dead", "Kenji Sato")
    browser.see('"amount":12.50')


def test_protobuf_is_produced_and_followed(browser, shop):
    schema = 'syntax = "proto3"; message Parcel { int64 id = 1; string city = 2; }'
    shop.call("PUT", "/schemas/parcel", {"type": "proto", "schema": schema})
    shop.produce("parcels", {"value_b64": "/w=="})
    shop.call("PUT", "/broker/topics/parcels/schema", {"name": "parcel", "encoding": "binary", "framing": "confluent"})
    sign_in(browser, shop)
    go(browser, "#/topics/parcels/produce")
    browser.fill("Value", '{"id": 7, "city": "Kraków"}')
    browser.click("button", "Produce")
    browser.see("Record produced")
    visit(browser, "topics/parcels?live=1", '{"id":7,"city":"Kraków"}')
    browser.click(".record summary", "1 byte")
    browser.see("Not decoded: no Confluent header")
    encoded = shop.call("POST", "/broker/topics/parcels/encode", {"id": 8, "city": "Oslo"})["value_b64"]
    shop.produce("parcels", {"value_b64": encoded})
    browser.see('{"id":8,"city":"Oslo"}')


def test_search_compares_text_and_not_escapes(browser, shop):
    values = [json.dumps({"name": 'Zoë "Z" 😀', "url": "a/b"}).replace("/", "\\/"), "C:\\users\\new"]
    shop.produce("escapes", *({"value": value} for value in values))
    sign_in(browser, shop)
    for text, matches in (("ZOË", 1), ("%22Z%22 😀", 1), ("a/b", 1), ("u00eb", 0), ("users%5Cnew", 1)):
        visit(browser, f"topics/escapes?contains={text}", "found in 2 scanned")
        assert len(browser.evaluate(PREVIEWS)) == matches, text


@pytest.mark.parametrize(
    ("topic", "value", "shown"),
    [
        ("many-items", json.dumps([0] * 300_000).encode(), "Show more"),
        ("deep", b"[" * 20_000 + b"]" * 20_000, "Show more"),
        ("long-text", b"word " * ((8 << 20) // 5), "Show more"),
        ("long-binary", b"\xff" * (8 << 20), "ff ff ff"),
    ],
    ids=lambda parameter: parameter if isinstance(parameter, str) else "",
)
def test_records_up_to_the_size_limit_open(browser, shop, tmp_path, topic, value, shown):
    shop.call("POST", f"/broker/topics/{topic}/produce?partition=0", value, "application/octet-stream")
    browser.save_to(tmp_path)
    sign_in(browser, shop)
    go(browser, f"#/topics/{topic}")
    browser.click(".record summary")
    browser.see(shown)
    browser.click("button", "Save value")
    file = tmp_path / "0-0.bin"
    wait_for(lambda: file.exists() and file.stat().st_size == len(value), "the value was not saved")
    assert file.read_bytes() == value


def test_filters_sorting_and_queries_survive_a_reload(browser, shop):
    sign_in(browser, shop)
    visit(browser, "topics", "orders")
    browser.fill("Filter topics", "emails")
    browser.click("th button", "Records")
    browser.click("th button", "Records")
    reload(browser)
    browser.until("[...document.querySelectorAll('td.wide')].map((cell) => cell.innerText).join() === 'emails.dead,emails'")
    visit(browser, "query?topic=orders", "Run")
    browser.fill("Query", "orders where item = 'what? #&' select count")
    browser.press("Enter", control=True)
    browser.see("Result")
    browser.evaluate("sessionStorage.removeItem('ayder.query')")
    reload(browser)
    browser.see("Result")
    assert "'what? #&'" in browser.evaluate("document.querySelector('textarea').value")


def test_deletions_ask_first_and_say_how_much(browser, shop, snap):
    def declined(button, text):
        browser.click("button", button)
        browser.until(f"document.querySelector('dialog')?.innerText.includes({json.dumps(text)})")
        browser.click("dialog button", "Cancel")
        browser.until("!document.querySelector('dialog')")

    before = shop.call("GET", "/broker/topics/orders")
    sign_in(browser, shop)
    visit(browser, "topics/orders/settings", "Set retention")
    browser.fill("Retention (hours)", "1")
    declined("Set retention", "2,858 of 4,658 records")
    declined("Delete topic", "4,658 records (")
    visit(browser, "queues/emails/mailer", "Purge queue")
    declined("Purge queue", "skip 5 jobs")
    visit(browser, "groups/analytics", "Reset offsets")
    declined("Delete group", "4,358 records")
    browser.click("summary", "Reset offsets")
    browser.choose("Reset to", "latest")
    declined("Reset", "skip 4,358 records")
    assert shop.call("GET", "/broker/topics/orders") == before

    shop.produce("blobs", *[{"value": "x" * 10_000, "partition": 0}] * 200)
    visit(browser, "topics/blobs/settings", "Set retention")
    browser.fill("Retention (MiB", "1")
    browser.press("Enter")
    browser.see("96 of 200 records")
    snap("retention")
    browser.click("dialog button", "Set retention")
    browser.see("Records\n104")
    browser.click("label", "Keep unfinished jobs")
    browser.click("button", "Set retention")
    wait_for(lambda: shop.call("GET", "/broker/topics/blobs")["retention"].get("keep_unfinished"))


def test_a_result_that_lost_records_to_retention_is_marked_incomplete(browser, shop):
    """The response is edited, because retention would have to overtake a running query."""
    sign_in(browser, shop)
    browser.evaluate("""{
      const realFetch = fetch;
      window.fetch = async (url, options) => {
        const response = await realFetch(url, options);
        if (!url.pathname.endsWith("/query")) return response;
        return Response.json({ ...(await response.json()), truncated: false, incomplete: "retention deleted 12 records" });
      };
    }""")
    visit(browser, "query?q=orders+select+count", "Incomplete result")
    browser.see("retention deleted 12 records")


def test_a_continuous_query_shows_its_warnings(browser, shop):
    sign_in(browser, shop)
    visit(browser, "query?topic=orders", "Run")
    browser.fill("Query", "orders group by item select sum(totl)")
    browser.click("summary", "Run continuously")
    browser.fill("Name", "typo")
    browser.fill("Output KV namespace", "typo")
    browser.press("Enter")
    browser.see("Dry run output")
    browser.until("document.querySelector('.notice.forbidden')?.innerText.includes('totl')")
