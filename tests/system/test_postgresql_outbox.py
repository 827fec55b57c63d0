"""``examples/postgresql/outbox_relay.py`` publishes every committed event of a real PostgreSQL server once, and no other."""

import contextlib
import os
import signal
import subprocess
import sys

import psycopg
import pytest

from ayder.client import Client
from ayder.client.testing import running_cluster
from tests.support.examples import output_fits, run
from tests.support.postgresql import postgresql, programs
from tests.support.waiting import HANG_S, wait_for
from tests.system.docs.pages import ROOT, examples, text_of

pytestmark = pytest.mark.slow

EXAMPLE = ROOT / "examples" / "postgresql"
RELAY = [sys.executable, EXAMPLE / "outbox_relay.py"]
KEYS = ("ann", "bob", None)
PAUSE_BEFORE_DELETE = """
    CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN PERFORM pg_advisory_xact_lock(OLD.value::int); RETURN OLD; END';
    CREATE TRIGGER pause BEFORE DELETE ON outbox FOR EACH ROW EXECUTE FUNCTION pause();
"""
"""Lets a test hold the relay just after it has published an event, by taking the advisory lock with the event's number."""


@pytest.fixture(scope="module")
def cluster():
    with running_cluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def server():
    with postgresql(programs() or pytest.skip("PostgreSQL is not installed: initdb and psql are needed")) as server:
        yield server


@pytest.fixture
def database(server, cluster, monkeypatch):
    """A connection to a database with an empty outbox. The environment points to it and to the cluster."""
    for name, value in {**server.environment, "AYDER_URL": ",".join(cluster.urls), "AYDER_TOKEN": cluster.token}.items():
        monkeypatch.setenv(name, value)
    with psycopg.connect(autocommit=True) as database:
        database.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        database.execute((EXAMPLE / "outbox.sql").read_text())
        yield database


@contextlib.contextmanager
def running_relay():
    """Run the relay, and kill it at the end of the block."""
    with subprocess.Popen(RELAY) as process:
        try:
            yield
        finally:
            process.kill()


def insert(connection, topic, numbers):
    rows = [(topic, KEYS[number % len(KEYS)], str(number)) for number in numbers]
    connection.cursor().executemany("INSERT INTO outbox (topic, key, value) VALUES (%s, %s, %s)", rows)


def wait_for_sql(database, condition):
    wait_for(lambda: database.execute(f"SELECT {condition}").fetchone()[0], lambda: condition)


def wait_until_paused_at(database, number):
    wait_for_sql(database, f"EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND objid = {number} AND NOT granted)")


def wait_until_empty(database):
    wait_for_sql(database, "NOT EXISTS (SELECT FROM outbox)")


def published(topic, **options):
    with Client() as ayder:
        return list(ayder.topic(topic).read(**options))


def test_the_guide_prints_what_it_shows(database, tmp_path):
    database.execute("DROP TABLE outbox")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    for example in examples(text_of("guides/postgresql-events.md")):
        got = run(example, os.environ["AYDER_URL"], tmp_path)
        assert output_fits(example, got), got


def test_no_event_is_lost_or_repeated_through_kills_and_late_commits(database, cluster):
    database.execute(PAUSE_BEFORE_DELETE)
    database.execute("SELECT pg_advisory_lock(20), pg_advisory_lock(60), pg_advisory_lock(130)")
    with psycopg.connect() as latest, psycopg.connect() as late, psycopg.connect() as rolled_back:
        # These rows have the lowest positions.
        insert(latest, "orders", [1002])
        insert(late, "orders", [1000])
        insert(rolled_back, "orders", [-1])
        insert(database, "orders", range(150))
        rolled_back.rollback()

        with running_relay():
            wait_until_paused_at(database, 20)
        database.execute("SELECT pg_advisory_unlock(20)")
        late.commit()  # the next relay's first batch now differs from the one that was interrupted

        with running_relay():
            wait_until_paused_at(database, 60)
            leader = cluster.leader()
            leader.kill()
            database.execute("SELECT pg_advisory_unlock(60)")
            wait_until_paused_at(database, 130)
        leader.start()
        database.execute("SELECT pg_advisory_unlock(130)")

        with running_relay(), running_relay():
            wait_until_empty(database)
            latest.commit()
            wait_until_empty(database)

    records = published("orders")
    assert sorted(record.json() for record in records) == [*range(150), 1000, 1002]
    assert len({record.headers["event-id"] for record in records}) == len(records)
    assert [record.json() for record in published("orders", key="ann")] == [*range(0, 150, len(KEYS)), 1002]


def test_a_rejected_row_is_kept_until_it_is_corrected(database):
    insert(database, "refunds", [0])
    insert(database, "not a topic!", [3])
    insert(database, "refunds", [6])
    failed = subprocess.run([*RELAY, "--once"], capture_output=True, text=True, timeout=HANG_S)
    assert failed.returncode == 1
    assert "position 2" in failed.stderr
    assert database.execute("SELECT position FROM outbox ORDER BY position").fetchall() == [(2,), (3,)]

    database.execute("UPDATE outbox SET topic = 'refunds'")
    subprocess.run([*RELAY, "--once"], check=True, timeout=HANG_S)
    assert [record.json() for record in published("refunds")] == [0, 3, 6]


@pytest.mark.extra
def test_the_setting_in_the_guide_lets_a_successor_replace_a_frozen_relay(database):
    setting = "idle_in_transaction_session_timeout"
    assert setting in text_of("guides/postgresql-events.md")
    database.execute(PAUSE_BEFORE_DELETE)
    database.execute("SELECT pg_advisory_lock(1)")
    insert(database, "returns", range(3))
    database.execute(f"ALTER ROLE CURRENT_USER SET {setting} = '5s'")
    with subprocess.Popen(RELAY) as frozen:
        try:
            wait_until_paused_at(database, 1)
            frozen.send_signal(signal.SIGSTOP)
            database.execute(f"ALTER ROLE CURRENT_USER RESET {setting}")
            database.execute("SELECT pg_advisory_unlock(1)")
            subprocess.run([*RELAY, "--once"], check=True, timeout=HANG_S)
        finally:
            frozen.kill()
    assert sorted(record.json() for record in published("returns")) == [0, 1, 2]
