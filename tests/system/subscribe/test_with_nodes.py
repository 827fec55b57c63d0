"""``subscribe.js`` follows every kind of stream of real nodes."""

import json
import re
from itertools import count

import pytest

from tests.support.server import Server
from tests.system.cluster.local import Cluster
from tests.system.console.helpers import Node
from tests.system.docs.pages import text_of
from tests.system.subscribe.runtimes import in_chromium

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("subscribe.js with nodes")]
only_in_chromium = pytest.mark.parametrize("runtime", [in_chromium], ids=["chromium"], indirect=True)

KEY = "ann%20%FF"  # not UTF-8, so URLSearchParams would change it
TOPIC = "/broker/topics/{}/records?key=" + KEY
PARTITION = "/broker/topics/{}/0/records?key=" + KEY
WATCH = "/kv/{}?watch=1"
RECORDS = [(target, storage) for target in (TOPIC, PARTITION) for storage in ("sealed", "rocket")]
FROM_NOW = [*((target + "&from=latest", storage) for target, storage in RECORDS), (WATCH, "kv"), ("/kv/{}/k?watch=1", "kv")]
END_POSITIONS = {TOPIC: ("next_cursor", "cursor"), PARTITION: ("next_offset", "offset"), WATCH: ("revision", "since")}
"""The field in which a page reports its end, and the parameter that starts a stream there."""
HISTORY = 20
_numbers = count()


class Source:
    """A new topic or namespace."""

    def __init__(self, node, storage):
        self.node = node
        self.name = f"s{next(_numbers)}"
        self._storage = storage
        self.create()

    def create(self):
        if self._storage != "kv":
            self.node.call("POST", "/broker/topics", {"name": self.name, "partitions": 2, "storage": self._storage})

    def write(self, *values):
        for value in values:
            if self._storage == "kv":
                self.node.call("PUT", f"/kv/{self.name}/k", value.encode())
            else:
                self.node.call("POST", f"/broker/topics/{self.name}/produce?partition=0&key={KEY}", value.encode())


def follow(page, address, url, cursor="", **options):
    """Subscribe with tickets from the node at the page's variable ``address``, and wait until the stream has opened."""
    request = {"method": "POST", "headers": {"Authorization": "Bearer dev"}, "body": json.dumps({"url": url, **options})}
    page.evaluate(f"""
      globalThis.address = "{address}";
      start(async () => {{
        const response = await fetch(address + "/tickets?forward=1", {json.dumps(request)});
        return new URL((await response.json()).url, address);
      }}, "{cursor}")""")
    page.until("statuses.includes('connected')")


def ticket_from_the_end(source, target):
    """Return a ticket's URL with the current end as its absolute start position."""
    node, url = source.node, target.format(source.name)
    field, parameter = END_POSITIONS[target]
    end = node.call("GET", url)[field]
    return node.url + node.call("POST", "/tickets", {"url": f"{url}&{parameter}={end}"})["url"]


def go_offline(page):
    """Break the connection until the subscription has given up its URL."""
    tickets = page.evaluate("goOffline(), tickets")
    page.until(f"tickets > {tickets}")


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    settings = {"kv__history_revisions": HISTORY, "kv__history_memory_bytes": 0}
    with Server(tmp_path_factory.mktemp("node"), http__cors_origins="*", **settings) as server:
        yield Node(server.start())


@pytest.mark.parametrize(("target", "storage"), FROM_NOW)
def test_a_new_ticket_continues_before_and_after_the_first_event(page, node, target, storage):
    source = Source(node, storage)
    source.write("old")
    follow(page, node.url, target.format(source.name))
    for value in ("one", "two"):
        go_offline(page)
        source.write(value)
        page.evaluate("isOffline = false")
        page.log_up_to(value)
    source.write("three")
    assert page.log_up_to("three") == ["one", "two", "three"]


@pytest.mark.parametrize(("target", "storage"), [*RECORDS, (WATCH, "kv")])
def test_a_new_ticket_with_a_later_absolute_start_skips_nothing(page, node, target, storage):
    source = Source(node, storage)
    page.evaluate(f"globalThis.ticketUrl = '{ticket_from_the_end(source, target)}'; start(() => ticketUrl)")
    page.until("subscription.connected")
    go_offline(page)
    source.write("one")
    page.evaluate(f"ticketUrl = '{ticket_from_the_end(source, target)}'")
    go_offline(page)
    page.evaluate("isOffline = false")
    source.write("two")
    assert page.log_up_to("two") == ["one", "two"]


def test_a_start_position_that_becomes_unusable_before_the_first_event_is_reset(page, node):
    source = Source(node, "kv")
    page.evaluate(f"globalThis.ticketUrl = '{ticket_from_the_end(source, WATCH)}'; start(() => ticketUrl)")
    page.until("subscription.connected")
    go_offline(page)
    source.write(*["missed"] * 2 * HISTORY)
    node.call("POST", "/admin/snapshot")  # the history is trimmed when it is written to disk
    page.evaluate(f"ticketUrl = '{ticket_from_the_end(source, WATCH)}'")
    go_offline(page)
    page.evaluate("isOffline = false")
    source.write("new")
    assert page.log_up_to("new") == ["reset: revision_compacted", "new"]


@pytest.mark.parametrize("new", [["a"], ["a", "b", "c"]], ids=["fewer records", "more records"])
@pytest.mark.parametrize("is_offline", [False, True], ids=["online", "offline"])
@pytest.mark.parametrize(("target", "storage"), RECORDS)
def test_a_recreated_topic_is_reported_and_read_from_its_start(page, node, target, storage, is_offline, new):
    source = Source(node, storage)
    source.write("one", "two")
    follow(page, node.url, target.format(source.name))
    page.log_up_to("two")
    if is_offline:
        go_offline(page)
    node.call("DELETE", f"/broker/topics/{source.name}")
    source.create()
    source.write(*new)
    page.evaluate("isOffline = false")
    assert [entry.partition(":")[0] for entry in page.log_up_to(new[-1])] == ["one", "two", "reset", *new]


@pytest.mark.parametrize("target", [TOPIC, PARTITION])
def test_records_that_retention_deleted_are_reported(page, node, target):
    source = Source(node, "sealed")
    follow(page, node.url, target.format(source.name) + "&from=latest")
    go_offline(page)
    source.write("deleted", "kept")
    node.call("POST", "/broker/delete-before", {"topic": source.name, "partition": 0, "before_offset": 1})
    page.evaluate("isOffline = false")
    assert page.log_up_to("kept") == ["skipped to 1", "kept"]


@pytest.mark.parametrize(
    ("target", "storage", "cursor", "error"),
    [
        (WATCH, "kv", "1", "revision_compacted"),
        (WATCH, "kv", "999999", "invalid_request"),
        (PARTITION + "&from=latest", "sealed", "999999", "offset_out_of_range"),
        *((target, storage, "nonsense", "invalid_request") for target, storage in FROM_NOW),
    ],
)
def test_an_unusable_cursor_is_reported_once_the_new_stream_is_open(page, node, target, storage, cursor, error):
    source = Source(node, storage)
    source.write("old")
    if error == "revision_compacted":
        source.write(*["old"] * 2 * HISTORY)
        node.call("POST", "/admin/snapshot")  # the history is trimmed when it is written to disk
    follow(page, node.url, target.format(source.name), cursor)
    source.write("new")
    assert page.log_up_to("new") == [f"reset: {error}", "new"]


def test_a_stream_that_ends_with_its_ticket_continues_with_the_next(page, node):
    source = Source(node, "sealed")
    source.write("one")
    follow(page, node.url, TOPIC.format(source.name), ttl_ms=1000, end_at_expiry=True)
    page.until("statuses.join().includes('connected,unauthorized')")
    source.write("two")
    assert page.log_up_to("two") == ["one", "two"]


@only_in_chromium
def test_the_script_in_the_guide(page, node):
    source = Source(node, "sealed")
    source.write("one")
    url = node.url + node.call("POST", "/tickets", {"url": TOPIC.format(source.name)})["url"]
    script = "".join(re.findall(r"(?s)```js\n(.*?)```", text_of("guides/filtering.md")))
    script = script.replace("https://events.example.com", node.url).replace(
        "/my/activity-url", "data:," + url.replace("%", "%25")
    )
    script += """
        const timers = new Set();
        const setTimeout = (callback) => timers.add(callback) && callback;
        const clearTimeout = (timer) => timers.delete(timer);
        Object.assign(globalThis, { subscription, passTime: () => timers.forEach((callback) => callback()) });
    """
    page.evaluate("""document.body.innerHTML = '<p id="offline">offline</p><pre id="activity"></pre>'""")
    page.evaluate(f"import(URL.createObjectURL(new Blob([{json.dumps(script)}], {{ type: 'text/javascript' }})))")
    page.until("document.body.innerText.trim() === 'one'")

    for is_long_outage in (False, True):
        page.evaluate("goOffline()")
        page.until("!subscription.connected")
        if is_long_outage:
            page.evaluate("passTime()")
        assert ("offline" in page.evaluate("document.body.innerText")) == is_long_outage

        page.evaluate("isOffline = false")
        page.until("subscription.connected")
        page.evaluate("passTime()")
        assert "offline" not in page.evaluate("document.body.innerText")


@only_in_chromium
@pytest.mark.parametrize(("storage", "between"), [("sealed", []), ("rocket", ["reset: epoch_changed"])])
def test_a_page_moves_to_another_node_when_the_leader_dies(page, tmp_path, storage, between):
    # An unplanned election would empty the rocket topic before the page has read it.
    with Cluster(tmp_path, http__cors_origins="*") as cluster:
        cluster.forwards = True
        cluster.start()
        cluster.wait_founded()
        nodes = {name: Node(f"http://127.0.0.1:{port}") for name, port in cluster.client_ports.items()}
        leader = cluster.wait_leader()
        source = Source(nodes.pop(leader), storage)
        source.write("one")
        follow(page, source.node.url, TOPIC.format(source.name))
        page.log_up_to("one")

        cluster.kill(leader)
        source.node = nodes.pop(cluster.wait_leader())
        source.write("two")
        (follower,) = nodes.values()
        page.evaluate(f"address = '{follower.url}'")
        assert page.log_up_to("two") == ["one", *between, "two"]
