"""Values that are entered in the console are stored unchanged, in every encoding, or else refused."""

import base64
import json
import random
import re
import time

import pytest

from tests.support.server import Server
from tests.support.undecided_json import command_with_undecided_topics
from tests.support.waiting import wait_for
from tests.system.console.chromium import CHROMIUM
from tests.system.console.helpers import Node
from tests.system.console.inventory import BIG, Control
from tests.system.console.user import User

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("console values"),
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium on the path"),
]
PREVIEWS = "[...document.querySelectorAll('.record .preview')].map((preview) => preview.textContent)"
PRICE = {"type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 2}
SALE = {"type": "record", "name": "Sale", "fields": [{"name": "price", "type": PRICE}, {"name": "id", "type": "long"}]}
ENCODINGS = ("plain-json", "avro-json", "json", "binary")


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """Start a node with a topic of sales named after each encoding."""
    with Server(tmp_path_factory.mktemp("node")) as server:
        node = Node(server.start(command=command_with_undecided_topics("json")))
        node.call("PUT", "/schemas/sale", {"type": "avro", "schema": json.dumps(SALE)})
        for encoding in ENCODINGS:
            node.call("POST", "/broker/topics", {"name": encoding, "partitions": 1})
            node.call("PUT", f"/broker/topics/{encoding}/schema", {"name": "sale", "encoding": encoding})
            assert node.call("GET", f"/broker/topics/{encoding}")["schema"]["encoding"] == encoding
        yield node


@pytest.fixture
def user(browser, node):
    return User(browser, node)


def sale(price):
    return f'{{"price":{price},"id":{BIG}}}'


def new_topic(encoding, name="@"):
    return ("POST", "/broker/topics", {"name": name, "partitions": 1, "schema": {"name": "sale", "encoding": encoding}})


def schedule_form(given=(), asks=(), **typed):
    return Control("Create schedule", "schedules", list(given), ("", {}), sheet="New schedule", typed=typed, asks=asks)


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_decimal_is_produced_scheduled_and_shown_with_every_digit(user, browser, encoding):
    """In Avro's own JSON, 125.94 is the string "12"."""
    entered = ['"12.50"', "12.50", '"12"', "125.94", "0.49", "1234567890123456789012345678.91"]
    expected = ["12.50", "12.50", "12.00", "125.94", "0.49", "1234567890123456789012345678.91", "12.50"]
    user.open(f"topics/{encoding}/produce", "Enter JSON")
    for offset, price in enumerate(entered):
        browser.fill("Value", sale(price))
        browser.click("button", "Produce")
        user.see(f"offset {offset}")
    for price in ('"12,50"', "12.505"):
        browser.fill("Value", sale(price))
        browser.click("button", "Produce")
        user.finish()
        user.see("$.price", ".notice.failed")
    user.expect_errors("status of 422")

    control = user.approach(schedule_form(Name="@", Topic=encoding, Every="999", Value=sale('"12.50"')))
    user.fill_in(control)
    user.use(control)
    user.send([("POST", "/schedules/@/run", b"")])

    user.open(f"topics/{encoding}?from=earliest", "7 records")
    assert [re.findall(r"[\d.]+", text) for text in browser.evaluate(PREVIEWS)] == [[price, str(BIG)] for price in expected]
    user.open(f"query?q=%22{encoding}%22+select+sum(price)+as+total", "1234567890123456789012345854.84")


@pytest.mark.parametrize(("old", "new"), [("plain-json", "avro-json"), ("avro-json", "plain-json"), ("binary", "plain-json")])
def test_a_schedule_keeps_its_value_in_a_topic_with_another_encoding(user, browser, old, new):
    topics = [new_topic(old, "@.old"), new_topic(new)]
    control = user.approach(schedule_form(topics, Name="@", Topic="@.old", Every="999", Value=sale('"12.50"')))
    user.fill_in(control)
    user.use(control)

    user.open("schedules")
    browser.click("summary", "New schedule")
    browser.fill("Name", user.name)
    browser.press("Tab")
    browser.until("document.querySelector('textarea').value.includes('12.50')")
    browser.fill("Topic", user.name)
    user.press(control)
    user.confirm("changes only its topic")
    assert len(user.finish()) == 1
    user.send([("POST", "/schedules/@/run", b"")])
    user.open("topics/@", "1 record")
    assert browser.evaluate(PREVIEWS) == [sale("12.50")]


def test_a_tombstone_is_produced_without_a_value_and_shown_as_one(user, browser):
    typed = {"Key": "k", "Headers": "ayder-tombstone: 1"}
    control = user.approach(Control("Produce", "topics/@/produce", [new_topic("binary")], ("", {}), typed=typed))
    user.fill_in(control)
    user.use(control)
    user.open("topics/@", "1 record")
    assert browser.evaluate(PREVIEWS) == ["tombstone"]


def test_a_change_of_encoding_says_what_producers_must_do(user):
    stored = ("/broker/topics/@", {"schema": {"encoding": "avro-json"}})
    asks = ("read as another number",)
    chosen = {"Encoding": "avro-json"}
    control = user.approach(Control("Set schema", "topics/@/settings", [new_topic("json")], stored, chosen=chosen, asks=asks))
    user.see("sale · plain-json")
    user.fill_in(control)
    user.use(control)
    user.check_stored(control)


def test_a_warning_of_the_conversion_is_shown(user, browser):
    schema = {"type": "record", "name": "R", "fields": [{"name": "x", "type": "float"}]}
    topic = ("POST", "/broker/topics", {"name": "@", "schema": {"name": "@", "encoding": "binary"}})
    user.given([("PUT", "/schemas/@", {"type": "avro", "schema": json.dumps(schema)}), topic])
    user.open("topics/@/produce", "Enter JSON")
    browser.fill("Value", '{"x":16777217.5}')
    browser.click("button", "Produce")
    user.see("Warning: ", ".notice.forbidden")


def test_editing_a_value_keeps_its_expiry_and_its_line_endings(user, browser):
    value = b'id,note\r\n1,"two\nlines"\r\n2,x'
    user.given([("PUT", "/kv/@/k?ttl_ms=3600400", value)])
    user.open("keys/@/k", "Expires")
    for caret, text in ((0, "<"), (len(value), ">")):
        browser.evaluate(f"{{ const area = document.querySelector('textarea'); area.focus(); area.selectionEnd = {caret};"
                         f" area.selectionStart = {caret}; }}")  # fmt: skip
        browser.type(text)
    (before,) = user.read("/kv/@")["items"]
    # An idle log's time lags by up to ten seconds, and so does the remaining TTL that the API gives.
    wait_for(lambda: user.read("/metrics/history")["now_ms"] - user.read("/kv/@")["log_time_ms"] > 1500)
    started = time.monotonic()
    browser.click("button", "Save")
    browser.see("k was saved.")
    saving_ms = 1000 * (time.monotonic() - started)
    (after,) = user.read("/kv/@")["items"]
    assert base64.b64decode(user.read("/kv/@/k")["value"]) == b"<" + value + b">"
    assert abs(after["expires_at_ms"] - before["expires_at_ms"]) <= saving_ms


def test_edits_keep_each_untouched_line_ending(user, browser):
    """The model is a list in which each line ending is one item, as it is one character in a text area."""
    draw = random.Random(1)
    cases, expected = [], []
    for _ in range(300):
        items = [item for _ in range(draw.randrange(8)) for item in (draw.choice("ab"), draw.choice(["\n", "\r\n", "\r", "c"]))]
        original, edits = "".join(items), []
        usual = next((item for item in items if item in "\r\n"), "\n")
        for _ in range(draw.randrange(5)):
            at = draw.randrange(len(items) + 1)
            inserted = draw.choice([[], ["x"], [usual]])
            items[at : at + (not inserted)] = inserted
            edits.append(["".join("\n" if item in "\r\n" else item for item in items), at + len(inserted)])
        cases.append([original, edits])
        kept_apart = ["\r\n" if items[at : at + 2] == ["\r", "\n"] else item for at, item in enumerate(items)]
        expected.append("".join(kept_apart))
    browser.evaluate(f"window.cases = {json.dumps(cases)}")
    results = browser.evaluate("""import("./shared/edited_text.js").then(({ EditedText }) => cases.map(([text, edits]) => {
      const edited = new EditedText(text);
      for (const edit of edits) edited.update(...edit);
      return edited.toString();
    }))""")
    assert results == expected
