"""The rows of the JavaScript client."""

import json
import re

import pytest

from ayder.http.once import is_administrative
from ayder.http.routes import table
from tests.support.releases import ROOT
from tests.support.soak import in_soak
from tests.support.waiting import LONG_LEASE_S
from tests.system.javascript.programs import HERE
from tests.system.lost_responses.cell import VALUES, Cell
from tests.system.lost_responses.table import RESPONSE_FAULTS, row

LEASE = f"const leaseMs = {LONG_LEASE_S * 1000};"
NO_DEADLINES = f'(await import("{(HERE / "scenario_helpers.mjs").as_uri()}")).stopClock();'
"""A last request has five seconds, which a stall of the machine could use up."""


@pytest.mark.parametrize("order", [in_soak("none"), in_soak("key"), "partition"])
@row()
def test_jobs_start_once_and_in_order(cell, order):
    cell.fill(order)
    source = """
        const seen = new Set();
        const handle = (job) => {
          console.log(job.text());
          if (seen.add(job.text()).size === 4) stop.abort();
        };
        await bus.work(name, name, handle, { concurrency: 2, leaseMs, signal });
    """
    cell.started = cell.js(LEASE + source)
    cell.check_jobs(order)
    assert cell.messages == ""


@row(only="/release", in_ci=("silence",))
def test_a_stopping_worker_repeats_the_release_of_its_partitions(cell):
    cell.fill("partition", ["0"])
    cell.js(NO_DEADLINES + LEASE + "await bus.work(name, name, () => stop.abort(), { leaseMs, signal });")
    assert cell.messages == ""


@row(only="/commit", in_ci=("silence",))
def test_a_stopping_consumer_repeats_its_last_commit(cell):
    cell.fill(values=["0"])
    cell.js(NO_DEADLINES + "await bus.consume(name, name, () => stop.abort(), { signal });")
    assert cell.messages == ""
    assert cell.unread() == []


@row(only="/nack|/dead-letter")
def test_failures_are_reported_once_and_are_not_lost_leases(cell):
    cell.fill("key", ["0"], dead_letter=cell.name + ".dead")
    source = """
        const handle = (job) => {
          console.log(job.attempt);
          if (job.attempt === 1) throw new Error();
          stop.abort();
          throw new PermanentError();
        };
        await bus.work(name, name, handle, { leaseMs, signal });
    """
    assert cell.js(LEASE + source) == ["1", "2"]
    assert cell.stored(".dead") == ["0"]
    assert [line for line in cell.messages.splitlines() if " failed: " not in line] == []


@row(max_requests=3)
def test_a_transaction_writes_each_result_once(cell):
    cell.fill("partition")
    cell.direct.topic(cell.name + ".out").create(1)
    source = """
        async function handle(job) {
          const produce = { topic: `${name}.out`, value: job.text() };
          const ack = { topic: name, group: name, receipts: [job.receipt] };
          const body = { operations: [{ produce }, { ack }] };
          if (job.text() === "3") stop.abort();
          await bus.request("POST", "/broker/transaction", { body, idempotencyKey: job.receipt });
        }
        await bus.work(name, name, handle, { leaseMs, signal });
    """
    cell.js(LEASE + source)
    assert cell.stored(".out") == VALUES
    assert cell.unread() == []
    assert cell.messages == ""


@row(only="/ack")
def test_a_repeated_acknowledgement_is_not_said_to_have_failed(cell):
    cell.fill("none", ["0"])
    cell.js("""
        const queue = `/broker/queue/${name}/${name}`;
        const [{ receipt }] = (await bus.request("POST", `${queue}/receive`)).json().messages;
        const acknowledging = bus.request("POST", `${queue}/ack`, { body: { receipts: [receipt] }, repeatable: true });
        await acknowledging.catch((error) => assert.equal(error.outcome, "unknown"));
    """)
    assert cell.unread() == []


@row(in_ci=("drop-response", "last"))
def test_records_and_keys_are_written_once(cell):
    cell.js("""
        await bus.publish(name, "0", { key: "k" });
        await bus.publishBatch(name, [..."123"].map((value) => ({ value, key: "k" })));
        const keys = bus.kv(name);
        const cas = await keys.put("k", "old", { cas: 0 });
        assert.equal((await keys.get("k")).cas, cas);
        assert.equal(await keys.delete("k"), true);
    """)
    cell.direct.kv(cell.name).put("k", "later")
    assert cell.stored() == VALUES
    assert cell.direct.kv(cell.name).get("k").text == "later"


@pytest.mark.parametrize(("start", "interval_ms"), [in_soak("earliest", 0), ("latest", 0), ("latest", 10)])
@row()
def test_a_consumer_that_starts_before_its_topic_and_fails_skips_nothing(cell, start, interval_ms):
    source = """
        const records = [..."0123"].map((value) => ({ value, key: "k" }));
        const publish = (warning) => warning.includes("no topic") && bus.publishBatch(name, records);
        const fail = () => Promise.reject(new Error("down"));
        await assert.rejects(connect({ onWarning: publish }).consume(name, name, fail, options), /down/);
        const handle = (record) => {
          console.log(record.text());
          if (record.text() === "3") stop.abort();
        };
        await bus.consume(name, name, handle, { ...options, signal });
    """
    cell.started = cell.js(f'const options = {{ start: "{start}", commitIntervalMs: {interval_ms} }};' + source)
    cell.check_jobs("key")


@row(only="/members/|/commit", max_requests=12)
def test_a_join_and_two_stops_repeat_no_record(cell):
    cell.topic.create(2)
    source = """
        const owned = [0, 0];
        const stops = [new AbortController(), new AbortController()];
        let handled = 0;
        function join(number) {
          const handle = (record) => (handled += 1) && console.log(record.text());
          const onRebalance = (gained, lost) => (owned[number] += gained.length - lost.length);
          const { signal } = stops[number];
          return bus.consume(name, name, handle, { share: true, commitIntervalMs: 600_000, onRebalance, signal });
        }
        async function until(condition) {
          while (!condition()) await new Promise((resolve) => setTimeout(resolve, 20));
        }
        async function publishAndWait(value) {
          await bus.publishBatch(name, [0, 1].map((partition) => ({ value: `${partition}:${value}`, partition })));
          await until(() => handled >= 2 * (value + 1));
        }

        const first = join(0);
        await publishAndWait(0);
        await publishAndWait(1);
        const second = join(1);
        await until(() => owned[1] === 1);
        await publishAndWait(2);
        stops[0].abort();
        await first;
        await publishAndWait(3);
        stops[1].abort();
        await second;
    """
    handled = cell.js(source)
    by_partition = sorted(handled, key=lambda value: value[0])
    assert by_partition == [f"{partition}:{value}" for partition in range(2) for value in VALUES]
    assert cell.unread() == []


@row(max_requests=8)
def test_a_member_writes_each_result_once_in_a_transaction(cell):
    cell.fill()
    cell.direct.topic(cell.name + ".out").create(1)
    source = """
        async function handle(record) {
          const { topic, partition, offset, member } = record;
          const produce = { topic: `${name}.out`, value: record.text() };
          const body = { operations: [{ produce }, { commit: { topic, group: name, partition, offset, member } }] };
          await bus.request("POST", "/broker/transaction", { body, idempotencyKey: `${member} ${offset}` });
          if (record.text() === "3") stop.abort();
        }
        await bus.consume(name, name, handle, { share: true, signal });
    """
    cell.js(source)
    assert cell.stored(".out") == VALUES
    assert cell.unread() == []


@row(only="/transaction|/topics/")
def test_a_members_dead_letter_is_written_once(cell):
    cell.fill()
    source = """
        function handle(record) {
          console.log(record.text());
          if (record.text() === "1") throw new PermanentError();
          if (record.text() === "3") stop.abort();
        }
        await bus.consume(name, name, handle, { share: true, deadLetter: `${name}.dead`, signal });
    """
    assert cell.js(source) == VALUES
    assert cell.stored(".dead") == ["1"]
    assert cell.unread() == []


@row()
def test_batches_skip_and_repeat_nothing(cell):
    cell.fill()
    source = """
        function handle(records) {
          for (const record of records) console.log(record.text());
          if (records.at(-1).text() === "3") stop.abort();
        }
        await bus.consumeBatches(name, name, handle, { size: 3, maxWaitMs: 50, signal });
    """
    cell.started = cell.js(source)
    cell.check_jobs("key")


ADMINISTRATIVE_REQUESTS = {
    "delete-topic": ("DELETE", "/broker/topics/NAME", ""),
    "delete-queue": ("DELETE", "/broker/queue/NAME/NAME", ""),
    "purge": ("POST", "/broker/queue/NAME/NAME/purge", ""),
    "seek": ("POST", "/broker/groups/NAME/reset", {"topic": "NAME", "to": "latest"}),
    "rewind": ("POST", "/broker/commit", {"topic": "NAME", "group": "NAME", "partition": 0, "offset": -1, "reset": True}),
    "erase": ("POST", "/broker/erase", {"topics": ["NAME"], "keys": ["k"]}),
}


@pytest.mark.parametrize("kind", ADMINISTRATIVE_REQUESTS)
@row(in_ci=("drop-response", "last"), only="^(?!GET)")
def test_an_administrative_request_with_a_key_spares_later_work(cell, kind):
    def write_later():
        cell.fill("none", ["later"])
        cell.direct.group(cell.name).seek(cell.name, -1)

    cell.fill("none", ["old"])
    ensure_written = cell.write_when_lost(write_later) if cell.fault in RESPONSE_FAULTS else write_later
    request = json.dumps(ADMINISTRATIVE_REQUESTS[kind]).replace("NAME", cell.name)
    cell.js(f"const [method, path, body] = {request}; await bus.request(method, path, {{ body, idempotencyKey: name }});")
    ensure_written()
    assert cell.unread() == ["later"]
    assert cell.queue.info()["ready"] == 1


@pytest.mark.slow
def test_the_client_and_the_node_agree_on_which_paths_are_administrative(node):
    routes = [route for route in table() if not route.read_only and not route.template.startswith(("/admin", "/ha"))]
    cases = [(route.method, re.sub(r"\{.*?\}", "none", route.template), is_administrative(route)) for route in routes]
    source = f"""
        const {{ classify }} = await import("{(ROOT / "ayder/javascript/client/raw_requests.js").as_uri()}");
        for (const [method, path, expected] of {json.dumps(cases)}) {{
          assert.equal(Boolean(classify(method, path, {{ reset: true }}).isAdministrative), expected, method + " " + path);
        }}
    """
    with Cell(node) as cell:
        cell.js(source)
