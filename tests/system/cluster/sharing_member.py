"""A consumer that shares: ``python sharing_member.py blocking|async LEDGER PAUSE_FILE``. ``sharing.py`` describes its work."""

import asyncio
import os
import signal
import sys
from pathlib import Path

from ayder.client import AsyncClient, Client

KIND, LEDGER, PAUSE_FILE = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])


def note(record):
    with LEDGER.open("a") as ledger:
        ledger.write(f"{os.getpid()} {record.partition} {record.offset}\n")


def count(record, entry, changes):
    if PAUSE_FILE.exists():
        PAUSE_FILE.unlink()
        signal.raise_signal(signal.SIGSTOP)  # after os.kill, this thread could run on until another one takes the signal
    changes.put("counts", str(record.partition), str(int(entry.text) + 1))
    changes.commit("ledger", record)


def consume():
    def handle(record):
        note(record)
        if record.text == "count":
            entry = client.kv("counts").get(str(record.partition))
            with client.transaction() as changes:
                count(record, entry, changes)

    with Client() as client:
        client.group("ledger").consume("events", handle)


async def consume_async():
    async def handle(record):
        note(record)
        if record.text == "count":
            entry = await client.kv("counts").get(str(record.partition))
            async with client.transaction() as changes:
                count(record, entry, changes)

    async with AsyncClient() as client:
        await client.group("ledger").consume("events", handle)


if KIND == "async":
    asyncio.run(consume_async())
else:
    consume()
