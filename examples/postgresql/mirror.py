"""Mirror a PostgreSQL table into an ayder topic, and into a KV table of each row's latest state.

    python mirror.py customers

The topic, the KV namespace and the continuous query are all named after the table. A record's key is the row's primary key, or a
JSON array if that has several columns. Its value is a JSON object with each column as PostgreSQL prints it, or null.

PostgreSQL needs ``wal_level = logical``. The program finds it by ``PGHOST``, ``PGUSER`` and ``PGDATABASE``, and ayder by
``AYDER_URL`` and ``AYDER_TOKEN``. It needs psycopg 3.

Changes are read from a replication slot, which advances only after ayder has acknowledged them. After a crash, some are therefore
sent again. That is harmless, because each record carries a whole row or deletes it.
"""

import argparse
import io
import json
import sys
import time

import psycopg
from psycopg import sql

from ayder.client import Client

CHANGES_AT_ONCE = 5000
POLL_S = 0.2
MAX_KEY_BYTES = 380
UNCHANGED = object()
"""Stands for a large (TOASTed) value that an update did not change. The log then has it only in the old row."""


class PgOutput:
    """Reads the fields of one message of the pgoutput plug-in (see "Logical Replication Message Formats" in its manual)."""

    def __init__(self, data):
        self.read = io.BytesIO(data).read

    def integer(self, size):
        return int.from_bytes(self.read(size), "big")

    def string(self):
        return b"".join(iter(lambda: self.read(1), b"\0")).decode()

    def column_names(self):
        """Read the rest of a Relation message."""
        self.read(4)  # the table's id
        self.string()  # its schema
        self.string()  # its name
        self.read(1)  # its replica identity
        names = []
        for _ in range(self.integer(2)):
            self.read(1)  # flags
            names.append(self.string())
            self.read(8)  # type and type modifier
        return names

    def rows(self, columns):
        """Read the rest of an Insert, Update or Delete message. Return the old and the new row; one may be ``None``."""
        self.read(4)  # the table's id
        rows = {}
        while kind := self.read(1):
            values = [self.value() for _ in range(self.integer(2))]
            rows[kind] = dict(zip(columns, values, strict=True))
        return rows.get(b"O"), rows.get(b"N")

    def value(self):
        kind = self.read(1)
        if kind == b"n":
            return None
        if kind == b"u":
            return UNCHANGED
        return self.read(self.integer(4)).decode()


class Mirror:
    def __init__(self, database, ayder, name):
        self.database = database
        self.ayder = ayder
        self.name = name
        self.table = sql.Identifier(name)
        self.slot = f"ayder_{name.lower()}"
        """The name of both the replication slot and the publication."""
        self.topic = ayder.topic(name)
        self.key_columns = self.select_column(
            """SELECT attname FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attnum = ANY(indkey)
               WHERE indrelid = quote_ident(%s)::regclass AND indisprimary AND indimmediate ORDER BY attnum""",
            name,
        )

    def select_column(self, query, *parameters):
        return [row[0] for row in self.database.execute(query, parameters)]

    def start(self):
        if not self.key_columns:  # with a deferrable key, two rows can briefly have the same one
            sys.exit(f"{self.name} needs a primary key that is not deferrable")
        if self.select_column("SELECT relkind FROM pg_class WHERE oid = quote_ident(%s)::regclass", self.name) != ["r"]:
            sys.exit(f"{self.name} is partitioned; mirror its partitions instead")
        if self.select_column("SELECT pg_try_advisory_lock(hashtext(%s))", self.slot) != [True]:
            sys.exit(f"another program is already mirroring {self.name}")

        self.topic.create(retention={"keep_unfinished": True})
        self.ayder.kv(self.name).keep_latest(self.name)
        if not self.select_column("SELECT 1 FROM pg_replication_slots WHERE slot_name = %s", self.slot):
            self.copy_table()

    def copy_table(self):
        """Send every row, and create the slot from which the changes are read."""
        # FULL logs the whole old row, which has the old key and the large values that an update leaves unchanged.
        self.database.execute(sql.SQL("ALTER TABLE {} REPLICA IDENTITY FULL").format(self.table))
        publication = sql.Identifier(self.slot)
        self.database.execute(sql.SQL("DROP PUBLICATION IF EXISTS {}").format(publication))
        self.database.execute(sql.SQL("CREATE PUBLICATION {} FOR TABLE ONLY {}").format(publication, self.table))

        # The slot starts before the copy, so that no change is missed. It is temporary until the copy is complete, so that a
        # copy that was interrupted starts again.
        temporary = f"ayder_copy_{self.database.info.backend_pid}"
        self.database.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput', true)", [temporary])
        columns = self.select_column(
            """SELECT attname FROM pg_attribute WHERE attrelid = quote_ident(%s)::regclass
               AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum""",
            self.name,
        )
        with self.topic.producer() as producer:
            self.delete_all(producer)
            with self.database.cursor().copy(sql.SQL("COPY {} TO STDOUT").format(self.table)) as copy:
                for values in copy.rows():
                    row = dict(zip(columns, values, strict=True))
                    producer.send(row, key=self.key_of(row))
        self.database.execute("SELECT pg_copy_logical_replication_slot(%s, %s, false)", [temporary, self.slot])
        self.database.execute("SELECT pg_drop_replication_slot(%s)", [temporary])

    def send_changes(self):
        """Send the next committed changes, and return whether those were all."""
        (end,) = self.select_column("SELECT pg_current_wal_flush_lsn()")
        messages = self.database.execute(
            """SELECT lsn, data FROM pg_logical_slot_peek_binary_changes(
                   %s, %s, %s, 'proto_version', '1', 'publication_names', %s)""",
            [self.slot, end, CHANGES_AT_ONCE, self.slot],
        ).fetchall()

        columns = []
        with self.topic.producer() as producer:  # leaving the block waits for every acknowledgement
            for _, data in messages:
                message = PgOutput(data)
                kind = message.read(1)
                if kind == b"R":
                    columns = message.column_names()
                elif kind in (b"I", b"U", b"D"):
                    old, new = message.rows(columns)
                    if kind != b"I" and old is None:
                        sys.exit(f"{self.name} no longer has REPLICA IDENTITY FULL; drop the slot {self.slot} to start again")
                    self.send_change(producer, old, new)
                elif kind == b"T":
                    self.delete_all(producer)

        # PostgreSQL returns whole transactions, so the last message is a commit. Advancing to ``end`` even if this table has not
        # changed lets PostgreSQL delete its log.
        is_all = len(messages) < CHANGES_AT_ONCE
        self.database.execute("SELECT pg_replication_slot_advance(%s, %s)", [self.slot, end if is_all else messages[-1][0]])
        return is_all

    def send_change(self, producer, old, new):
        if new is not None:
            new = {name: old[name] if value is UNCHANGED else value for name, value in new.items()}
            producer.send(new, key=self.key_of(new))
        if old is not None and (new is None or self.key_of(new) != self.key_of(old)):
            producer.send(b"", key=self.key_of(old), tombstone=True)

    def delete_all(self, producer):
        """Send a tombstone for every row. A truncate names no keys, so they are taken from the KV table."""
        producer.flush()
        self.wait_for_table()
        for entry in self.ayder.kv(self.name).items():
            producer.send(b"", key=entry.key, tombstone=True)

    def wait_for_table(self):
        while (status := self.ayder.api("GET", f"/streams/{self.name}").json())["lag"]:
            if status["state"] == "failed":
                sys.exit(f"the continuous query {self.name} has failed: {status['reason']}")
            time.sleep(POLL_S)

    def key_of(self, row):
        values = [row[name] for name in self.key_columns]
        key = values[0] if len(values) == 1 else json.dumps(values, ensure_ascii=False, separators=(",", ":"))
        if not 0 < len(key.encode()) <= MAX_KEY_BYTES:
            sys.exit(f"a primary key must have 1 to {MAX_KEY_BYTES} bytes, but one has {len(key.encode())}")
        return key


def main():
    parser = argparse.ArgumentParser(description="Mirror a PostgreSQL table into ayder.")
    parser.add_argument("table")
    parser.add_argument("--once", action="store_true", help="exit when the mirror is up to date")
    options = parser.parse_args()

    with psycopg.connect(autocommit=True, client_encoding="UTF8") as database, Client() as ayder:
        mirror = Mirror(database, ayder, options.table)
        mirror.start()
        while True:
            if mirror.send_changes():
                if options.once:
                    mirror.wait_for_table()
                    return
                time.sleep(POLL_S)


if __name__ == "__main__":
    main()
