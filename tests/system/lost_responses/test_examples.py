"""The rows of the examples that write what they have read.

A shell script checks its own result. Only its workers' requests are harmed, because a step of the demonstration just stops the
script if it does not get the expected response.
"""

import json
import os
import subprocess
import sys

import pytest

from tests.support.mirroring import MIRROR
from tests.support.postgresql import postgresql, programs
from tests.support.waiting import wait_for
from tests.system.javascript.programs import installed
from tests.system.lost_responses.cell import ROOT
from tests.system.lost_responses.table import DELAY_FAULTS, RESPONSE_FAULTS, Excepted, row

EXAMPLES = ROOT / "examples"


def run_script(cell, name, **variables):
    cell.run("sh", EXAMPLES / name, URL=cell.proxy.url, TOKEN="dev", **variables)


@pytest.fixture(scope="module")
def database():
    """The environment for reaching a private PostgreSQL server."""
    found = programs() or pytest.skip("PostgreSQL is not installed: initdb and psql are needed")
    with postgresql(found, wal_level="logical") as server:
        yield server.environment


@row(only=r"GET /kv/examples/balance-\d+$", max_requests=1)
def test_a_balance_that_could_not_be_read_is_not_taken_for_zero(cell):
    """The workers that get killed are left out, because one might die before it could write a wrong balance."""
    before, after = (EXAMPLES / "18-transaction.sh").read_text().split("for tenths in 2 4 6 8;")
    cell.run("sh", "-c", before + "for tenths in;" + after, URL=cell.proxy.url, TOKEN="dev")


DEMONSTRATED_BOOKINGS = Excepted(
    faults=RESPONSE_FAULTS,
    request="/transaction",
    failure='expected ("committed_offset":0|"error":"condition_failed")',
    page="examples/README.md",
    sentence="prints the responses, and fails if one is unexpected",
)


@row(DEMONSTRATED_BOOKINGS, in_ci=(), only="/consume/|/meta|/transaction", max_requests=7)
def test_each_payment_is_booked_once(cell):
    run_script(cell, "18-transaction.sh")


@row(in_ci=(), only="/records|/commit", max_requests=4)
def test_the_rest_sink_delivers_each_record(cell):
    run_script(cell, "19-rest-sink.sh")


@row(in_ci=(), only="/receive|/ack|/nack", max_requests=6)
def test_the_outbox_delivers_each_event_in_order(cell):
    run_script(cell, "20-webhook-outbox.sh")


LAST_ATTEMPT = Excepted(
    faults=RESPONSE_FAULTS + DELAY_FAULTS,
    request="/receive",
    failure='expected (550|"redriven":1)',
    sentence="A record on its last attempt then becomes a dead letter without having run",
)


@row(LAST_ATTEMPT, in_ci=(), only="/receive|/ack|/nack", max_requests=8)
def test_the_mailer_sends_each_message_once(cell):
    run_script(cell, "21-mailer.sh")


@row(in_ci=(), only="/records", max_requests=2)
def test_the_postgresql_sink_stores_each_record_once(cell, database):
    run_script(cell, "22-postgresql.sh", **database)


@row(in_ci=(), only="^P|GET /kv", max_requests=12, concurrency=2)
def test_the_mirror_equals_its_table(cell, database):
    def execute(statements):
        cell.run("psql", "--no-psqlrc", "-c", statements, **database)

    execute(f"CREATE TABLE {cell.name} (id int PRIMARY KEY); INSERT INTO {cell.name} VALUES (1), (2)")
    cell.direct.kv(cell.name).put("3", "a row that the table does not have")
    cell.run(sys.executable, MIRROR, cell.name, "--once", **database)
    execute(f"SELECT pg_drop_replication_slot('ayder_{cell.name}')")
    cell.proxy.deliver()
    assert [entry.json() for entry in cell.direct.kv(cell.name).items()] == [{"id": "1"}, {"id": "2"}]
    cell.direct.api("DELETE", f"/streams/{cell.name}")


@row(in_ci=(), only="/receive|/transaction|/ack|/nack|/dead-letter", max_requests=8, concurrency=1)  # its names are fixed
def test_the_billing_service_charges_each_customer_once(cell):
    output = cell.run(sys.executable, EXAMPLES / "billing" / "service.py")
    assert "4 paid, 2 dead letters" in " ".join(output)


@row(in_ci=(), concurrency=1)  # its KV key is fixed
def test_the_relay_publishes_each_row_once(cell, tmp_path):
    rows = [json.dumps({"id": number, "topic": cell.name, "order": "A"}) + "\n" for number in range(2)]
    (tmp_path / "outbox.ndjson").write_text("".join(rows))
    state = cell.direct.kv("shop")
    state.delete("published")
    command = [installed("node"), EXAMPLES / "node" / "shop.mjs", "relay"]
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"AYDER_URL": cell.proxy.url}) as relay:
        wait_for(lambda: state.get("published"))
        relay.terminate()
    assert relay.returncode == 0
    assert [json.loads(value)["id"] for value in cell.stored()] == [0, 1]
