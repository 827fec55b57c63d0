"""Write records to a node and have it pack its segments."""


def packed(client):
    return [info for info in client.node.broker.store.segments() if info.packed]


async def cover(client):
    for _ in range(4):
        await client.produce("filler", b"x")
        await client.post("/admin/snapshot")


async def write(client, count, size=100):
    await client.post("/broker/topics", {"name": "t", "partitions": 1}, ok=None)
    for number in range(count):
        await client.post(f"/broker/topics/t/produce?key=k{number}", b"%d " % number + b"v" * size)
