"""Publish the rows of the table in ``outbox.sql`` to ayder, and delete them once they are durable there.

It finds PostgreSQL by PGHOST, PGUSER and PGDATABASE, and ayder by AYDER_URL and AYDER_TOKEN. It exits after an error, so run it
under a supervisor. See docs/guides/postgresql-events.md.
"""

import argparse
import sys
import time

import psycopg

from ayder.client import AyderError, Client

BATCH_ROWS = 100
POLL_SECONDS = 0.2
# The row locks make a second relay wait. With SKIP LOCKED, it would publish later events first.
# The value stays text, because parsing it would round long decimal numbers.
OLDEST_ROWS = "SELECT position, event_id::text, topic, key, value::text FROM outbox ORDER BY position LIMIT %s FOR UPDATE"


def relay_batch(database: psycopg.Connection, ayder: Client) -> int:
    """Publish and delete the oldest committed rows, and return their number."""
    failure = None
    with database.transaction():
        rows = database.execute(OLDEST_ROWS, [BATCH_ROWS]).fetchall()
        for position, event_id, topic, key, value in rows:
            # Each row has its own request and idempotency key, because a batch may consist of other rows after a crash.
            try:
                ayder.topic(topic).send(value, key=key, headers={"event-id": event_id}, idempotency_key=event_id)
            except (AyderError, ValueError) as error:
                failure = f"cannot publish the row at position {position}, which stays in the outbox: {error}"
                break  # exiting here would roll back the deletion of the rows that were published
            database.execute("DELETE FROM outbox WHERE position = %s", [position])
    if failure:
        sys.exit(failure)
    return len(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description="Publish the rows of a PostgreSQL outbox table to ayder.")
    parser.add_argument("--once", action="store_true", help="exit when the outbox is empty")
    options = parser.parse_args()

    with psycopg.connect(autocommit=True, client_encoding="UTF8") as database, Client() as ayder:
        while True:
            if relay_batch(database, ayder):
                continue
            if options.once:
                return
            time.sleep(POLL_SECONDS)


if __name__ == "__main__":
    main()
