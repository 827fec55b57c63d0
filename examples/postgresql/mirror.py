"""Mirror a PostgreSQL table into an ayder topic, and into a KV table of each row's latest state.

    python mirror.py customers

The topic, the KV namespace and the continuous query are all named after the table. A record's key is the row's primary key, or a
JSON array if that has several columns. Its value is a JSON object with each column as PostgreSQL prints it, or null.

PostgreSQL needs ``wal_level = logical``. The program finds it by ``PGHOST``, ``PGUSER`` and ``PGDATABASE``, and ayder by
``AYDER_URL`` and ``AYDER_TOKEN``. It needs psycopg 3.

The program copies the table, and then reads its changes from a replication slot, which advances only after ayder has acknowledged
them. After a crash, some are therefore sent again. That is harmless, because each record carries a whole row or deletes it.

Before it advances the slot, it saves a ``Checkpoint`` in ayder, which says what was sent, from which table, and to which topic.
Before each batch, it compares that checkpoint with both sides. After a migration in PostgreSQL or a loss in ayder they differ:
the mirror is then *out of step*, and copies the table again.

It never alters the table. Its only objects in PostgreSQL are the slot and a publication.
"""

import argparse
import io
import json
import re
import sys
import time
from collections.abc import Generator
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from typing import Any

import psycopg
from psycopg import sql
from psycopg.rows import class_row

from ayder.client import AyderError, Client, Invalid, NotFound

CHANGES_AT_ONCE = 5000
POLL_S = 0.2
IDLE_POLL_S = 2.0
"""The pause after a read of the slot that found nothing. PostgreSQL may log every read."""
MAX_COPIES_IN_A_ROW = 3
MAX_KEY_BYTES = 380
OMITTED = object()
"""Stands for a large (TOASTed) value that an update did not change, and that PostgreSQL therefore did not log."""
UNPRINTABLE = (psycopg.DataError, psycopg.errors.ProgramLimitExceeded, psycopg.errors.InternalError_)
"""How PostgreSQL fails to print a value, such as text in a wrong encoding, or one whose text would exceed 1 GB."""

Row = dict[str, Any]


class MirrorError(Exception):
    """The program cannot continue."""


class UnsuitableTable(MirrorError):
    """The table cannot be mirrored until its owner changes it."""


class OutOfStep(MirrorError):
    """The slot's changes are not enough to make the mirror equal to the table."""


class PgOutput:
    """Reads the fields of one message of the pgoutput plug-in (see "Logical Replication Message Formats" in its manual)."""

    def __init__(self, data: bytes) -> None:
        self.read = io.BytesIO(data).read

    def integer(self, size: int) -> int:
        return int.from_bytes(self.read(size), "big")

    def string(self) -> str:
        return b"".join(iter(lambda: self.read(1), b"\0")).decode()

    def relation(self) -> tuple[int, list[str], list[str]]:
        """Read the rest of a Relation message. Return the table's id, its columns, and those of its replica identity."""
        table_id = self.integer(4)
        self.string()  # its schema
        self.string()  # its name
        self.read(1)  # the kind of replica identity
        columns, identity = [], []
        for _ in range(self.integer(2)):
            is_in_identity = self.integer(1) & 1
            name = self.string()
            self.read(8)  # type and type modifier
            columns.append(name)
            if is_in_identity:
                identity.append(name)
        return table_id, columns, identity

    def change(self, columns: list[str], identity: list[str]) -> tuple[Row | None, Row | None]:
        """Read the rest of an Insert, Update or Delete message. Return the old replica identity and the new row, if present."""
        self.read(4)  # the table's id
        old = new = None
        while kind := self.read(1):
            values = [self.value() for _ in range(self.integer(2))]
            row = dict(zip(columns, values, strict=True))
            if kind == b"N":
                new = row
            else:
                old = {name: row[name] for name in identity}
        if old and new:  # with REPLICA IDENTITY FULL, the old row has every omitted value
            new |= {name: value for name, value in old.items() if new[name] is OMITTED}
        return old, new

    def value(self) -> object:
        kind = self.read(1)
        if kind == b"n":
            return None
        if kind == b"u":
            return OMITTED
        return self.read(self.integer(4)).decode()


@dataclass(frozen=True)
class Table:
    """What PostgreSQL's catalog says about the table."""

    id: int
    sql_name: str
    is_ordinary: bool
    has_full_identity: bool
    columns: list[str]
    """The columns that are mirrored: all but the generated ones."""
    generated: list[str]
    key: list[str]
    identity: list[str]
    """The columns of the replica identity, by which PostgreSQL's log identifies an updated or deleted row."""
    version: str
    """Changes with the table's id, columns, types, primary key or publication, and with the settings for printing values."""


# A catalog row's ``xmin`` changes whenever the row does, so ``version`` also reveals a change that was later undone. The
# table is not looked up with ``regclass``, which ignores the query's snapshot, and so could miss it during a swap.
# ``types`` has the columns' types and all that they are made of, except the built-in ones, whose ids are below 16384.
DESCRIBE_TABLE = """
WITH RECURSIVE class AS (
    SELECT pg_class.oid, relkind, relpersistence, relreplident
    FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relname = %(table)s AND nspname = ANY(current_schemas(false))
    ORDER BY array_position(current_schemas(false), nspname) LIMIT 1
), columns AS (
    SELECT attnum, attname, atttypid, attgenerated, attisdropped, pg_attribute.xmin
    FROM pg_attribute JOIN class ON attrelid = class.oid WHERE attnum > 0
), indexed AS (
    SELECT attnum, attname, indexrelid, indisprimary, indisreplident
    FROM pg_index JOIN class ON indrelid = class.oid JOIN columns ON attnum = ANY(indkey[0:indnkeyatts - 1])
    WHERE indimmediate AND indisvalid
), types(id) AS (
    SELECT atttypid FROM columns WHERE atttypid >= 16384
    UNION
    SELECT part FROM types JOIN pg_type ON pg_type.oid = id, LATERAL unnest(
        ARRAY[typelem, typbasetype]
        || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid)
        || ARRAY(SELECT rngsubtype FROM pg_range WHERE rngtypid = id)
        || ARRAY(SELECT refobjid FROM pg_depend  -- the range type of a multirange
                 WHERE typtype = 'm' AND classid = 'pg_type'::regclass AND objid = id AND refclassid = classid)
    ) part WHERE part >= 16384
), type_versions AS (
    SELECT id,
           pg_type.xmin AS definition,
           ARRAY(SELECT xmin FROM pg_enum WHERE enumtypid = id ORDER BY oid) AS labels,
           ARRAY(SELECT xmin FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0 ORDER BY attnum) AS attributes,
           ARRAY(SELECT xmin FROM pg_constraint WHERE contypid = id ORDER BY oid) AS constraints
    FROM types JOIN pg_type ON pg_type.oid = id
)
SELECT oid AS id,
       oid::regclass::text AS sql_name,
       relkind = 'r' AND relpersistence = 'p' AS is_ordinary,
       relreplident = 'f' AS has_full_identity,
       ARRAY(SELECT attname FROM columns WHERE attgenerated = '' AND NOT attisdropped ORDER BY attnum) AS columns,
       ARRAY(SELECT attname FROM columns WHERE attgenerated <> '' AND NOT attisdropped) AS generated,
       ARRAY(SELECT attname FROM indexed WHERE indisprimary ORDER BY attnum) AS key,
       CASE relreplident
           WHEN 'd' THEN ARRAY(SELECT attname FROM indexed WHERE indisprimary)
           WHEN 'i' THEN ARRAY(SELECT attname FROM indexed WHERE indisreplident)
           WHEN 'f' THEN ARRAY(SELECT attname FROM columns WHERE NOT attisdropped)
           ELSE '{}'
       END AS identity,
       encode(sha256(textsend(concat_ws(' ',
           oid,
           ARRAY(SELECT (attname, xmin) FROM columns ORDER BY attnum),
           ARRAY(SELECT type_versions::text FROM type_versions ORDER BY id),
           ARRAY(SELECT indexrelid FROM indexed WHERE indisprimary),
           ARRAY(SELECT (p.xmin, r.oid, r.prrelid) FROM pg_publication p JOIN pg_publication_rel r ON prpubid = p.oid
                 WHERE pubname = %(publication)s ORDER BY r.oid),
           ARRAY(SELECT current_setting(name)
                 FROM unnest('{DateStyle,IntervalStyle,TimeZone,bytea_output,extra_float_digits,lc_monetary}'::text[]) name)
       ))), 'hex') AS version
FROM class
"""


class Source:
    """The table, its publication and its replication slot."""

    def __init__(self, database: psycopg.Connection[Any], name: str) -> None:
        self.database = database
        self.name = name
        self.slot = f"ayder_{name.lower()}"
        """The name of both the replication slot and the publication."""

    def select(self, query: str, *parameters: object) -> list[Any]:
        """Return the first column of a query's result."""
        return [row[0] for row in self.database.execute(query, parameters)]

    def acquire(self) -> None:
        """Make sure that this program, and no other, can use the slot."""
        if not re.fullmatch("[a-z0-9_]+", self.slot):
            raise MirrorError("the table's name must consist of ASCII letters, digits and underscores")
        if self.select("SHOW wal_level") != ["logical"]:
            raise MirrorError("PostgreSQL needs wal_level = logical")
        if self.select("SELECT 1 FROM pg_replication_slots WHERE slot_name = %s AND database <> current_database()", self.slot):
            raise MirrorError(f"the slot {self.slot} belongs to another database")
        if self.select("SELECT pg_try_advisory_lock(hashtext(%s))", self.slot) != [True]:
            raise MirrorError(f"another program is already mirroring {self.name}")
        self.database.execute("SET row_security = off")  # fail, rather than copy only the rows that a policy allows
        self.database.execute("SET jit = off")  # the planner overestimates the recursion in ``DESCRIBE_TABLE``

    def describe(self) -> Table:
        """Return the table's current description. Raise an error unless it is safe to publish."""
        cursor = self.database.cursor(row_factory=class_row(Table))
        table = cursor.execute(DESCRIBE_TABLE, {"table": self.name, "publication": self.slot}).fetchone()
        if table is None:
            raise MirrorError(f"the table does not exist; to end its mirror, drop the slot and the publication {self.slot}")
        if not table.is_ordinary:
            raise UnsuitableTable("it is partitioned, unlogged or not a table; a partition can be mirrored on its own")
        if not table.key:  # with a deferrable key, two rows can briefly have the same one
            raise UnsuitableTable("it needs a primary key that is not deferrable")
        if set(table.key) & set(table.generated):
            raise UnsuitableTable("it needs a primary key without generated columns")

        remedy = f"run: {reset_statement(table)}"
        if not set(table.key) <= set(table.identity):
            raise UnsuitableTable(f"its replica identity lacks the primary key; {remedy}")
        if set(table.identity) & set(table.generated) and self.database.info.server_version >= 180000:
            raise UnsuitableTable(f"its replica identity has a generated column, so publishing it makes updates fail; {remedy}")
        return table

    def publish(self) -> Table:
        """Create the publication, and describe the table while that keeps it locked against migrations."""
        statement = sql.SQL("CREATE PUBLICATION {} FOR TABLE ONLY {}")
        with self.database.transaction():
            self.database.execute(statement.format(sql.Identifier(self.slot), sql.Identifier(self.name)))
            return self.describe()

    def unpublish(self) -> None:
        self.database.execute(sql.SQL("DROP PUBLICATION IF EXISTS {}").format(sql.Identifier(self.slot)))
        self.drop_slot(self.slot)

    def drop_slot(self, name: str) -> None:
        self.select("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s", name)

    def slot_position(self) -> str:
        """Return the log position (LSN) that the slot has passed."""
        slots = self.select("SELECT to_jsonb(slot) FROM pg_replication_slots slot WHERE slot_name = %s", self.slot)
        if not slots:
            raise OutOfStep("there is no replication slot")
        if slots[0].get("wal_status") == "lost":
            raise OutOfStep("PostgreSQL has invalidated the replication slot")
        return slots[0]["confirmed_flush_lsn"]

    def log_end(self) -> str:
        return self.select("SELECT pg_current_wal_flush_lsn()")[0]

    def peek(self, end: str) -> list[tuple[str, str, bytes]]:
        """Return the position, transaction id and data of the next messages. PostgreSQL returns whole transactions."""
        query = "SELECT * FROM pg_logical_slot_peek_binary_changes(%s, %s, %s, 'proto_version', '1', 'publication_names', %s)"
        try:
            return self.decode(query, self.slot, end, CHANGES_AT_ONCE, self.slot)
        except (*UNPRINTABLE, psycopg.errors.UndefinedObject) as error:  # every later read would fail at the same change
            raise OutOfStep(f"PostgreSQL cannot decode a change: {error.diag.message_primary}") from error

    def advance(self, position: str) -> None:
        self.decode("SELECT pg_replication_slot_advance(%s, %s)", self.slot, position)

    def decode(self, query: str, *parameters: object) -> list[Any]:
        """Run a query that reads the slot. PostgreSQL logs several lines for each, which a superuser can turn off."""
        with self.database.transaction():
            if self.database.info.parameter_status("is_superuser") == "on":
                self.database.execute("SET LOCAL log_min_messages = fatal")
            return self.database.execute(query, parameters).fetchall()

    def running_transactions(self) -> set[str]:
        return set(self.select("SELECT transactionid FROM pg_locks WHERE locktype = 'transactionid' AND mode = 'ExclusiveLock'"))

    def wait_until_visible(self, transactions: set[str]) -> None:
        """Wait until the transactions have ended. A commit that awaits a synchronous standby is logged, but not yet visible."""
        while transactions & self.running_transactions():
            time.sleep(POLL_S)

    def rows(self, table: Table, like: Row | None = None) -> Generator[Row, None, None]:
        """Yield every row, or the one with the key of ``like``. COPY prints values as pgoutput does; a cast to text does not."""
        columns = sql.SQL(", ").join(map(sql.Identifier, table.columns))
        query = sql.SQL("SELECT {} FROM ONLY {}").format(columns, sql.Identifier(self.name))
        if like is not None:
            # COALESCE gives the literal the column's type, which ``=`` does not infer for a composite type.
            conditions = [sql.SQL("{0} = COALESCE({1}, {0})").format(sql.Identifier(name), like[name]) for name in table.key]
            query += sql.SQL(" WHERE ") + sql.SQL(" AND ").join(conditions)
        try:
            with self.database.cursor().copy(sql.SQL("COPY ({}) TO STDOUT").format(query)) as copy:
                for values in copy.rows():
                    yield dict(zip(table.columns, values, strict=True))
        except (psycopg.errors.UndefinedTable, psycopg.errors.UndefinedColumn) as error:
            raise OutOfStep("the table changed while it was read") from error
        except psycopg.DatabaseError as error:
            if like is not None and not is_transient(error):  # the change would stay in the slot, and a copy needs no lookup
                raise OutOfStep(f"PostgreSQL cannot look up a row: {error.diag.message_primary}") from error
            if isinstance(error, UNPRINTABLE):
                raise UnsuitableTable(f"PostgreSQL cannot print one of its rows: {error.diag.message_primary}") from error
            raise


@dataclass(frozen=True)
class Checkpoint:
    """What ayder has been sent. It is stored in ayder, so a restore takes it back together with the records."""

    position: str
    """Every change before this position in PostgreSQL's log has been sent."""
    table_version: str
    topic_id: str
    records: int
    """The number of records that the topic has received, at least."""
    skipped: int
    """The number of records that the continuous query has passed without reading them, because they had been deleted."""


class Destination:
    """The topic, the KV table, the continuous query between them, and the checkpoint."""

    def __init__(self, ayder: Client, name: str) -> None:
        self.ayder = ayder
        self.name = name
        self.topic = ayder.topic(name)
        self.rows = ayder.kv(name)
        self.state = ayder.kv(f"{name}.mirror")

    def create(self) -> None:
        """Create whatever is missing, and replace a query that has failed, as it does when its topic is deleted."""
        self.topic.create(retention={"keep_unfinished": True})
        self.rows.keep_latest(self.name)
        try:
            self.query_status()
        except OutOfStep:
            self.ayder.api("DELETE", f"/streams/{self.name}")
            self.rows.keep_latest(self.name)

    def load_checkpoint(self) -> Checkpoint | None:
        entry = self.state.get("checkpoint")
        return None if entry is None else Checkpoint(**entry.json())

    def save_checkpoint(self, checkpoint: Checkpoint) -> None:
        self.state.put("checkpoint", asdict(checkpoint))

    def topic_status(self) -> tuple[str, int]:
        """Return the topic's id, and the number of records that it has ever received."""
        info = self.topic.info()
        return info["topic_id"], sum(partition["high_watermark"] for partition in info["partitions"])

    def query_status(self) -> dict[str, Any]:
        status = self.ayder.api("GET", f"/streams/{self.name}").json()
        if status["state"] == "failed":
            raise OutOfStep(f"the continuous query has failed: {status['reason']}")
        if not status["inputs"]:
            raise OutOfStep("the continuous query's topic has been deleted")
        return status

    def skipped_records(self) -> int:
        status = self.query_status()
        return sum(partition["next_offset"] for partition in status["inputs"]) - status["records_in"]

    def wait_for_table(self) -> None:
        while (status := self.query_status())["lag"]:
            if status["state"] == "paused":
                raise MirrorError(f"the continuous query is paused; run: ayder stream resume {self.name}")
            time.sleep(POLL_S)


class Writer:
    """Sends rows and tombstones, and counts them."""

    def __init__(self, destination: Destination, table: Table) -> None:
        self.destination = destination
        self.table = table
        self.producer = destination.topic.producer()
        self.count = 0

    def close(self) -> None:
        """Wait for every acknowledgement. A producer that has failed raises its error again here."""
        try:
            self.producer.close()
        except Invalid as error:  # such as a row that is too large, or does not match the topic's schema
            raise UnsuitableTable(f"ayder rejects a batch of its rows: {error}") from error

    def key_of(self, row: Row) -> str:
        values = [row[name] for name in self.table.key]
        key = values[0] if len(values) == 1 else json.dumps(values, ensure_ascii=False, separators=(",", ":"))
        if not 0 < len(key.encode()) <= MAX_KEY_BYTES:
            raise UnsuitableTable(f"a primary key must have 1 to {MAX_KEY_BYTES} bytes, but one has {len(key.encode())}")
        return key

    def put(self, row: Row) -> str:
        """Send a row, and return its key."""
        key = self.key_of(row)
        self.producer.send(row, key=key)
        self.count += 1
        return key

    def delete(self, key: str) -> None:
        self.producer.send(b"", key=key, tombstone=True)
        self.count += 1

    def delete_all_except(self, keys: set[str]) -> None:
        self.producer.flush()
        self.destination.wait_for_table()
        for entry in self.destination.rows.items():
            if entry.key not in keys:
                self.delete(entry.key)


class Mirror:
    def __init__(self, source: Source, destination: Destination) -> None:
        self.source = source
        self.destination = destination

    def run(self, *, once: bool) -> None:
        self.source.acquire()
        try:
            table = self.source.describe()
            if table.has_full_identity:
                print(
                    f"the mirror does not need REPLICA IDENTITY FULL; unless something else does, run: {reset_statement(table)}"
                )
            self.follow(once=once)
        except UnsuitableTable:
            self.source.unpublish()  # the publication might make writes fail, and the slot would keep the log for ever
            raise

    def follow(self, *, once: bool) -> None:
        """Send changes, and copy the table whenever the mirror is out of step."""
        needs_copy = False
        copies = 0
        while True:
            try:
                if needs_copy:
                    self.copy_table()
                pause_s = self.send_changes()
                is_up_to_date = pause_s > 0
                if once and is_up_to_date:
                    self.destination.wait_for_table()
                    self.check()
                    return
            except (OutOfStep, NotFound) as reason:  # the topic or the query can be deleted at any step
                if copies == MAX_COPIES_IN_A_ROW:
                    raise MirrorError(f"still out of step after {copies} copies: {reason}") from None
                print(f"copying {self.source.name}, because {reason}")
                needs_copy = True
                copies += 1
            else:
                needs_copy = False
                copies = 0
                time.sleep(pause_s)

    def check(self) -> tuple[Table, Checkpoint]:
        """Return the table, and the checkpoint with the topic's current number of records. Raises an error if out of step."""
        table = self.source.describe()
        checkpoint = self.destination.load_checkpoint()
        if checkpoint is None:
            raise OutOfStep("ayder has no checkpoint for it")
        if table.version != checkpoint.table_version:
            raise OutOfStep("the table or its publication has changed")
        if lsn_order(checkpoint.position) < lsn_order(self.source.slot_position()):
            raise OutOfStep("ayder lacks changes that the slot has passed")

        topic_id, records = self.destination.topic_status()
        if topic_id != checkpoint.topic_id:
            raise OutOfStep("the topic has been replaced")
        if records < checkpoint.records:
            raise OutOfStep("the topic has lost records")
        if self.destination.skipped_records() != checkpoint.skipped:
            raise OutOfStep("the continuous query has missed records")
        return table, replace(checkpoint, records=records)

    def copy_table(self) -> None:
        """Replace the publication and the slot, overwrite every row, and then delete the rows that the table does not have."""
        source = self.source
        source.unpublish()
        self.destination.create()
        table = source.publish()

        # The slot starts before the copy, so that no change is missed. It is temporary until the copy is complete, so that a
        # copy that was interrupted starts again.
        temporary = f"ayder_copy_{source.database.info.backend_pid}"
        source.drop_slot(temporary)  # left by a copy that was out of step
        (position,) = source.select("SELECT lsn FROM pg_create_logical_replication_slot(%s, 'pgoutput', true)", temporary)
        source.wait_until_visible(source.running_transactions())

        topic_id, records = self.destination.topic_status()
        with closing(Writer(self.destination, table)) as writer, closing(source.rows(table)) as rows:
            keys = {writer.put(row) for row in rows}
            if source.describe().version != table.version:  # a table that was being rewritten can appear empty
                raise OutOfStep("the table changed while it was read")
            writer.delete_all_except(keys)

        skipped = self.destination.skipped_records()
        self.destination.save_checkpoint(Checkpoint(position, table.version, topic_id, records + writer.count, skipped))
        source.select("SELECT pg_copy_logical_replication_slot(%s, %s, false)", temporary, source.slot)
        source.drop_slot(temporary)

    def send_changes(self) -> float:
        """Send the next committed changes. Return the seconds to wait before the next call, or 0 if there may be more."""
        end = self.source.log_end()  # read before the check, so that the batch ends before any migration that the check misses
        table, checkpoint = self.check()
        if lsn_order(end) <= lsn_order(self.source.slot_position()):
            return POLL_S

        messages = self.source.peek(end)
        with closing(Writer(self.destination, table)) as writer:
            self.send_messages(writer, messages)

        # Advancing to ``end`` even if this table has not changed lets PostgreSQL delete its log.
        is_all = len(messages) < CHANGES_AT_ONCE
        position = end if is_all else messages[-1][0]
        self.destination.save_checkpoint(replace(checkpoint, position=position, records=checkpoint.records + writer.count))
        self.source.advance(position)
        if not is_all:
            return 0
        return POLL_S if writer.count else IDLE_POLL_S

    def send_messages(self, writer: Writer, messages: list[tuple[str, str, bytes]]) -> None:
        table = writer.table
        identity: list[str] = []
        visible_transaction = None
        for _, transaction, data in messages:
            message = PgOutput(data)
            kind = message.read(1)
            if kind == b"R":
                table_id, columns, identity = message.relation()
                if table_id != table.id or columns != table.columns:
                    raise OutOfStep("the slot has changes of another table, or with other columns")
                if not set(table.key) <= set(identity):
                    raise OutOfStep("the slot has changes without the primary key")
            elif kind == b"T":  # a truncate names no keys
                writer.delete_all_except(set())
            elif kind in (b"I", b"U", b"D"):
                old, new = message.change(table.columns, identity)
                if new and OMITTED in new.values() and transaction != visible_transaction:
                    self.source.wait_until_visible({transaction})
                    visible_transaction = transaction
                self.send_change(writer, old, new)

    def send_change(self, writer: Writer, old: Row | None, new: Row | None) -> None:
        if new and OMITTED in new.values():
            # The row may be newer than this change, or gone. The changes that made it so are still to come from the slot.
            for row in list(self.source.rows(writer.table, like=new)):
                writer.put(row)
        elif new:
            writer.put(new)
        if old and (new is None or writer.key_of(new) != writer.key_of(old)):
            writer.delete(writer.key_of(old))


def is_transient(error: psycopg.Error) -> bool:
    """Return whether the same query may succeed later, as after a lost connection, a deadlock or a timeout."""
    exceeds_limit = (error.sqlstate or "").startswith("54")  # psycopg counts this class as operational too
    return isinstance(error, psycopg.OperationalError) and not exceeds_limit


def reset_statement(table: Table) -> str:
    return f"ALTER TABLE {table.sql_name} REPLICA IDENTITY DEFAULT;"


def lsn_order(position: str) -> list[int]:
    """Return a sort key for a log position, such as ``16/B374D848``."""
    return [int(part, 16) for part in position.split("/")]


def main() -> None:
    parser = argparse.ArgumentParser(description="Mirror a PostgreSQL table into ayder.")
    parser.add_argument("table")
    parser.add_argument("--once", action="store_true", help="exit when the mirror is up to date")
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)

    try:
        with psycopg.connect(autocommit=True, client_encoding="UTF8") as database, Client() as ayder:
            mirror = Mirror(Source(database, options.table), Destination(ayder, options.table))
            mirror.run(once=options.once)
    except (MirrorError, AyderError, psycopg.Error) as error:
        sys.exit(f"cannot mirror {options.table}: {error}")


if __name__ == "__main__":
    main()
