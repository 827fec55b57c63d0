"""Long polls that can be parked, on each kind of path."""

import pytest

from tests.http.waiting.subscribers import send

PATHS = {
    "partition": "/broker/consume/t/g/0?limit=9",
    "topic": "/broker/topics/t/records?group=g",
    "several topics": "/broker/records?topics=t&group=g",
}
for_each_path = pytest.mark.parametrize("path", PATHS.values(), ids=PATHS)


async def poll_at_end(cluster, path, wait_ms=20_000):
    await send(cluster, "0")
    cursor = (await cluster.leader.get(path)).get("next_cursor")
    return f"{path}&wait_ms={wait_ms}&" + (f"cursor={cursor}" if cursor else "offset=1")


def values(page):
    return [message["value"] for message in page["messages"]]
