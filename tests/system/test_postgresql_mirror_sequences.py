"""The PostgreSQL mirror equals its table after each step of a seeded sequence of writes, migrations and losses.

Each sequence has every event at least once, in a random order, with random writes before and after it. The writes also show that
the mirror never makes the table reject one.
"""

import itertools
import random

import pytest

from tests.support.mirroring import NOTES, deployed
from tests.support.soak import in_soak
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

KEY = "(SELECT conname FROM pg_constraint WHERE conrelid = 'customers'::regclass AND contype = 'p')"
TABLE = "CREATE TABLE customers (id int PRIMARY KEY, name text, notes text, points int DEFAULT 1, tier tier)"
STAGING = "CREATE TABLE staging (LIKE customers INCLUDING ALL); INSERT INTO staging (id, name) VALUES ({id}, 'staged')"
WRITES = [
    "INSERT INTO customers (id, name, tier) VALUES ({id}, E'a\\t\\\\N é {n}', enum_first(NULL::tier)) ON CONFLICT DO NOTHING",
    "INSERT INTO customers (id, name, notes) VALUES ({id}, '', '{notes}') ON CONFLICT DO NOTHING",
    "UPDATE customers SET name = 'name {n}' WHERE id % 3 = {id} % 3",
    "UPDATE customers SET id = 1000 + {n} WHERE id = (SELECT min(id) FROM customers)",
    "DELETE FROM customers WHERE id % 7 = {id} % 7",
    "SAVEPOINT s; DELETE FROM customers; ROLLBACK TO s; UPDATE customers SET points = {n}; RELEASE s",
]
MIGRATIONS = {
    "truncate": "TRUNCATE customers",
    "stored column": "ALTER TABLE customers ADD g{n} int GENERATED ALWAYS AS (2 * id) STORED",
    "virtual column": "ALTER TABLE customers ADD g{n} int GENERATED ALWAYS AS (3 * id) {virtual}",
    "formerly generated column": """ALTER TABLE customers ADD c{n} int GENERATED ALWAYS AS (id + 1) STORED;
        ALTER TABLE customers ALTER c{n} DROP EXPRESSION""",
    "new column": "ALTER TABLE customers ADD c{n} bool DEFAULT true",
    "replaced column": "ALTER TABLE customers DROP points, ADD points int DEFAULT {n}",
    "renamed column": "ALTER TABLE customers RENAME name TO c{n}; ALTER TABLE customers ADD name text",
    "exchanged columns": """ALTER TABLE customers RENAME name TO was_name; ALTER TABLE customers RENAME notes TO name;
        ALTER TABLE customers RENAME was_name TO notes""",
    "rewritten column": "ALTER TABLE customers ALTER points TYPE int USING points + 1",
    "renamed label": """DO $$ BEGIN
        EXECUTE format('ALTER TYPE tier RENAME VALUE %L TO %L', enum_first(NULL::tier), 'tier {n}'); END $$""",
    "new key": f"""DO $$ BEGIN EXECUTE format('ALTER TABLE customers DROP CONSTRAINT %I', {KEY}); END $$;
        ALTER TABLE customers ADD PRIMARY KEY (id) INCLUDE (tier)""",
    "identity for a while": """ALTER TABLE customers ADD u{n} serial; CREATE UNIQUE INDEX i{n} ON customers (u{n});
        ALTER TABLE customers REPLICA IDENTITY USING INDEX i{n}; DELETE FROM customers WHERE id % 2 = 0;
        ALTER TABLE customers REPLICA IDENTITY DEFAULT, DROP u{n}""",
    "renamed and back": """ALTER TABLE customers RENAME TO clients; UPDATE clients SET name = 'client';
        ALTER TABLE clients RENAME TO customers""",
    "swapped table": f"{STAGING}; ALTER TABLE customers RENAME TO old{{n}}; ALTER TABLE staging RENAME TO customers",
    "recreated table": f"DROP TABLE customers; {TABLE}",
    "dropped publication": "DROP PUBLICATION ayder_customers",
    "publication without the table for a while": """ALTER PUBLICATION ayder_customers DROP TABLE customers;
        UPDATE customers SET name = 'unseen {n}'; ALTER PUBLICATION ayder_customers ADD TABLE customers""",
    "publication without updates for a while": """ALTER PUBLICATION ayder_customers SET (publish = 'insert');
        UPDATE customers SET name = 'unseen {n}';
        ALTER PUBLICATION ayder_customers SET (publish = 'insert, update, delete, truncate')""",
}


class Sequence:
    def __init__(self, deployment, seed):
        self.deployment = deployment
        self.random = random.Random(seed)
        self.numbers = itertools.count()
        deployment.execute(f"CREATE TYPE tier AS ENUM ('basic'); {TABLE}")
        self.write()

    def execute(self, template):
        database = self.deployment.database
        virtual = "VIRTUAL" if database.info.server_version >= 180000 else "STORED"
        with database.transaction():
            database.execute(template.format(id=self.random.randrange(30), n=next(self.numbers), notes=NOTES, virtual=virtual))

    def write(self):
        for template in self.random.choices(WRITES, weights=[3, 3, 2, 2, 1, 1], k=5):
            self.execute(template)

    def shuffled(self, events):
        return self.random.sample(list(events), len(events))

    def perform(self, event):
        self.write()
        if event in MIGRATIONS:
            self.execute(MIGRATIONS[event])
        else:
            LOSSES[event](self)
        self.write()

    def restore(self):
        self.deployment.back_up()
        self.execute("INSERT INTO customers (id) VALUES (-1 - {n})")
        self.deployment.synchronize()
        self.deployment.replace_node(from_backup=True)

    def delete_topic(self):
        # An empty table equals its copy even before the mirror has created the topic.
        wait_for(lambda: "customers" in self.deployment.ayder.topics(), "the mirror did not create its topic")
        self.deployment.ayder.topic("customers").delete()

    def recreate_topic(self):
        self.delete_topic()
        self.deployment.ayder.topic("customers").send_batch([{}] * 200)


LOSSES = {
    "restore": Sequence.restore,
    "new cluster": lambda sequence: sequence.deployment.replace_node(from_backup=False),
    "deleted topic": Sequence.delete_topic,
    "recreated topic": Sequence.recreate_topic,
    "deleted query and rows": lambda sequence: sequence.deployment.delete_query_and_rows(),
    "dropped slot": lambda sequence: sequence.execute("SELECT pg_drop_replication_slot('ayder_customers')"),
}


@pytest.fixture
def deployment(tmp_path):
    with deployed(tmp_path) as deployment:
        yield deployment


@pytest.mark.parametrize("seed", [1, *map(in_soak, range(2, 12))])
def test_events_while_the_mirror_is_stopped(deployment, seed, capsys):
    sequence = Sequence(deployment, seed)
    deployment.synchronize()
    for event in sequence.shuffled(MIGRATIONS | LOSSES):
        sequence.perform(event)
        deployment.synchronize()
        assert deployment.copy_of("customers") == deployment.customers(), event

        capsys.readouterr()
        sequence.write()
        deployment.synchronize()
        assert deployment.copy_of("customers") == deployment.customers(), f"writes after {event}"
        assert capsys.readouterr().out == "", "ordinary writes must not cause a copy"


@pytest.mark.parametrize("seed", [1, *map(in_soak, range(2, 6))])
def test_events_while_the_mirror_runs(deployment, seed):
    sequence = Sequence(deployment, seed)
    # A replaced node has another port, and the mirror could have dropped its publication when a migration names it.
    events = [event for event, statement in MIGRATIONS.items() if "PUBLICATION" not in statement]
    events += ["deleted topic", "recreated topic"]
    # The rows can be equal before a copy has ended, so every event may interrupt the copy that the previous one caused.
    with deployment.mirroring("customers", max_copies=2 * len(events)):
        deployment.wait_until_equal("the first copy")
        for event in sequence.shuffled(events):
            sequence.perform(event)
            deployment.wait_until_equal(event)
