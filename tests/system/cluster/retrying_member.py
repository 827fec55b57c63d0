"""A consumer that shares and retries: ``python retrying_member.py KIND LEDGER``. ``test_failing_records.py`` has its rules."""

import math
import os
import sys
import time
from pathlib import Path

import anyio

from ayder.client import AsyncClient, Client, PermanentError

KIND, DIRECTORY = sys.argv[1], Path(sys.argv[2]).parent
OPTIONS = {"dead_letter": "dead", "max_attempts": math.inf, "backoff": [0.1], "handler_timeout": 3, "grace": 0}
DATABASE_TIMEOUT_S = 1


def note(name, records):
    with (DIRECTORY / name).open("a") as file:
        file.write("".join(f"{os.getpid()} {record.partition} {record.offset}\n" for record in records))


def misbehave(records):
    """Raise, or yield the times for which the handler must sleep."""
    values = [record.text for record in records]
    if (DIRECTORY / "outage").exists():
        note("failures", records)
        raise ConnectionError("the database is down")
    if "poison" in values:
        raise PermanentError("this record is poison")
    if "hang" in values:
        note("hangs", records)
        yield 3600
    if "late" in values:
        late = records[values.index("late")]
        first_call = DIRECTORY / f"first-{late.partition}-{late.offset}"
        second_call = DIRECTORY / f"second-{late.partition}-{late.offset}"
        (second_call if first_call.exists() else first_call).touch()
        if second_call.exists():
            yield 0.5
        while not second_call.exists():
            yield 0.05


def counted_partitions(records):
    return sorted({record.partition for record in records if record.text != "note"})


def count(records, partition, entry, changes):
    own = [record for record in records if record.partition == partition]
    changes.put("counts", str(partition), str(int(entry.text) + sum(record.text != "note" for record in own)))
    changes.commit("ledger", own[-1])


def consume():
    def handle(records):
        for seconds in misbehave(records):
            time.sleep(seconds)
        note("ledger", records)
        for partition in counted_partitions(records):
            entry = database.kv("counts").get(str(partition))
            with database.transaction() as changes:
                count(records, partition, entry, changes)

    with Client() as client, Client(timeout=DATABASE_TIMEOUT_S) as database:
        if KIND == "batches":
            client.group("ledger").consume_batches("events", handle, size=20, max_wait=0.3, **OPTIONS)
        else:
            client.group("ledger").consume("events", lambda record: handle([record]), **OPTIONS)


async def consume_async():
    async def handle(record):
        for seconds in misbehave([record]):
            await anyio.sleep(seconds)
        note("ledger", [record])
        for partition in counted_partitions([record]):
            entry = await database.kv("counts").get(str(partition))
            async with database.transaction() as changes:
                count([record], partition, entry, changes)

    async with AsyncClient() as client, AsyncClient(timeout=DATABASE_TIMEOUT_S) as database:
        await client.group("ledger").consume("events", handle, **OPTIONS)


if KIND in ("asyncio", "trio"):
    anyio.run(consume_async, backend=KIND)
else:
    consume()
