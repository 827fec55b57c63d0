"""An iterator that starts now gets what is written after its call or, in async code, after it is awaited or entered."""

import socket
import uuid

import anyio
import pytest

from ayder.client import AsyncClient, Client, Forbidden, NotFound, Unavailable

FOLLOW = {"idle_timeout": 0}
READS = {
    "topic": lambda client, name, **more: client.topic(name).read("latest", **more),
    "partition": lambda client, name, **more: client.topic(name).read("latest", partition=0, **more),
    "key": lambda client, name, **more: client.topic(name).read("latest", key="k", **more),
    "key prefix": lambda client, name, **more: client.topic(name).read("latest", key_prefix="k", **more),
    "pattern": lambda client, name, **more: client.topic(f"{name}*").read("latest", **more),
    "list": lambda client, name, **more: client.topic(f"{name},other").read("latest", **more),
    "group": lambda client, name, **more: client.group(name).read(name, "latest", **more),
    "new group": lambda client, name, **more: client.group(name).read(name, default_from="latest", **more),
    "new group of a pattern": lambda client, name, **more: client.group(name).read(f"{name}*", default_from="latest", **more),
}
TAILS = {
    "topic": lambda client, name, **more: client.topic(name).read(-1, **more),
    "key": lambda client, name, **more: client.topic(name).read(-1, key="k", **more),
    "last of a key": lambda client, name, **more: client.topic(name).read("last:1", key="k", **more),
    "pattern": lambda client, name, **more: client.topic(f"{name}*").read(-1, **more),
    "group": lambda client, name, **more: client.group(name).read(name, -1, **more),
}


@pytest.fixture
def name():
    return uuid.uuid4().hex


def send(client, name, *values):
    for value in values:
        client.topic(name).send(value, key="k", partition=0)


def texts(records):
    return [record.text for record in records]


@pytest.mark.parametrize("more", [FOLLOW, {}], ids=["following", "finite"])
@pytest.mark.parametrize("old", [["old"], []], ids=["old topic", "new topic"])
@pytest.mark.parametrize("read", READS)
def test_a_read_from_latest_starts_at_the_call(ayder, name, read, old, more):
    send(ayder, name, *old)
    records = READS[read](ayder, name, **more)
    send(ayder, name, "a", "b")
    assert texts(records) == ["a", "b"]


@pytest.mark.parametrize("old", [["older", "old"], []], ids=["old topic", "new topic"])
@pytest.mark.parametrize("read", TAILS)
def test_a_followed_tail_is_counted_at_the_call(ayder, name, read, old):
    send(ayder, name, *old)
    records = TAILS[read](ayder, name, **FOLLOW)
    send(ayder, name, "a", "b")
    assert texts(records) == [*old[-1:], "a", "b"]


@pytest.mark.parametrize("read", TAILS)
def test_a_finite_tail_is_never_longer_than_asked(ayder, name, read):
    send(ayder, name, "old")
    records = TAILS[read](ayder, name)
    send(ayder, name, "a", "b")
    assert texts(records) == ["b"]


def test_a_watch_starts_at_the_call(ayder, name):
    keys = ayder.kv(name)
    keys["old"] = "1"
    changes = keys.watch(idle_timeout=0.2)
    keys["new"] = "2"
    assert next(changes).key == "new"


async def awaited(items):
    return await items


async def entered(items):
    async with items as same:
        return same


@pytest.mark.parametrize("begin", [awaited, entered])
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_an_async_iterator_starts_where_it_is_awaited_or_entered(ayder, ayder_node, name, backend, begin):
    async def main():
        async with AsyncClient(ayder_node.url, token=ayder_node.token) as client:
            records = client.topic(name).read("latest", **FOLLOW)
            send(ayder, name, "old")
            records = await begin(records)
            changes = await begin(client.kv(name).watch(idle_timeout=0.2))
            send(ayder, name, "a")
            ayder.kv(name)["new"] = "2"
            return [record.text async for record in records], (await anext(changes)).key

    assert anyio.run(main, backend=backend) == (["a"], "new")


def test_the_loop_raises_the_errors_of_the_call(ayder, ayder_node, name):
    send(ayder, name, "old")
    with socket.socket() as not_listening, Client(ayder_node.url, token="wrong") as stranger:
        not_listening.bind(("127.0.0.1", 0))
        unconnected = Client(f"http://127.0.0.1:{not_listening.getsockname()[1]}", timeout=0.01)
        failures = {
            Forbidden: stranger.topic(name).read("latest", follow=True),
            Unavailable: unconnected.kv(name).watch(**FOLLOW),
            NotFound: ayder.topic(name).read("latest", partition=99),
        }
        for error, items in failures.items():
            with pytest.raises(error):
                next(items)


@pytest.mark.parametrize("read", ["topic", "partition", "key"])
def test_a_topic_that_is_recreated_before_the_first_iteration_is_reported(ayder, name, read):
    send(ayder, name, "old")
    records = READS[read](ayder, name, **FOLLOW)
    ayder.topic(name).delete()
    send(ayder, name, "a", "b")
    with pytest.raises(NotFound, match="recreated"):
        next(records)
