"""What the console says is compared with what happens: figures on uneven data, concurrent edits, long lists and cut responses."""

import base64
import json
import re
import sys

import pytest

from tests.support.releases import NEWEST, old_code, released_source
from tests.support.server import Server
from tests.support.waiting import wait_for
from tests.system.console.chromium import CHROMIUM
from tests.system.console.cutting_proxy import CuttingProxy
from tests.system.console.helpers import Node, rows, sign_in, visit
from tests.system.console.inventory import AVRO, DEAD, GROUP, QUEUE, SCHEDULE, SCHEMA, TOPIC
from tests.system.console.user import User

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("console truth"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path"),
]
ONE_PARTITION = [("POST", "/broker/topics", {"name": "@", "partitions": 1})]
WITH_DEAD_LETTERS = [*ONE_PARTITION, ("PUT", QUEUE, {"dead_letter": "@.dead", "max_attempts": 9})]
FOCUSED = "document.activeElement"


@pytest.fixture
def user(browser, node):
    return User(browser, node)


def dialog(user):
    return user.browser.until("!document.querySelector('dialog [aria-busy]') && document.querySelector('dialog')?.innerText")


def agree_to(user, pattern):
    """Confirm the open dialog, wait for its action, and return the numbers that ``pattern`` finds in its text."""
    text = dialog(user)
    found = re.search(pattern.replace("#", r"([\d,]+)"), text)
    assert found, text
    user.confirm("")
    user.finish()
    return [int(number.replace(",", "")) for number in found.groups()]


def receive(user, limit):
    return user.node.call("POST", f"/broker/queue/{user.name}/{user.name}/receive?limit={limit}&lease_ms=3600000", b"")[
        "messages"
    ]


def settle(user, verb, jobs, **fields):
    user.node.call(
        "POST", f"/broker/queue/{user.name}/{user.name}/{verb}", {"receipts": [job["receipt"] for job in jobs], **fields}
    )


def unfinished(user):
    return {job["offset"] for job in user.read(f"{QUEUE}/jobs?limit=1000")["jobs"]}


def retained(user):
    return sum(part["high_watermark"] - part["log_start_offset"] for part in user.read("/broker/topics/@")["partitions"])


def finish_all_but_one(user):
    """Make a queue of ten jobs, which are all acknowledged except that at offset 1."""
    user.given(WITH_DEAD_LETTERS)
    user.node.produce(user.name, *[{"value": "job"}] * 10)
    settle(user, "ack", [job for job in receive(user, 10) if job["offset"] != 1])


def make_dead_letters(user, *reasons):
    user.given(WITH_DEAD_LETTERS)
    user.node.produce(user.name, *[{"value": "job"}] * len(reasons))
    for job, reason in zip(receive(user, len(reasons)), reasons, strict=True):
        settle(user, "dead-letter", [job], reason=reason)


# -- figures ------------------------------------------------------------------------------------------------------
def test_a_size_limit_deletes_as_many_records_as_its_dialog_says(user, browser):
    user.given(ONE_PARTITION)
    user.node.produce(user.name, *[{"value": "x" * 100}] * 1000)
    user.node.produce(user.name, *[{"value": "x" * 2000}] * 100)
    user.open("topics/@/settings", "Set retention")
    browser.fill("Retention (MiB", "0.2")
    browser.press("Enter")
    deleted, total = agree_to(user, "\n# of # records will be deleted")
    wait_for(lambda: retained(user) < total)
    assert (deleted, total) == (1100 - retained(user), 1100)


def test_a_reset_repeats_as_many_jobs_as_its_dialog_says(user, browser):
    finish_all_but_one(user)
    user.open("groups/@", "Reset offsets")
    browser.click("summary", "Reset offsets")
    browser.choose("Reset to", "offset")
    browser.fill("Offset", "11")
    browser.press("Enter")
    user.see("beyond the end")
    assert user.finish() == []
    user.expect_errors("status of 409")

    browser.fill("Offset", "2")
    browser.press("Enter")
    assert agree_to(user, "skip # unfinished job, and # finished jobs will run again") == [1, 8]
    assert unfinished(user) == set(range(2, 10))


def test_a_reset_skips_no_record_that_arrives_while_its_dialog_is_open(user, browser):
    user.given(GROUP)
    user.open("groups/@", "High watermark")
    browser.click("summary", "Reset offsets")
    browser.choose("Reset to", "latest")
    browser.click("button", "Reset")
    dialog(user)
    user.node.produce(user.name, *[{"value": "later"}] * 3)
    assert agree_to(user, "skip # record and read # records again") == [1, 0]
    assert user.read("/broker/groups/@")["lag"] == 3


def test_purging_and_deleting_count_what_is_there_now(user, browser):
    """Each dialog is opened just after a write that the page has not polled yet."""
    finish_all_but_one(user)
    user.open("groups/@", "High watermark")
    user.node.produce(user.name, *[{"value": "job"}] * 2)
    browser.click("button", "Delete group")
    assert "It has 3 records left" in dialog(user)
    browser.press("Escape")

    user.open("queues/@/@", "Purge queue")
    user.node.produce(user.name, *[{"value": "job"}] * 2)
    before = unfinished(user)
    browser.click("button", "Purge queue")
    assert agree_to(user, "skip # jobs") == [len(before - unfinished(user))] == [5]

    user.open("topics/@/settings", "Delete topic")
    user.send([("POST", "/broker/delete-before", {"topic": "@", "partition": 0, "before_offset": 3})])
    before = retained(user)
    browser.click("button", "Delete topic")
    assert agree_to(user, "has # records") == [before] == [11]

    user.given(SCHEMA)
    user.open("schemas/@", "Delete schema")
    user.send([("PUT", "/schemas/@", {"type": "avro", "schema": AVRO.replace('"long"', '"double"')})])
    browser.click("button", "Delete schema")
    assert agree_to(user, "# versions will be deleted") == [2]


def test_a_redrive_takes_as_many_dead_letters_as_its_dialog_says(user, browser):
    make_dead_letters(user, "timeout", "no stock", "timeout", "no stock", "no stock")
    user.open("queues/@/@?state=dead", "no stock")
    browser.fill("Reason prefix", "timeout")
    browser.press("Enter")
    assert agree_to(user, "up to # dead letters") == [len(unfinished(user))] == [2]

    browser.until("document.querySelectorAll('label.choice').length === 3")
    browser.click("input[aria-label='Select job 0 : 1']")  # whose reason does not have the prefix that is still in the form
    browser.click("button.primary", "Redrive")
    user.see("1 record sent back")


def test_changing_the_dead_letter_topic_says_how_many_dead_letters_it_gives_up(user, browser):
    make_dead_letters(user, "a", "b", "c")
    user.send([("POST", f"{QUEUE}/discard", {"jobs": [{"partition": 0, "offset": 1}]})])
    user.open("queues/@/@", "Configuration")
    browser.click("summary", "Settings")
    browser.fill("Dead-letter topic", f"{user.name}.other")
    browser.press("Enter")
    dialog(user)
    browser.press("Escape")
    user.finish()
    assert user.read(QUEUE)["dead_letters"] == 2
    assert "saved" not in browser.text()

    browser.click("button", "Save settings")
    assert agree_to(user, "Give up # dead letters") == [2]
    assert user.read(QUEUE)["dead_letters"] == 0


@pytest.mark.soak
def test_a_leader_of_the_previous_release_is_asked_for_figures_without_any_effect(browser, node, tmp_path, tmp_path_factory):
    """The proxy stands for an upgraded follower, which serves the console and forwards the rest."""
    source = released_source(NEWEST, tmp_path_factory.mktemp("release"))
    with Server(tmp_path) as server:
        old = Node(server.start(command=[sys.executable, "-c", old_code(source)]))
        with CuttingProxy(old.url, console_url=node.url) as proxy:
            user = User(browser, Node(proxy.url))
            user.given(GROUP)
            user.open("groups/@", "High watermark")
            browser.click("summary", "Reset offsets")
            browser.click("button", "Reset")
            assert "cannot say how many" in dialog(user)
            assert user.read("/broker/groups/@")["lag"] == 1
            agree_to(user, "")
            assert user.read("/broker/groups/@")["lag"] == 2

            user.open("topics/@/settings", "Set retention")
            browser.fill("Retention (MiB", "0.000001")
            browser.press("Enter")
            assert "cannot say how many" in dialog(user)
            assert not user.read("/broker/topics/@")["retention"]["max_bytes"]
            browser.open("about:blank")
    user.expect_errors("status of 400")


# -- saves --------------------------------------------------------------------------------------------------------
def stored_key(user):
    (item,) = user.read("/kv/@?values=1")["items"]
    return base64.b64decode(item["value"]), bool(item.get("expires_at_ms"))


@pytest.mark.parametrize(
    ("label", "newer", "shown"),
    [("TTL", b"theirs", "theirs"), ("TTL", b"first", "never"), ("Value", b"\xff\xfe\x00\x01", "Binary, 4 bytes")],
)
def test_a_newer_write_of_a_key_is_shown_whichever_field_was_edited(user, browser, label, newer, shown):
    user.given([("PUT", "/kv/@/k?ttl_ms=600000", b"first")])
    user.open("keys/@/k", "Expires")
    browser.fill(label, "5")
    user.send([("PUT", "/kv/@/k", newer)])
    user.refresh()
    user.see("never")
    browser.click("button", "Save")
    user.see(shown, "dialog")
    browser.press("Escape")
    assert user.finish() == []
    assert stored_key(user) == (newer, False)


def test_the_expiry_of_a_binary_key_can_be_set_and_removed(user, browser):
    user.given([("PUT", "/kv/@/k", b"\xff\x00")])
    user.open("keys/@/k", "Expires")
    browser.fill("TTL", "0")
    browser.press("Enter")
    user.see("must be more than 0")
    user.finish()
    browser.fill("TTL", "600")
    browser.press("Enter")
    browser.see("was saved")
    user.finish()
    assert stored_key(user) == (b"\xff\x00", True)

    browser.click("label.switch", "Remove the expiry")
    browser.click("button", "Save")
    wait_for(lambda: stored_key(user) == (b"\xff\x00", False))


def test_undo_brings_back_a_line_ending(user, browser):
    user.given([("PUT", "/kv/@/k", b"a\nb\r\nc")])
    user.open("keys/@/k", "Expires")
    browser.evaluate("window.area = document.querySelector('textarea'), area.focus(), area.setSelectionRange(4, 4)")
    for command in ("'delete'", "'undo'"):
        browser.evaluate(f"document.execCommand({command})")
    browser.evaluate("area.setSelectionRange(5, 5)")
    browser.type("d")
    browser.click("button", "Save")
    browser.see("was saved")
    assert stored_key(user) == (b"a\nb\r\ncd", False)


@pytest.mark.soak
def test_forms_say_what_they_have_changed_and_start_empty(user, browser):
    user.given([*TOPIC, *SCHEMA, ("PUT", "/broker/topics/@/schema", {"name": "@", "encoding": "avro-json"})])
    user.open("schemas/@", "Delete schema")
    browser.click("summary", "New version")
    browser.choose("Compatibility", "full")
    browser.click("button", "Register")
    browser.see("compatibility is now full")
    assert user.read("/schemas/@/versions")["compatibility"] == "full"

    user.open("topics/@/settings", "Set schema")
    browser.choose("Validate with", "")
    browser.click("button", "Set schema")
    agree_to(user, "a decimal is then an unreadable")

    user.given(SCHEDULE)
    user.open("schedules?filter=@", "every 1 d")
    browser.click("summary", "New schedule")
    for label in ("Name", "Topic", "Key"):
        browser.fill(label, f"{user.name}-{label}")
    browser.press("Enter")
    user.see("@-Key", "tbody")
    assert user.name not in browser.evaluate("[...document.querySelectorAll('.sheet input')].map((input) => input.value).join()")


# -- jobs ---------------------------------------------------------------------------------------------------------
def test_a_redriven_job_that_dies_again_links_to_its_new_dead_job(user, browser):
    make_dead_letters(user, "first")
    user.open("queues/@/@/0/0", "first")
    user.send([("POST", f"{QUEUE}/redrive", {})])
    user.refresh()
    user.see("finished")
    settle(user, "dead-letter", receive(user, 1), reason="second")
    user.refresh()
    browser.click("a", "job 0 : 1")
    user.see("second")
    browser.click("button", "Discard")
    agree_to(user, "Discard 1 job")
    assert user.read(QUEUE)["dead_letters"] == 0


def test_dead_letter_is_offered_only_with_a_dead_letter_topic(user, browser):
    user.given([*DEAD, ("PUT", "/broker/queue/@/plain", {})])
    user.open("queues/@/plain", "Cancel jobs")
    assert "Dead-letter" not in browser.evaluate("[...document.querySelectorAll('button')].map((button) => button.textContent)")


# -- lists --------------------------------------------------------------------------------------------------------
def test_a_filter_finds_what_is_beyond_the_first_page(browser, tmp_path):
    with Server(tmp_path) as server:
        user = User(browser, Node(server.start()))
        user.given(ONE_PARTITION)
        for number in range(205):
            user.send([("PUT", f"/broker/queue/@/q{number:03}", {})])
            user.send([("PUT", f"/schedules/q{number:03}", {"topic": "@", "value": "", "every_ms": 86_400_000})])
        user.send([("PUT", f"/kv/q{number:03}/k", b"") for number in range(100, 205)])
        for page in ("queues", "schedules", "keys"):
            user.open(page, "Next page")
            browser.fill("Filter", "q204")
            browser.until("document.querySelectorAll('tbody tr').length === 1")
            user.see("q204", "tbody")

            user.open(f"{page}?after=zzz", "q100")  # nothing is left after that
            user.open(f"{page}?filter=nothing", "No ")
            assert "Next page" not in browser.text()
        browser.open("about:blank")


def test_discarding_the_last_page_of_dead_letters_shows_the_first(user, browser):
    make_dead_letters(user, *["broken"] * 27)
    user.open("queues/@/@?state=dead", "0 : 24")
    browser.click("button", "Next page")
    user.see("0 : 26")
    browser.click("label.switch", "Select all")
    browser.click("button", "Discard selected")
    assert agree_to(user, "Discard # jobs") == [27 - user.read(QUEUE)["dead_letters"]] == [2]
    user.see("0 : 24")
    assert "No dead letters" not in browser.text()


# -- records ------------------------------------------------------------------------------------------------------
def shown_records(browser):
    return browser.evaluate("document.querySelectorAll('.record').length")


def download(browser, folder):
    browser.save_to(folder)
    browser.click("button", "Download")
    browser.see("downloaded.")
    (file,) = wait_for(lambda: list(folder.glob("*.ndjson")))
    return file.read_text().splitlines()


def test_typing_has_no_effect_until_it_is_submitted(user, browser, tmp_path):
    user.given(ONE_PARTITION)
    user.node.produce(user.name, *({"value": json.dumps({"item": item}, separators=(",", ":"))} for item in ("tea", "jam")))
    user.open("topics/@?live=1", "Live: 2 records")
    browser.fill("Contains", '"item": "tea"')
    user.node.produce(user.name, {"value": "does not match"})
    user.see("Live: 3 records")
    browser.evaluate("document.querySelector('.record summary').focus()")  # as the first click elsewhere does
    assert len(download(browser, tmp_path)) == shown_records(browser) == 3

    browser.click("button", "Search")
    user.see("Live: 1 record found in 3 scanned")
    browser.fill("Contains", "")
    browser.evaluate("document.execCommand('delete')")  # as the field's own button does
    user.see("Live: 3 records")

    user.open("topics/@?partition=9", "has no partition 9")
    assert shown_records(browser) == 0


def test_a_response_that_a_proxy_cuts_is_an_error(browser, node, tmp_path):
    node.produce("cut", *({"key": f"k{number % 2}", "value": str(number), "partition": 0} for number in range(2400)))
    with CuttingProxy(node.url) as proxy:
        sign_in(browser, Node(proxy.url))
        browser.save_to(tmp_path)
        for query, path in (("key=k1", "/export"), ("key=k1&from=earliest", "/export"), ("from=earliest", "/records")):
            proxy.cuts = ""
            visit(browser, f"topics/cut?{query}", "50 records")
            proxy.cuts = path
            browser.click("button", "Download")
            browser.see("the transfer was interrupted")
        assert list(tmp_path.iterdir()) == []

        proxy.cuts = "/broker/topics?"
        visit(browser, "topics", "the transfer was interrupted")
        assert "No topics found" not in browser.text()
        proxy.cuts = ""
        assert "cut" in [row["Topic"] for row in rows(browser, "main")]

        visit(browser, "topics/cut?key=k1&from=earliest", "50 records")
        assert [json.loads(line)["offset"] for line in download(browser, tmp_path)] == list(range(1, 2400, 2))
        browser.open("about:blank")


# -- focus and layout ---------------------------------------------------------------------------------------------
@pytest.mark.soak
def test_the_focus_stays_near_the_work_and_a_dialog_fits_a_phone(user, browser):
    name = "a" * 120
    user.node.produce(name, *[{"value": "x", "partition": 0}] * 60)
    user.open(f"topics/{name}", "50 records")
    browser.click("button", "Load more")
    browser.until(f"{FOCUSED}.innerText.startsWith('0 : 9')")

    browser.click(".tabs a", "Settings")
    browser.until(f"{FOCUSED}.matches('.panel') && {FOCUSED}.innerText.includes('Retention')")
    browser.press("Tab")
    assert browser.evaluate(f"{FOCUSED}.labels[0].innerText") == "Retention (hours)"

    browser.send("Emulation.setDeviceMetricsOverride", width=390, height=800, deviceScaleFactor=1, mobile=False)
    browser.evaluate("document.querySelector('.danger button').focus()")
    browser.press("Enter")
    dialog(user)
    assert browser.evaluate("(({ scrollWidth, clientWidth }) => scrollWidth <= clientWidth)(document.querySelector('dialog'))")
    assert browser.evaluate("document.querySelector('dialog').getBoundingClientRect().right") <= 390
    browser.press("Escape")
    user.finish()
    browser.until(f"{FOCUSED}.textContent === 'Delete topic'")
