"""``examples/postgresql/mirror.py`` keeps a KV table equal to a table in a real PostgreSQL server."""

import contextlib
import json
import os
import random
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

from ayder.client import Client
from tests.support.postgresql import postgresql, programs
from tests.support.server import Server
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

MIRROR = Path(__file__).parents[2] / "examples" / "postgresql" / "mirror.py"
NOTES = random.Random(1).randbytes(20_000).hex()
"""Too large to be stored in its row, even when compressed."""


class Deployment:
    def __init__(self, database, ayder, environment):
        self.execute = database.execute
        self.ayder = ayder
        self.environment = environment

    def run_once(self, table):
        done = self.run_alongside(table)
        self.wait_until_disconnected()
        return done

    def run_alongside(self, table):
        """Run the program once, while another copy may be running."""
        command = [sys.executable, MIRROR, table, "--once"]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=60)

    @contextlib.contextmanager
    def mirroring(self, table):
        """Run the program, and kill it when the block ends."""
        with subprocess.Popen([sys.executable, MIRROR, table], env=self.environment) as process:
            try:
                yield
                assert process.poll() is None
            finally:
                process.kill()
        self.wait_until_disconnected()

    def wait_until_disconnected(self):
        """PostgreSQL releases the program's advisory lock only some time after the program has exited."""
        others = "SELECT FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        wait_for(lambda: not self.execute(others).rowcount, "PostgreSQL did not notice that the program ended", 30)

    def copy_of(self, table):
        return {entry.key: entry.json() for entry in self.ayder.kv(table).items()}

    def customers(self):
        rows = self.execute("SELECT id::text, name, notes FROM customers")
        return {key: {"id": key, "name": name, "notes": notes} for key, name, notes in rows}

    def wait_until_equal(self, change):
        expected = self.customers()
        wait_for(lambda: self.copy_of("customers") == expected, f"the mirror differs after {change}", 30)


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    found = programs()
    if found is None:
        pytest.skip("PostgreSQL is not installed: initdb and psql are needed")
    with postgresql(found, wal_level="logical") as server, Server(tmp_path_factory.mktemp("mirror")) as node:
        url = node.start()
        address = {"host": server.environment["PGHOST"], "user": "example", "dbname": "postgres"}
        with psycopg.connect(autocommit=True, **address) as database, Client(url, token="dev") as ayder:
            yield Deployment(database, ayder, os.environ | server.environment | {"AYDER_URL": url, "AYDER_TOKEN": "dev"})


def test_the_mirror_equals_the_table_after_each_kind_of_change(deployment):
    execute = deployment.execute
    execute("CREATE TABLE customers (id int PRIMARY KEY, name text, notes text)")
    execute("INSERT INTO customers VALUES (1, E'ann\\t\\\\N é', %s), (2, '', NULL)", [NOTES])
    assert execute("SELECT pg_relation_size(reltoastrelid) FROM pg_class WHERE relname = 'customers'").fetchone()[0]
    with deployment.mirroring("customers"):
        deployment.wait_until_equal("the first copy")
        for change in (
            "INSERT INTO customers SELECT n, 'name ' || n FROM generate_series(3, 9) n",
            "UPDATE customers SET name = 'Ann' WHERE id = 1",  # the notes are unchanged
            "UPDATE customers SET id = 100 WHERE id = 1",
            "DELETE FROM customers WHERE id IN (2, 3)",
            "BEGIN; DELETE FROM customers; ROLLBACK; UPDATE customers SET name = NULL WHERE id = 4",
            "BEGIN; INSERT INTO customers VALUES (50); TRUNCATE customers; INSERT INTO customers VALUES (5, 'new'); COMMIT",
        ):
            execute(change)
            deployment.wait_until_equal(change)
        assert "already mirroring" in deployment.run_alongside("customers").stderr

    # Kill the program in the middle of a transaction that is larger than one read of the slot.
    execute("SELECT pg_copy_logical_replication_slot('ayder_customers', 'earlier')")
    execute("INSERT INTO customers SELECT n, 'name ' || n FROM generate_series(10, 6000) n")
    execute("UPDATE customers SET id = -id WHERE id > 5900; DELETE FROM customers WHERE id % 7 = 0")
    with deployment.mirroring("customers"):
        wait_for(lambda: deployment.ayder.kv("customers").get("10"), "the program did not restart", 30)
    execute("TRUNCATE customers; INSERT INTO customers VALUES (1, 'a'), (2, 'b'); UPDATE customers SET id = 3 WHERE id = 1")
    assert deployment.run_once("customers").stderr == ""
    assert deployment.copy_of("customers") == deployment.customers()

    # All of those changes are sent again, as if the program had died just before it advanced the slot.
    execute("SELECT pg_drop_replication_slot('ayder_customers')")
    execute("SELECT pg_copy_logical_replication_slot('earlier', 'ayder_customers')")
    assert deployment.run_once("customers").stderr == ""
    assert deployment.copy_of("customers") == deployment.customers()

    # Without its slot, the program copies the table again, and removes the rows that were deleted meanwhile.
    execute("SELECT pg_drop_replication_slot('ayder_customers')")
    execute("DELETE FROM customers WHERE id = 2")
    assert deployment.run_once("customers").stderr == ""
    assert deployment.copy_of("customers") == deployment.customers() != {}


def test_copied_and_changed_rows_have_the_same_form(deployment):
    deployment.execute(
        """CREATE TABLE stock (shop text, item int, is_sold bool, price numeric, twice int GENERATED ALWAYS AS (2 * item) STORED,
           PRIMARY KEY (shop, item))"""
    )
    for item in (1, 2):
        deployment.execute("INSERT INTO stock VALUES ('a', %s, true, 12.50)", [item])
        assert deployment.run_once("stock").stderr == ""
    copy = {tuple(json.loads(key)): row for key, row in deployment.copy_of("stock").items()}
    assert copy == {("a", item): {"shop": "a", "item": item, "is_sold": "t", "price": "12.50"} for item in "12"}


def test_a_table_without_a_usable_key_is_refused(deployment):
    deployment.execute("CREATE TABLE swaps (id int PRIMARY KEY DEFERRABLE)")
    assert "needs a primary key" in deployment.run_once("swaps").stderr
    assert "swaps" not in deployment.ayder.topics()
