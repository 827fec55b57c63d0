"""What ``subscribe.js`` does after every error, event and silence with which a node or a proxy can answer."""

import json
import re

import pytest

from ayder.http.errors import STATUS, error_response
from ayder.http.fan_out.feeds import event
from ayder.http.middleware.event_streams import TEMPORARY_STATUSES, retry_stream
from ayder.model.errors import AyderError, ErrorCode
from tests.support.soak import in_soak
from tests.support.waiting import HANG_S, wait_for
from tests.system.docs.pages import text_of
from tests.system.subscribe.runtimes import in_chromium, in_node_js
from tests.system.subscribe.scripted_node import Reply, scripted_node

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("subscribe.js with scripts"),
    pytest.mark.parametrize("runtime", [in_chromium, in_soak(in_node_js)], indirect=True, scope="module"),
]

OPENING = b"retry: 1000\n\n"
LOST_CURSOR = [
    "topic_not_found",
    "partition_not_found",
    "topic_deleted",
    "epoch_changed",
    "offset_out_of_range",
    "revision_compacted",
]
END_REASONS = re.findall(r"`(\w+)`", re.search(r"(?s)The `reason` is(.*?)\n\* ", text_of("reference/http/reading.md"))[1])


def record(event_id, value):
    return f"id: {event_id}\ndata: {json.dumps({'value': value}, ensure_ascii=False)}\n\n".encode()


LAST = Reply(OPENING + record(9, "last"), stays_open=True)


def rejection(code, **details):
    return Reply(error_response(AyderError(code, "no", **details)).body, STATUS[code], "application/json", has_length=True)


def failures():
    """Yield each way to fail, with the error that the page should see."""
    for code, status in STATUS.items():
        yield pytest.param(rejection(code), code.wire, id=f"{status} {code.name}")
        if status in TEMPORARY_STATUSES:
            body = retry_stream(error_response(AyderError(code, "no"))).body
            yield pytest.param(Reply(body, has_length=True), code.wire, id=f"retry {code.name}")
    for error in ("revision_compacted", "storage_damaged", "no_quorum", "of_a_later_release"):
        yield pytest.param(Reply(OPENING + event("error", {"error": error})), error, id=f"error {error}")
    for reason in (*END_REASONS, "of_a_later_release"):
        yield pytest.param(Reply(OPENING + event("end", {"reason": reason}), stays_open=True), reason, id=f"end {reason}")
    yield pytest.param(Reply(status=0), "connection_lost", id="no response")
    yield pytest.param(Reply(), "connection_lost", id="empty stream")
    yield pytest.param(Reply(OPENING + b": heartbeat\n\n"), "connection_lost", id="ends after a heartbeat")
    yield pytest.param(Reply(OPENING + record(8, "cut")[:-1]), "connection_lost", id="ends within an event")
    yield pytest.param(Reply(OPENING + b"id: 8\ndata: {\n\n"), "bad_response", id="not JSON")
    for status in (200, 204, 400, 404, 502):
        yield pytest.param(Reply(b"<html>", status, "text/html"), "bad_response", id=f"{status} from a proxy")


@pytest.fixture
def node():
    with scripted_node() as node:
        yield node


def start(page, node, *replies):
    node.replies += replies
    page.evaluate(f"start((ticket) => `{node.url}/stream/${{ticket}}`, '7')")


@pytest.mark.parametrize(("reply", "error"), list(failures()))
def test_three_failures_lead_to_a_new_url_and_only_some_lose_the_cursor(page, node, reply, error):
    start(page, node, reply, reply, reply, LAST)
    log = page.log_up_to("last")

    assert node.tickets[-1] > 1
    assert page.evaluate("statuses") in ([error, "connected"], ["connected", error] * 3 + ["connected"])
    assert page.evaluate("subscription.connected")
    if error in LOST_CURSOR:
        assert node.cursors == ["7", None, None, None]
        assert log[-2:] == [f"reset: {error}", "last"]
    else:
        assert node.cursors == ["7"] * 4
        assert log == ["last"]


def test_a_topic_that_does_not_exist_yet_leads_to_one_reset(page, node):
    node.replies += [rejection(ErrorCode.TOPIC_NOT_FOUND), rejection(ErrorCode.TOPIC_NOT_FOUND), LAST]
    page.evaluate(f"start(() => '{node.url}/stream/1')")
    assert page.log_up_to("last") == ["reset: topic_not_found", "last"]


@pytest.mark.parametrize("is_allowed", [False, True])
def test_a_browser_names_its_origin_as_a_cause_only_if_it_got_no_response(page, node, is_allowed):
    node.replies += [Reply(allowed_origin="*" if is_allowed else node.url), Reply(stays_open=True)]
    start(page, node)
    wait_for(lambda: not node.replies, "the requests did not arrive")
    origin = page.evaluate("globalThis.location?.origin")
    has_hint = f"http.cors_origins lacks {origin}" in page.evaluate("subscription.failure.message")
    assert has_hint == (origin is not None and not is_allowed)


@pytest.mark.parametrize(("parameter", "cursor"), [("Last-Event-ID", None), ("since", None), ("max_bytes", "7")])
def test_400_loses_the_cursor_only_if_it_is_about_the_cursor(page, node, parameter, cursor):
    start(page, node, rejection(ErrorCode.INVALID_REQUEST, parameter=parameter), LAST)
    page.log_up_to("last")
    assert node.cursors == ["7", cursor]


@pytest.mark.parametrize(
    ("reply", "tickets"),
    [
        (rejection(ErrorCode.UNAUTHORIZED), [1, 2]),
        (Reply(OPENING + event("end", {"reason": "unauthorized"})), [1, 2]),
        (Reply(OPENING + event("end", {"reason": "leader_changed"})), [1, 1]),
    ],
)
def test_a_url_is_used_again_unless_it_was_rejected(page, node, reply, tickets):
    start(page, node, reply, LAST)
    page.log_up_to("last")
    assert node.tickets == tickets


@pytest.mark.parametrize(
    ("status", "body"), [(0, b""), (200, b""), (200, OPENING), (200, OPENING + b"id: 8\ndata: {"), (503, b"{")]
)
def test_a_silent_connection_is_replaced(page, node, status, body):
    start(page, node, Reply(body, status, stays_open=True), LAST)
    wait_for(lambda: len(node.replies) == 1, "no request arrived")
    if body.startswith(OPENING):
        page.until("subscription.connected")
    page.evaluate("timeOut()")

    assert page.log_up_to("last") == ["last"]
    assert page.evaluate("statuses")[-2:] == ["timeout", "connected"]
    assert node.tickets == [1, 2]
    assert node.cursors == ["7", "7"]
    assert node.disconnected.wait(HANG_S)


def test_an_event_can_arrive_byte_by_byte_and_each_byte_restarts_the_timeout(page, node):
    value = "é\u2028🍵"
    start(page, node, Reply(OPENING, stays_open=True))
    page.until("subscription.connected")
    for byte in b":\n\n" + record(8, value):
        started = page.evaluate("timeoutsStarted")
        node.client.sendall(bytes([byte]))
        page.until(f"timeoutsStarted > {started}")
    assert page.log_up_to(value) == [value]


@pytest.mark.parametrize(
    ("events", "shown"),
    [
        (b"id: 8\n\n: heartbeat\n\n", []),
        (b": heartbeat\nid: 8\n\n", []),
        *((b"id: 8\n" + event(kind, {}), []) for kind in ("start", "position", "of_a_later_release")),
        (b"id: 8\n" + event("skipped", {"log_start_offset": 9}), ["skipped to 9"]),
        (record(8, "x"), ["x"]),
        (b'id:8\r\ndata:{"value":\r\ndata:"x"}\r\n\r\n', ["x"]),
    ],
)
def test_every_id_moves_the_cursor(page, node, events, shown):
    start(page, node, Reply(OPENING + events), LAST)
    assert page.log_up_to("last") == [*shown, "last"]
    assert node.cursors == ["7", "8"]
    assert page.evaluate("subscription.cursor") == "9"


def test_the_empty_stream_of_a_proxy_neither_connects_nor_reports_a_reset(page, node):
    start(page, node, rejection(ErrorCode.EPOCH_CHANGED), Reply(OPENING, has_length=True), Reply(stays_open=True))
    wait_for(lambda: not node.replies, "the requests did not arrive")
    assert page.evaluate("statuses") == ["epoch_changed", "connection_lost"]
    assert page.evaluate("log") == []


@pytest.mark.parametrize("retry_ms", [30_000, 86_400_000])
def test_a_node_can_ask_for_a_delay_of_up_to_30_seconds(page, node, retry_ms):
    start(page, node, Reply(b"retry: %d\n" % retry_ms + event("retry", {"error": "rate_limited"})), Reply(), LAST)
    page.log_up_to("last")
    _, requested, usual = page.evaluate("delays")
    assert 3000 < requested <= 32_000
    assert usual <= 3000


@pytest.mark.parametrize("result", ["null.url", "Promise.reject(new Error())", "undefined", "'http://'", "new Promise(() => {})"])
def test_a_failure_to_get_a_url_is_retried(page, node, result):
    node.replies.append(LAST)
    page.evaluate(f"start((ticket) => ticket === 1 ? {result} : new URL(`{node.url}/stream/2`))")
    if result.startswith("new Promise"):
        page.until("tickets === 1")
        page.evaluate("timeOut()")
    page.log_up_to("last")
    assert page.evaluate("statuses") == ["no_url", "connected"]


def test_an_exception_in_the_page_neither_repeats_nor_blocks_records(page, node):
    page.evaluate("void (show = (item) => { log.push(item.value); throw new Error('a bug in the page'); })")
    start(page, node, Reply(OPENING + record(8, "x") + record(9, "last"), stays_open=True))
    assert page.log_up_to("last") == ["x", "last"]


def test_close_drops_the_events_that_have_already_arrived(page, node):
    page.evaluate("void (show = (item) => { log.push(item.value); subscription.close(); })")
    start(page, node, Reply(OPENING + record(8, "x") + record(9, "y"), stays_open=True))

    assert node.disconnected.wait(HANG_S)
    assert page.evaluate("log") == ["x"]
    assert page.evaluate("subscription.cursor") == "8"
    assert not page.evaluate("subscription.connected")
    assert page.evaluate("delays") == [0], "no retry is scheduled"


@pytest.mark.parametrize(
    ("script", "tickets"),
    [
        ("start(() => url); subscription.close()", 0),
        ("start(() => (subscription.close(), url))", 1),
        ("start(() => null); subscription.addEventListener('status', () => subscription.close())", 1),
    ],
    ids=["at once", "while getting a URL", "before a retry"],
)
def test_no_request_follows_close(page, node, script, tickets):
    page.evaluate(f"{{ const url = '{node.url}/stream/1'; {script} }}")
    page.until(f"tickets >= {tickets}")
    page.evaluate("new Promise((resolve) => setTimeout(resolve, 100))")  # later than any timer of the subscription
    assert page.evaluate("tickets") == tickets
    assert node.tickets == []
