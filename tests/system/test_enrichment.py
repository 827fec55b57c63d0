"""On three nodes, a pipeline enriches orders from a mirrored PostgreSQL table, through changes, an erasure and kills.

The model knows only what the test did. Each customer has a list of states, and each order may show those from the last one that
was acknowledged before the order was sent, to the last one that had begun when its output was first seen. The mirror runs step by
step, so that the test knows when the topic has acknowledged a change. Nothing waits for the table.
"""

import contextlib
import os
import subprocess
import sys
from itertools import count
from random import Random

import psycopg
import pytest

from ayder.client import Client
from ayder.client.testing import running_cluster
from tests.support.mirroring import mirror
from tests.support.postgresql import postgresql, programs
from tests.support.waiting import wait_for

CUSTOMERS = range(12)
ERASED = 0
QUERY = "select o.n, c.address from orders o left join kv.customers c on o.customer = c._key"


class Model:
    def __init__(self):
        self.states = {customer: [None] for customer in CUSTOMERS}
        self.orders = []
        """Each order's customer, and the index of the oldest state that it may show."""
        self.written = []

    def order(self, customer):
        self.orders.append((customer, len(self.states[customer]) - 1))
        return {"n": len(self.orders) - 1, "customer": str(customer)}

    def erased(self, customer):
        """Forbid the earlier states even to the orders that are still waiting."""
        self.states[customer] = [None] * len(self.states[customer])

    def check(self, row):
        customer, oldest = self.orders[row["n"]]
        assert row["address"] in self.states[customer][oldest:], row
        self.written.append(row["n"])


class Shop:
    def __init__(self, client, database, program):
        self.client = client
        self.database = database
        self.program = program
        self.model = Model()
        self.random = Random(1)
        self.numbers = count()

    def change(self, customers):
        for customer in customers:
            address = f"{next(self.numbers)} Quay Street" if customer == ERASED or self.random.random() < 0.8 else None
            self.model.states[customer].append(address)
            if address is None:
                self.database.execute("DELETE FROM customers WHERE id = %s", [customer])
            else:
                upsert = "INSERT INTO customers VALUES (%s, %s) ON CONFLICT (id) DO UPDATE SET address = excluded.address"
                self.database.execute(upsert, [customer, address])
        while not self.program.send_changes():
            pass

    def order(self):
        orders = [self.model.order(customer) for customer in CUSTOMERS for _ in range(10)]
        self.client.topic("orders").send_batch(orders, partition=self.random.randrange(3))

    def trade(self):
        for _ in range(3):
            self.change(self.random.sample(CUSTOMERS[1:], 6))
            self.order()

    def check_output(self):
        """Check the new rows, and return whether there is one for each order."""
        for record in self.client.topic("enriched").read(len(self.model.written), partition=0):
            self.model.check(record.json())
        return len(self.model.written) >= len(self.model.orders)

    def wait_for_output(self, process):
        wait_for(lambda: self.check_output() or process.poll() is not None, "some orders were not enriched", interval=0.1)
        assert process.poll() is None


@contextlib.contextmanager
def pipeline(cluster):
    """Run the pipeline, and kill it when the block ends."""
    command = [sys.executable, "-m", "ayder", "sql", "--into", "enriched", "--group", "enrich", "--no-person", QUERY]
    with subprocess.Popen(command, env=os.environ | {"AYDER_URL": ",".join(cluster.urls), "AYDER_TOKEN": "dev"}) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def database():
    if (found := programs()) is None:
        pytest.skip("PostgreSQL is not installed: initdb and psql are needed")
    with postgresql(found, wal_level="logical") as server:
        address = {"host": server.environment["PGHOST"], "port": 5432, "user": "example", "dbname": "postgres"}
        with psycopg.connect(autocommit=True, **address) as connection:
            connection.execute("CREATE TABLE customers (id int PRIMARY KEY, address text)")
            yield connection


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.extra
def test_each_order_is_written_once_with_a_row_that_the_model_allows(database):
    with running_cluster() as cluster, Client(cluster.urls, timeout=120) as client:
        client.topic("orders").create(3)
        client.topic("enriched").create(1)
        program = mirror.Mirror(mirror.Source(database, "customers"), mirror.Destination(client, "customers"))
        program.run(once=True)
        shop = Shop(client, database, program)
        shop.change(CUSTOMERS)

        with pipeline(cluster) as process:
            shop.trade()
            shop.wait_for_output(process)
            shop.trade()  # the pipeline is killed with work in progress

        with pipeline(cluster) as process:
            shop.trade()
            shop.wait_for_output(process)

            # The table falls behind, so the next leader inherits its records, the erasure and the waiting orders.
            client.api("POST", "/streams/customers/pause", repeatable=True)
            shop.trade()
            client.erase(str(ERASED), "customers")
            shop.model.erased(ERASED)
            leader = cluster.leader()
            leader.kill()
            shop.order()
            client.api("POST", "/streams/customers/resume", repeatable=True)
            leader.start()
            shop.wait_for_output(process)

            shop.trade()
            cluster.leader().kill()
            shop.trade()
            shop.wait_for_output(process)

        assert client.sql_into(QUERY, into="enriched", group="enrich", follow=False).records == 0
        shop.check_output()
        assert sorted(shop.model.written) == list(range(len(shop.model.orders)))
