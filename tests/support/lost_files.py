"""The ways in which a derived file is lost, and a node that depends on all of its derived files."""

import os

from tests.support.lives import put

BLOCK = 4096


def zero_block(path, position):
    with open(path, "r+b") as file:
        file.seek(position)
        file.write(bytes(min(BLOCK, path.stat().st_size - position)))


HARMS = {
    "deleted": os.unlink,
    "empty": lambda path: os.truncate(path, 0),
    "truncated": lambda path: os.truncate(path, path.stat().st_size // 20),
    "first block": lambda path: zero_block(path, 0),
    "middle block": lambda path: zero_block(path, path.stat().st_size // 2),
    "last block": lambda path: zero_block(path, max(0, path.stat().st_size - BLOCK)),
}


async def age(client):
    """Leave keys that only the newest export has, keys that only the log has, and a topic that only the checkpoints have."""
    await client.post("/broker/topics", {"name": "t", "partitions": 1})
    for number in range(20):
        await put(client, b"key %d" % number, b"value %02d " % number * 70, ttl_ms=number % 2 * 86_400_000)
        await client.produce("t", b"record %d" % number)
        if number == 5:
            await client.post("/admin/snapshot")
    await put(client, b"large", b"large" * 2000, retry_key=b"once")
    await client.post("/admin/snapshot")
    for _ in range(3):  # moves both checkpoints past the export
        await client.node.cleaner.noop_entries.append()
        await client.post("/admin/snapshot")
    await client.post("/admin/compact")
    assert client.node.broker.store.first_index > 40
    await put(client, b"recent", b"value")
    await client.node.kv_flusher.flush()
