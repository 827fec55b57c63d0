"""A PostgreSQL server and an ayder node, between which tests run ``examples/postgresql/mirror.py``."""

import contextlib
import importlib.util
import json
import os
import random
import shutil
import subprocess
import sys
import urllib.request
from pathlib import Path

import psycopg
import pytest

from ayder.client import Client
from tests.support.backups import restored
from tests.support.postgresql import postgresql, programs
from tests.support.server import Server
from tests.support.waiting import HANG_S, wait_for

MIRROR = Path(__file__).parents[2] / "examples" / "postgresql" / "mirror.py"
NOTES = random.Random(1).randbytes(4000).hex()
"""Too large to be stored in its row, even when compressed."""

_spec = importlib.util.spec_from_file_location("postgresql_mirror", MIRROR)
mirror = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(mirror)


class Deployment:
    def __init__(self, server, node, directory):
        self.server = server
        self.node = node
        self.directory = directory
        self.database = self.connect()
        self.execute = self.database.execute
        self.ayder = Client(node.start(), token="dev")

    def connect(self, **options):
        address = {"host": self.server.environment["PGHOST"], "port": 5432, "user": "example", "dbname": "postgres"}
        return psycopg.connect(autocommit=True, **address | options)

    def select(self, query):
        return [row[0] for row in self.execute(query)]

    def reset(self):
        """Remove everything from PostgreSQL, and the mirror of ``customers`` from ayder."""
        self.execute("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")
        for name in self.select("SELECT pubname FROM pg_publication"):
            self.execute(f"DROP PUBLICATION {name}")
        self.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public; GRANT ALL ON SCHEMA public TO PUBLIC")
        if "customers" in self.ayder.topics():
            self.ayder.topic("customers").delete()
        self.delete_query_and_rows()
        self.ayder.kv("customers.mirror").delete("checkpoint")

    # -- running the mirror --
    @contextlib.contextmanager
    def embedded(self, table="customers", **options):
        """Return a ``Mirror`` in this process, which saves the time for imports, and lets a test call it step by step."""
        database = self.connect(**options)
        pid = database.info.backend_pid
        try:
            yield mirror.Mirror(mirror.Source(database, table), mirror.Destination(self.ayder, table))
        finally:
            database.close()
            wait_for(lambda: not self.select(f"SELECT 1 FROM pg_stat_activity WHERE pid = {pid}"))

    def synchronize(self, table="customers", **options):
        with self.embedded(table, **options) as program:
            program.run(once=True)

    @property
    def environment(self):
        return os.environ | self.server.environment | {"AYDER_URL": self.node.url, "AYDER_TOKEN": "dev"}

    def run_once(self, table, program=MIRROR):
        done = self.run_alongside(table, program)
        self.wait_until_disconnected()
        return done

    def run_alongside(self, table, program=MIRROR):
        """Run the program once, while another copy may be running."""
        command = [sys.executable, program, table, "--once"]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=HANG_S)

    @contextlib.contextmanager
    def mirroring(self, table, max_copies=mirror.MAX_COPIES_IN_A_ROW):
        """Run the program, and kill it when the block ends."""
        script = f"import mirror; mirror.MAX_COPIES_IN_A_ROW = {max_copies}; mirror.main()"
        with subprocess.Popen([sys.executable, "-Bc", script, table], cwd=MIRROR.parent, env=self.environment) as process:
            try:
                yield
                assert process.poll() is None
            finally:
                process.kill()
        self.wait_until_disconnected()

    def wait_until_disconnected(self):
        """PostgreSQL releases the program's advisory lock only some time after the program has exited."""
        others = "SELECT FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        wait_for(lambda: not self.execute(others).rowcount, "PostgreSQL did not notice that the program ended")

    # -- comparing the two sides --
    def copy_of(self, table):
        return {entry.key: entry.json() for entry in self.ayder.kv(table).items()}

    def customers(self):
        """Return what the mirror should hold, from the text that PostgreSQL sends for an ordinary query."""
        columns = self.select(
            """SELECT column_name FROM information_schema.columns
               WHERE table_name = 'customers' AND is_generated = 'NEVER' ORDER BY ordinal_position"""
        )
        key = self.select(
            """SELECT column_name FROM information_schema.table_constraints
               JOIN information_schema.key_column_usage USING (constraint_name, table_name)
               WHERE table_name = 'customers' AND constraint_type = 'PRIMARY KEY' ORDER BY ordinal_position"""
        )
        result = self.execute(f"SELECT {', '.join(columns)} FROM ONLY customers").pgresult
        rows = {}
        for number in range(result.ntuples):
            values = [result.get_value(number, index) for index in range(len(columns))]
            row = {name: None if value is None else value.decode() for name, value in zip(columns, values, strict=True)}
            parts = [row[name] for name in key]
            rows[parts[0] if len(parts) == 1 else json.dumps(parts, separators=(",", ":"))] = row
        return rows

    def wait_until_equal(self, change):
        expected = self.customers()
        wait_for(lambda: self.copy_of("customers") == expected, f"the mirror differs after {change}", interval=0.1)

    # -- losses on ayder's side --
    def delete_query_and_rows(self):
        if self.ayder.api("GET", "/streams").json()["streams"]:
            self.ayder.api("DELETE", "/streams/customers")
        for key in self.copy_of("customers"):
            self.ayder.kv("customers").delete(key)

    def back_up(self):
        request = urllib.request.Request(f"{self.node.url}/admin/backup", headers={"Authorization": "Bearer dev"})
        with urllib.request.urlopen(request, timeout=60) as response:
            (self.directory / "backup.tar").write_bytes(response.read())

    def replace_node(self, *, from_backup):
        self.ayder.close()
        self.node.kill()
        shutil.rmtree(self.node.data)
        if from_backup:
            restored(self.directory / "backup.tar", self.node.data, **{"raft.node_id": self.node.node_id})
        self.ayder = Client(self.node.start(), token="dev")


@contextlib.contextmanager
def deployed(directory):
    found = programs()
    if found is None:
        pytest.skip("PostgreSQL is not installed: initdb and psql are needed")
    # Only a transaction that sets ``synchronous_commit = on`` waits for the standby, which does not exist.
    settings = {"wal_level": "logical", "synchronous_standby_names": "absent", "synchronous_commit": "local"}
    segments = {"storage__segment_bytes": 1 << 22, "storage__segment_blocks": 5000}
    with postgresql(found, **settings) as server, Server(directory, logging__level="info", **segments) as node:
        deployment = Deployment(server, node, directory)
        try:
            yield deployment
        finally:
            deployment.ayder.close()
            deployment.database.close()
