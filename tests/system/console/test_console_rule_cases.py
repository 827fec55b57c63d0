"""Cases of the console's rules that concern one page. ``test_console_rules.py`` checks what all pages have in common."""

import pytest

from tests.system.console import inventory
from tests.system.console.chromium import CHROMIUM
from tests.system.console.inventory import QUEUE, Control
from tests.system.console.user import User

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("console rule cases"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path"),
]
PREVIEWS = "[...document.querySelectorAll('.record .preview')].map((preview) => preview.textContent)"


@pytest.fixture
def user(browser, node):
    return User(browser, node)


def produce_form(**typed):
    return Control("Produce", "topics/@/produce", inventory.TOPIC, ("/broker/topics/@/records", {"count": 2}), typed=typed)


def queue_form(sheet, given, typed):
    return Control(f"Save {sheet.lower()}", "queues/@/@", given, (QUEUE, {}), sheet=sheet, typed=typed)


def test_an_inherited_limit_stays_inherited(user):
    given = [*inventory.TOPIC, ("POST", "/broker/retention", {"topic": "*", "max_bytes": 1 << 40})]
    stored = ("/broker/topics/@", {"retention": {"ttl_ms": 3_600_000, "max_bytes": None}})
    control = Control("Set retention", "topics/@/settings", given, stored, typed={"Retention (hours)": "1"}, asks=("1 TiB",))
    control = user.approach(control)
    user.fill_in(control)
    user.use(control)
    user.check_stored(control)
    user.send([("POST", "/broker/retention", {"topic": "*", "max_bytes": 0})])


def test_a_recreated_topic_is_neither_deleted_nor_changed(user, browser):
    control = user.approach(Control("Delete topic", "topics/@/settings", inventory.TOPIC, ("/broker/topics/@", {"ok": True})))
    user.press(control)
    user.send([("DELETE", "/broker/topics/@", None), *inventory.TOPIC])
    user.confirm("2 records")
    user.see("deleted and created again", "section.danger")
    user.finish()
    browser.fill("Number of partitions", "3")
    browser.press("Enter")
    user.see("deleted and created again", "main form:nth-of-type(2)")
    assert user.read("/broker/topics/@")["partition_count"] == 2


def test_input_without_an_exact_meaning_is_refused(user):
    for entry, reason in (
        (produce_form(Headers="a: 1\nA: 2"), "only one header named A"),
        (produce_form(Headers="a 1"), "as name: value"),
        (queue_form("Settings", inventory.WAITING, {"Retry delays": "5s, 1m"}), "5s is not a number"),
        (queue_form("Settings", inventory.FOR_CONSUMERS, {"Retry delays": "5"}), "consumers decide"),
        (queue_form("Settings", inventory.WAITING, {"Dead-letter topic": "", "Maximum": "9"}), "needs a dead-letter topic"),
        (queue_form("Limits", inventory.WAITING, {"Burst": "5"}), "needs a rate"),
    ):
        control = user.approach(entry)
        user.fill_in(control)
        assert user.use(control) == []
        user.see(reason)


def test_a_token_that_cannot_be_sent_is_explained(browser, node):
    browser.open(node.url + "/")
    browser.fill("Token", "“dev”")
    browser.press("Enter")
    browser.see("cannot contain the character “")


def test_a_retry_after_a_lost_response_produces_one_record(user):
    control = user.approach(produce_form(Value="once"))
    user.fill_in(control)
    user.fake(nextWrite="lost")
    user.use(control)
    user.see("may have been applied")
    user.use(control)
    user.see("the earlier attempt")
    assert user.read("/broker/topics/@/records")["count"] == 3
    user.use(control)
    assert user.read("/broker/topics/@/records")["count"] == 4


def test_live_shows_a_burst_or_counts_what_it_skips(user, browser, node):
    def burst(size, partition=0):
        node.produce(user.name, *({"value": f"v{n}" + "!" * (n % 40 == 0), "partition": partition} for n in range(size)))
        user.refresh()

    user.given(inventory.TOPIC[:1])
    user.open("topics/@?live=1", "Live: 0 records")
    burst(120)
    user.see("Live: 120 records shown.")
    user.send([("PUT", "/broker/topics/@", {"partitions": 3})])
    burst(2, partition=2)
    user.see("Live: 122 records shown.")
    user.open("topics/@?live=1&contains=!", "Live: 4 records")
    burst(120)
    user.see("Live: 7 records found in 242 scanned.")
    burst(2400)
    user.see("Live: 57 records found in 2,242 scanned. 400 records skipped")


def test_a_search_counts_all_scanned_records_and_a_time_is_the_one_shown(user, browser, node):
    user.given(inventory.TOPIC[:1])
    headers = {"source": "console"}
    records = ({"value": "v", "partition": 0, "timestamp_ms": 10**12 + 1000 * n, "headers": headers} for n in range(120))
    node.produce(user.name, *records)
    user.open("topics/@?contains=v&header=source:+console", "50 records found in 50 scanned")
    browser.click("button", "Load more")
    user.see("100 records found in 100 scanned")
    user.open("topics/@?from=time", "Enter a date and a time")
    user.open("topics/@?from=time&time=2001-09-09T01:48:30Z", "10 records.")
    user.open("topics/@?from=stored&time=2001-09-09T01:48:30Z", "50 records.")


def test_one_slow_response_does_not_delay_the_next_refresh_for_long(user, browser):
    pause_ms = browser.evaluate("""import("./shared/polling.js").then(({ repeat }) => new Promise((resolve) => {
      const times = [0, 10_000];
      performance.now = () => times.shift();
      window.setTimeout = (_callback, delay) => resolve(delay);
      repeat(2000, new AbortController().signal, () => true);
    }))""")
    assert pause_ms == 5000


def test_a_query_offers_to_skip_only_if_it_has_lost_records(user, browser):
    user.given(inventory.PAUSED_STREAM)
    user.open("streams/@", "Resume")
    assert "skip lost records" not in browser.text()


def test_a_page_says_that_its_subject_was_deleted(user, browser):
    user.given(inventory.WAITING)
    user.open("queues/@/@", "Backlog by partition")  # it loads last
    browser.evaluate("scrollTo(0, document.body.scrollHeight)")
    user.send([("DELETE", "/broker/topics/@", None)])
    user.sees_in_window(".outdated", "has not been updated since")


def test_an_error_is_shown_after_its_page_was_left(user, browser):
    control = user.approach(Control("Pause", "queues/@/@", inventory.WAITING, (QUEUE, {})))
    user.fake(nextWrite="lost")
    user.find(control, "pressed.click(), location.hash = '#/manual', dispatchEvent(new Event('hashchange'))")
    user.sees_in_window(".message", "may have been applied")


def test_a_groups_problems_and_dead_letters_are_on_its_pages(user, browser):
    """The description is edited, because a group is stuck only after a minute."""
    commit = {"topic": "@", "group": "@", "partition": 0, "offset": 1, "dead_letter": {"attempts": 3, "reason": "bad"}}
    user.given([*inventory.FOR_CONSUMERS, ("POST", "/broker/transaction", {"operations": [{"commit": commit}]})])
    browser.evaluate("""{
      const send = fetch;
      window.fetch = async (url, options) => {
        const response = await send(url, options);
        if (!url.pathname.includes("/groups/")) return response;
        const group = await response.json();
        const problems = [{ kind: "stuck", message: "offset 2 keeps failing", topic: group.group }];
        return Response.json({ ...group, problems, topics: [{ topic: group.group, lag_seconds: 61 }] });
      };
    }""")
    user.open("groups/@", "This group is stuck: offset 2 keeps failing.")
    browser.click("dd a", "1")
    user.see("Its group is stuck")
    user.see("Time lag\n1 min 1 s")
    user.see("bad")
    assert "No worker has polled" not in browser.text()


def test_a_restricted_token_gets_the_totals_of_its_topics(browser, node):
    node.call("POST", "/broker/topics", {"name": "public", "partitions": 3})
    user = User(browser, node, "reader")
    user.given([*inventory.GROUP, *inventory.KEY])
    user.open("overview", "Topics\n1 with 3 partitions\nConsumer groups\n0")
    assert "KV keys" not in browser.text()


def test_times_and_waits_are_readable(user, browser):
    windows = {"source": {"topic": "@"}, "window": {"type": "tumbling", "size_ms": 60_000, "time_field": "at"}}
    query = {**windows, "aggregate": {}, "into": {"topic": "@.out"}, "idle_ms": 0}
    records = [("POST", "/broker/topics/@/produce?partition=0", {"at": 10**12 + offset}) for offset in (0, 600_000)]
    schedule = {"topic": "@.ticks", "value": "", "cron": "0 6 1 1 *", "time_zone": "Asia/Kathmandu"}
    user.given([inventory.TOPIC[0], *records, ("PUT", "/streams/@", query), ("PUT", "/schedules/@", schedule)])
    browser.send("Emulation.setTimezoneOverride", timezoneId="UTC")
    user.open("query?q=%22@%22+window+1m+on+at", "2001-09-09 01:46:00 UTC to 2001-09-09 01:47:00 UTC")
    user.open("schedules?filter=@", "-01-01 06:00")
    user.open("streams", "@\twaiting")
