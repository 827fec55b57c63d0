"""``examples/postgresql/mirror.py`` keeps a KV table equal to a table in a real PostgreSQL server, and does it no harm."""

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from tests.support.mirroring import NOTES, deployed, mirror
from tests.support.releases import released_source
from tests.support.soak import in_soak
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

GENERATED = "ADD twice int GENERATED ALWAYS AS (2 * id) STORED"
RESET = "ALTER TABLE customers REPLICA IDENTITY DEFAULT"


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with deployed(tmp_path_factory.mktemp("mirror")) as deployment:
        yield deployment


@pytest.fixture
def deployment(servers):
    servers.reset()
    return servers


@pytest.fixture
def shop(deployment):
    """A deployment with three customers, who have large notes."""
    deployment.execute("CREATE TABLE customers (id int PRIMARY KEY, name text NOT NULL, notes text, is_new bool DEFAULT true)")
    deployment.execute("INSERT INTO customers SELECT n, 'name ' || n, %s FROM generate_series(1, 3) n", [NOTES])
    return deployment


def assert_equal_after_a_run(deployment, **options):
    deployment.synchronize(**options)
    assert deployment.copy_of("customers") == deployment.customers()


def replication_objects(deployment):
    return deployment.select("SELECT pubname FROM pg_publication UNION ALL SELECT slot_name FROM pg_replication_slots")


def before_first_call(instance, method, action):
    original = getattr(instance, method)

    def replacement(*arguments, **options):
        setattr(instance, method, original)
        action()
        return original(*arguments, **options)

    setattr(instance, method, replacement)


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
        wait_for(lambda: deployment.ayder.kv("customers").get("10"), "the program did not restart")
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
        """CREATE TABLE customers (shop text, item int, is_sold bool, price numeric,
           twice int GENERATED ALWAYS AS (2 * item) STORED, PRIMARY KEY (shop, item))"""
    )
    for item in (1, 2):
        deployment.execute("INSERT INTO customers VALUES ('a', %s, true, 12.50)", [item])
        assert deployment.run_once("customers").stderr == ""
    copy = {tuple(json.loads(key)): row for key, row in deployment.copy_of("customers").items()}
    assert copy == {("a", item): {"shop": "a", "item": item, "is_sold": "t", "price": "12.50"} for item in "12"}


# -- no harm to the source --
NO_KEY = "ALTER TABLE customers DROP CONSTRAINT customers_pkey"
BY_NAME = "CREATE UNIQUE INDEX by_name ON customers (name); ALTER TABLE customers REPLICA IDENTITY USING INDEX by_name"
UNSUITABLE = {
    "no key": (NO_KEY, "needs a primary key"),
    "deferrable key": (f"{NO_KEY}, ADD PRIMARY KEY (id) DEFERRABLE", "needs a primary key"),
    "generated key": (f"{NO_KEY}, {GENERATED}, ADD PRIMARY KEY (twice)", "without generated columns"),
    "no identity": ("ALTER TABLE customers REPLICA IDENTITY NOTHING", RESET),
    "identity without the key": (BY_NAME, RESET),
    "dropped identity": (f"{BY_NAME}; DROP INDEX by_name", RESET),
    "identity that only includes the key": (BY_NAME.replace("(name)", "(name) INCLUDE (id)"), RESET),
    "long key": ("ALTER TABLE customers ALTER id TYPE text USING repeat(id::text, 400)", "1 to 380 bytes"),
    "partitioned": (
        "DROP TABLE customers; CREATE TABLE customers (id int PRIMARY KEY, notes text) PARTITION BY HASH (id)",
        "partitioned",
    ),
    "unlogged": ("DROP TABLE customers; CREATE UNLOGGED TABLE customers (id int PRIMARY KEY, notes text)", "unlogged"),
}


def assert_refused_without_harm(deployment, reason):
    with pytest.raises(mirror.UnsuitableTable, match=reason):
        deployment.synchronize()
    assert replication_objects(deployment) == []
    deployment.execute("UPDATE customers SET notes = ''; DELETE FROM customers")


@pytest.mark.parametrize("was_mirrored", [False, True])
@pytest.mark.parametrize(("migration", "reason"), UNSUITABLE.values(), ids=UNSUITABLE)
def test_an_unsuitable_table_is_refused_and_stays_writable(shop, migration, reason, was_mirrored):
    if was_mirrored:
        shop.synchronize()
    shop.execute(migration)
    assert_refused_without_harm(shop, reason)


@pytest.mark.parametrize("identity", ["FULL", "USING INDEX wide"])
def test_a_generated_column_in_the_identity_is_refused_where_it_would_make_updates_fail(shop, identity):
    shop.synchronize()
    shop.execute(f"ALTER TABLE customers {GENERATED} NOT NULL; CREATE UNIQUE INDEX wide ON customers (id, twice)")
    shop.execute(f"ALTER TABLE customers REPLICA IDENTITY {identity}")
    try:
        shop.execute("UPDATE customers SET name = 'Ann'")
    except psycopg.errors.InvalidColumnReference:  # from PostgreSQL 18
        assert_refused_without_harm(shop, RESET)
    else:
        assert_equal_after_a_run(shop)


def test_a_refusal_is_an_exit_with_the_reason_and_creates_nothing(deployment):
    deployment.execute("CREATE TABLE swaps (id int PRIMARY KEY DEFERRABLE)")
    done = deployment.run_once("swaps")
    assert (done.returncode, done.stderr) == (1, "cannot mirror swaps: it needs a primary key that is not deferrable\n")
    assert "swaps" not in deployment.ayder.topics()


def test_the_slot_of_another_database_is_left_alone(shop):
    shop.synchronize()
    with pytest.raises(mirror.MirrorError, match="another database"):
        shop.synchronize(dbname="template1")
    assert replication_objects(shop) == ["ayder_customers"] * 2


def test_it_takes_over_from_release_0_6_0(shop, tmp_path):
    old = released_source("0.6.0", tmp_path, ["examples/postgresql"]) / "examples/postgresql/mirror.py"
    assert shop.run_once("customers", old).returncode == 0
    shop.execute("UPDATE customers SET id = 10 WHERE id = 1; DELETE FROM customers WHERE id = 2")
    done = shop.run_once("customers")
    assert (done.returncode, done.stderr) == (0, "")
    assert RESET in done.stdout
    assert shop.copy_of("customers") == shop.customers()
    assert shop.select("SELECT relreplident FROM pg_class WHERE relname = 'customers'") == ["f"]

    shop.execute(f"UPDATE customers SET id = 11 WHERE id = 10; {RESET}; UPDATE customers SET id = 12 WHERE id = 3")
    assert shop.run_once("customers").stdout == ""
    assert shop.copy_of("customers") == shop.customers()


def test_an_idle_mirror_does_not_fill_the_log(shop):
    shop.execute("CREATE TABLE other (n int)")
    with shop.embedded() as program:
        program.run(once=True)
        size = shop.server.log.stat().st_size
        for _ in range(3):
            shop.execute("INSERT INTO other VALUES (1)")
            end = program.source.log_end()
            assert program.send_changes() == mirror.IDLE_POLL_S
            assert mirror.lsn_order(program.source.slot_position()) >= mirror.lsn_order(end)
    assert b"logical decoding" not in shop.server.log.read_bytes()[size:]


def test_an_ordinary_role_reads_the_slot_only_if_the_log_has_grown_and_needs_every_row(shop):
    shop.execute(
        "CREATE ROLE app LOGIN REPLICATION; GRANT CREATE ON DATABASE postgres TO app; ALTER TABLE customers OWNER TO app"
    )
    with shop.embedded(user="app") as program:
        program.run(once=True)
        size = shop.server.log.stat().st_size
        for _ in range(20):
            program.send_changes()
    assert shop.server.log.read_bytes()[size:].count(b"starting logical decoding") < 10  # PostgreSQL logs some work of its own

    shop.execute("ALTER TABLE customers ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY, ADD city text")
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        shop.synchronize(user="app")
    assert len(shop.copy_of("customers")) == 3


# -- omitted values --
@pytest.mark.parametrize("identity", ["DEFAULT", "FULL", "USING INDEX wide"])
def test_updates_that_omit_a_large_value(shop, identity, capsys):
    shop.execute(f"CREATE UNIQUE INDEX wide ON customers (name, id); ALTER TABLE customers REPLICA IDENTITY {identity}")
    shop.synchronize()
    capsys.readouterr()
    shop.execute("UPDATE customers SET name = 'Ann' WHERE id = 1")
    shop.execute("UPDATE customers SET id = 20 WHERE id = 2; UPDATE customers SET id = 21 WHERE id = 20")
    shop.execute("UPDATE customers SET id = 30 WHERE id = 3; DELETE FROM customers WHERE id = 30")
    assert_equal_after_a_run(shop)
    assert "copying" not in capsys.readouterr().out


@pytest.mark.parametrize(
    ("definition", "key", "is_copied"),
    [
        ("CREATE TYPE code AS (number int)", "(1)", False),
        ("CREATE TYPE letter AS ENUM ('a'); CREATE DOMAIN code AS letter", "a", True),  # such a domain has no = operator
    ],
    ids=["composite", "no operator"],
)
def test_an_update_that_omits_a_large_value_passes_with_any_type_of_key(deployment, definition, key, is_copied, capsys):
    deployment.execute(f"{definition}; CREATE TABLE customers (id code PRIMARY KEY, name text, notes text)")
    deployment.execute(f"INSERT INTO customers VALUES ('{key}', 'Ann', '{NOTES}')")
    deployment.synchronize()
    capsys.readouterr()
    deployment.execute("UPDATE customers SET name = 'Bob'")
    assert_equal_after_a_run(deployment)
    assert ("copying" in capsys.readouterr().out) == is_copied


def test_a_lookup_that_times_out_does_not_lead_to_a_copy(shop):
    with shop.embedded(options="-c lock_timeout=1") as program:
        table = program.source.describe()
        with shop.database.transaction():
            shop.execute("LOCK customers")
            with pytest.raises(psycopg.errors.LockNotAvailable):
                list(program.source.rows(table, like={"id": "1"}))


@contextlib.contextmanager
def logged_but_invisible(deployment, statement):
    """Commit a statement that waits for a synchronous standby. Yield a function that ends the wait."""
    with deployment.connect(options="-c synchronous_commit=on") as session, ThreadPoolExecutor() as threads:
        pid = session.info.backend_pid
        committed = threads.submit(session.execute, statement)

        def release():
            deployment.execute(f"SELECT pg_cancel_backend({pid})")
            committed.result()

        try:
            wait_for(lambda: deployment.select("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"))
            yield release
        finally:
            release()


def test_a_row_is_selected_only_when_its_update_is_visible(shop, monkeypatch):
    shop.synchronize()
    update = "UPDATE customers SET name = 'Ann', id = 10 WHERE id = 1"
    with logged_but_invisible(shop, update) as release, shop.embedded() as program:
        running = program.source.running_transactions

        def release_after_the_first_look():
            transactions = running()
            release()
            return transactions

        monkeypatch.setattr(program.source, "running_transactions", release_after_the_first_look)
        program.run(once=True)
    assert shop.copy_of("customers") == shop.customers()


# -- out of step --
SWAP = """CREATE TABLE staging (LIKE customers INCLUDING ALL); INSERT INTO staging VALUES (1, 'Anna'), (9, 'Ida');
          ALTER TABLE customers RENAME TO retired; ALTER TABLE staging RENAME TO customers"""


def test_a_new_copy_overwrites_rows_before_it_deletes_the_missing_ones(shop):
    shop.ayder.topic("customers").create(1)
    shop.synchronize()
    shop.execute(SWAP)
    assert_equal_after_a_run(shop)
    records = [(record.key, bool(record.value)) for record in shop.ayder.topic("customers").read(3)]
    assert records == [(b"1", True), (b"9", True), (b"2", False), (b"3", False)]


@pytest.mark.parametrize("migration", [SWAP, "ALTER TABLE customers RENAME notes TO remarks"], ids=["swap", "rename"])
@pytest.mark.parametrize("step", ["publish", "wait_until_visible", "rows", "peek"])
def test_a_migration_at_any_step_is_noticed(shop, step, migration):
    with shop.embedded() as program:
        before_first_call(program.source, step, lambda: shop.execute(migration))
        before_first_call(program.source, "log_end", lambda: shop.execute("UPDATE customers SET name = 'Ann'"))
        program.run(once=True)
    shop.execute("INSERT INTO customers VALUES (50, 'Eve')")
    assert_equal_after_a_run(shop)


@pytest.mark.parametrize(
    "detour",
    [
        f"{BY_NAME}; DELETE FROM customers WHERE id = 1; {RESET}",
        """CREATE SCHEMA archive; CREATE TABLE archive.twin (LIKE customers INCLUDING ALL);
           ALTER PUBLICATION ayder_customers ADD TABLE archive.twin; INSERT INTO archive.twin VALUES (1, 'twin');
           DROP SCHEMA archive CASCADE""",
    ],
    ids=["another identity", "another table"],
)
def test_a_change_that_leaves_no_trace_in_the_catalog_is_noticed_in_the_log(shop, detour):
    shop.synchronize()
    shop.execute(detour)
    assert_equal_after_a_run(shop)


def test_an_invalidated_slot_is_replaced(shop):
    shop.synchronize()
    shop.execute("ALTER SYSTEM SET max_slot_wal_keep_size = 0")
    shop.execute("SELECT pg_reload_conf()")

    def is_lost_after_more_writes():
        shop.execute("UPDATE customers SET is_new = NOT is_new")
        shop.execute("SELECT pg_switch_wal()")
        shop.execute("CHECKPOINT")
        return shop.select("SELECT wal_status FROM pg_replication_slots") == ["lost"]

    wait_for(is_lost_after_more_writes)
    shop.execute("ALTER SYSTEM RESET max_slot_wal_keep_size")
    shop.execute("SELECT pg_reload_conf()")
    shop.execute("DELETE FROM customers WHERE id = 1")
    assert_equal_after_a_run(shop)


def test_a_restore_in_the_middle_of_a_batch_is_noticed(shop):
    shop.synchronize()
    shop.back_up()
    shop.execute("DELETE FROM customers WHERE id = 1")
    with shop.embedded() as program:

        def restore():
            shop.replace_node(from_backup=True)
            program.destination.__init__(shop.ayder, "customers")

        before_first_call(program.destination, "save_checkpoint", restore)
        program.run(once=True)
    assert shop.copy_of("customers") == shop.customers()


def test_a_new_query_that_lacks_deleted_records_is_noticed(shop, capsys):
    shop.synchronize()
    shop.ayder.topic("customers").set_retention(max_bytes=1)
    wait_for(lambda: not list(shop.ayder.topic("customers").read()))
    shop.ayder.topic("customers").set_retention(max_bytes=0)
    capsys.readouterr()
    shop.synchronize()
    assert capsys.readouterr().out == ""  # retention alone loses nothing

    shop.delete_query_and_rows()
    shop.ayder.kv("customers").keep_latest("customers")
    assert_equal_after_a_run(shop)
    assert capsys.readouterr().out.count("copying") == 1


def test_other_settings_for_printing_values_cause_a_new_copy(deployment):
    deployment.execute("CREATE TABLE customers (id timestamptz PRIMARY KEY); INSERT INTO customers VALUES ('2026-01-01Z')")
    deployment.synchronize(options="-c TimeZone=UTC")
    deployment.synchronize(options="-c TimeZone=UTC-2")
    assert list(deployment.copy_of("customers")) == ["2026-01-01 02:00:00+02"]


def test_it_exits_if_it_cannot_get_in_step(shop, monkeypatch):
    with shop.embedded() as program:
        monkeypatch.setattr(program.destination, "save_checkpoint", lambda _checkpoint: None)
        with pytest.raises(mirror.MirrorError, match="still out of step after 3 copies"):
            program.run(once=True)

    shop.ayder.api("POST", "/streams/customers/pause")
    with pytest.raises(mirror.MirrorError, match="paused"):
        shop.synchronize()

    shop.execute("ALTER TABLE customers RENAME TO clients")
    with pytest.raises(mirror.MirrorError, match="does not exist"):
        shop.synchronize()
    assert len(shop.copy_of("customers")) == 3


# -- changes that cannot be sent --
@pytest.mark.parametrize("was_mirrored", [False, True])
@pytest.mark.parametrize("size", [9_000_000, in_soak(70_000_000)])
def test_a_row_that_is_too_large_is_refused_until_it_is_deleted(shop, size, was_mirrored):
    if was_mirrored:
        shop.synchronize()
    shop.execute("INSERT INTO customers VALUES (4, 'large', repeat('x', %s))", [size])
    assert_refused_without_harm(shop, "ayder rejects")
    shop.execute("INSERT INTO customers VALUES (5, 'small')")
    assert_equal_after_a_run(shop)


@pytest.mark.parametrize("size", [in_soak(2_000_000), in_soak((8 << 20) - 100)])
def test_the_table_stores_any_row_that_the_topic_accepts(shop, size):
    shop.synchronize()
    shop.execute("INSERT INTO customers VALUES (4, 'large', repeat('x', %s))", [size])
    assert_equal_after_a_run(shop)


def test_a_row_that_the_schema_of_the_topic_rejects_is_refused(shop):
    shop.synchronize()
    schema = {"type": "record", "name": "Customer", "fields": [{"name": "age", "type": "int"}]}
    shop.ayder.api("PUT", "/schemas/customer", {"type": "avro", "schema": json.dumps(schema)})
    shop.ayder.api("PUT", "/broker/topics/customers/schema", {"name": "customer"})
    shop.execute("INSERT INTO customers VALUES (4, 'Ann')")
    assert_refused_without_harm(shop, "ayder rejects")


def test_text_that_postgresql_cannot_convert_does_not_hold_the_slot(deployment):
    deployment.execute("CREATE DATABASE legacy TEMPLATE template0 ENCODING 'SQL_ASCII' LOCALE 'C'")
    options = {"dbname": "legacy", "client_encoding": "UTF8"}
    with deployment.connect(**options) as legacy:
        legacy.execute("CREATE TABLE customers (id int PRIMARY KEY, name text)")
        deployment.synchronize(**options)
        legacy.execute("INSERT INTO customers VALUES (1, chr(233))")
        with pytest.raises(mirror.UnsuitableTable, match="invalid byte sequence"):
            deployment.synchronize(**options)
    assert replication_objects(deployment) == []


# -- types --
TYPES = """CREATE TYPE mood AS ENUM ('sad', 'glad'); CREATE DOMAIN feeling AS mood;
           CREATE TYPE moodrange AS RANGE (subtype = mood);
           CREATE TYPE pair AS (a int, b feeling[]); CREATE DOMAIN pairs AS pair[]; CREATE TABLE holder (pairs pairs)"""
RENAME_LABEL = "ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'"
PAIR = "ROW(1, '{sad}')::pair"
NESTED = f"ROW(ARRAY[{PAIR}])::holder"


@pytest.mark.parametrize(
    ("value", "migration"),
    [
        in_soak("'{sad}'::mood[]", RENAME_LABEL),
        in_soak("'sad'::feeling", RENAME_LABEL),
        in_soak("'[sad,glad]'::moodrange", RENAME_LABEL),
        ("'{[sad,glad]}'::moodmultirange", RENAME_LABEL),
        (NESTED, RENAME_LABEL),
        ("'sad'::mood", f"{RENAME_LABEL}; UPDATE customers SET id = 2; ALTER TYPE mood RENAME VALUE 'blue' TO 'sad'"),
        in_soak(PAIR, "ALTER TYPE pair ADD ATTRIBUTE c int"),
        (NESTED, "ALTER TYPE pair DROP ATTRIBUTE a"),
        in_soak(NESTED, "ALTER TABLE holder ADD c int"),
    ],
)
def test_a_change_to_a_type_is_noticed_at_any_depth(deployment, capsys, value, migration):
    if "multirange" in value and deployment.database.info.server_version < 140000:
        pytest.skip("multiranges need PostgreSQL 14")
    deployment.execute(TYPES)
    deployment.execute(f"CREATE TABLE customers AS SELECT 1 AS id, {value} AS value; ALTER TABLE customers ADD PRIMARY KEY (id)")
    deployment.synchronize()
    deployment.execute("CREATE TYPE unrelated AS ENUM ('a'); ANALYZE customers, holder")
    deployment.synchronize()
    assert capsys.readouterr().out.count("copying") == 1
    deployment.execute(migration)
    assert_equal_after_a_run(deployment)
