"""Helpers for the tests of reads by key. They use a topic named ``t``, and limits so small that a few records reach them all."""

import json
from contextlib import asynccontextmanager

import trio

from ayder.broker.reading import key_index, key_reads, key_search
from ayder.http.fan_out import records as fan_out
from ayder.http.handlers.consume import export as export_module
from ayder.storage.segments import lookup, packed_keys, packing
from tests.http.event_collector import EVENT_STREAM
from tests.node.segment_records import SETTINGS
from tests.support.event_streams import parse_events
from tests.support.in_process import running
from tests.support.packed_logs import cover

TOPIC = "/broker/topics/t"


def use_small_sizes(monkeypatch):
    monkeypatch.setattr(packing, "_MAX_CHUNK_BYTES", 1000)
    monkeypatch.setattr(packing, "_MIN_CHUNK_BYTES", 1000)
    monkeypatch.setattr(packed_keys, "_MAX_CHUNKS", 3)
    monkeypatch.setattr(key_index, "_MERGED_BLOCK_BYTES", 1300)
    monkeypatch.setattr(key_index, "_SEARCHED_BLOCKS", 2)
    monkeypatch.setattr(key_search, "_FEW_RECORDS", 2)
    monkeypatch.setattr(key_search, "_FIRST_LOOK_BACK", 3)
    monkeypatch.setattr(key_search, "STEP_RECORDS", 25)
    monkeypatch.setattr(key_reads, "STEP_RECORDS", 25)
    monkeypatch.setattr(export_module, "_PAGE_RECORDS", 40)
    monkeypatch.setattr(fan_out, "_WIDE_SCAN", fan_out.BatchSize(40, 1 << 20))


async def send(client, records):
    await client.post(f"{TOPIC}/produce-ndjson?format=records", "\n".join(map(json.dumps, records)).encode())


async def pack(client):
    await cover(client)
    await client.node.cleaner.compact()


def by_partition(records):
    return sorted(records, key=lambda record: record["partition"])


async def read(client, query, start="earliest"):
    return by_partition(await pages(client, query, start))


async def pages(client, query, start="earliest"):
    records, position = [], f"from={start}"
    while True:
        page = await client.get(f"{TOPIC}/records?consistency=local&{query}&{position}")
        records += page["messages"]
        if not page["truncated"]:
            return records
        position = f"cursor={page['next_cursor']}"


async def export(client, query):
    reply = await client.call("GET", f"{TOPIC}/export?consistency=local&raw=1&{query}", ok=200)
    return list(map(json.loads, reply.body.splitlines()))


async def stream(client, path, event_id=b""):
    """Return the ids and records that an event stream sends before it becomes idle."""
    response = await client.ask("GET", path, headers=EVENT_STREAM | ({b"last-event-id": event_id} if event_id else {}))
    chunks = []

    async def collect(chunk):
        chunks.append(chunk)

    with trio.move_on_after(0.05):  # virtual time, which waits for the disk
        await response.stream(collect)
    events = parse_events(b"".join(chunks))
    return [(event["id"].encode(), json.loads(event["data"])) for event in events if "data" in event and "event" not in event]


@asynccontextmanager
async def standalone(directory, **settings):
    async with running(**SETTINGS | {"storage__log": "aof", "storage__data_dir": directory} | settings) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2}, ok=None)
        yield client


@asynccontextmanager
async def with_distinct_keys(directory):
    async with standalone(directory) as client:
        await send(client, [{"partition": 0, "key": f"k{number}", "json": "v" * 50} for number in range(300)])
        await pack(client)
        yield client


def damage(client, offset):
    """Flip a bit in the chunk that holds a record of partition 0."""
    broker = client.node.broker
    uid = broker.topic("t").partitions[0].uid
    segment, entry = next(lookup._runs_from(broker.store._views.current, uid, offset, print))
    with open(f"{client.node.config.storage.data_dir}/log/{segment.name}", "r+b") as file:
        file.seek(entry.position)
        file.write(bytes([segment.read(1, entry.position)[0] ^ 1]))
