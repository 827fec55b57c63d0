"""Where a group starts, in each kind of read: ``default_from``, and the warning when ``from`` overrides a commit."""

import pytest

from ayder.http.messages import Request
from ayder.http.middleware.repeats import polls_from_end
from ayder.http.router import Router
from ayder.http.routes import table
from tests.support.in_process import AT_LEVEL_0, running

TOPIC = "/broker/topics/t/records?group=g"
PARTITION = "/broker/consume/t/g/1?limit=100"
SEVERAL = "/broker/records?topics=t*&group=g"
READS = [(TOPIC, "sealed"), (TOPIC, "rocket"), (PARTITION, "sealed"), (PARTITION, "rocket"), (SEVERAL, "sealed")]


async def values(client, target):
    return [message["value"] for message in (await client.get(target))["messages"]]


async def commit_the_end(client, read=TOPIC):
    if read == SEVERAL:
        body = {"cursor": (await client.get(f"{SEVERAL}&from=latest"))["next_cursor"]}
    else:
        body = {"cursor": (await client.get(f"{TOPIC}&from=latest"))["next_cursor"], "topic": "t"}
    return await client.call("POST", "/broker/commit", {"group": "g", **body}, ok=200)


@pytest.mark.parametrize("history", [(), (b"old",)], ids=["empty", "with records"])
@pytest.mark.parametrize(("read", "storage"), READS)
async def test_the_default_applies_until_a_cursor_is_committed(read, storage, history):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2, "storage": storage})
        if history:
            await client.produce("t", *history, partition=1)
        assert await values(client, f"{read}&default_from=earliest") == [value.decode() for value in history]
        assert await values(client, f"{read}&default_from=latest") == []
        assert b"ayder-warning" not in (await client.call("GET", f"{read}&from=latest")).headers

        for _ in range(2):  # a retry must not undo it
            await commit_the_end(client, read)
        await client.produce("t", b"new", partition=1)
        resumed = await client.call("GET", f"{read}&default_from=latest")
        assert [message["value"] for message in resumed.json()["messages"]] == ["new"]
        assert b"ayder-warning" not in resumed.headers

        overridden = await client.call("GET", f"{read}&from=latest&default_from=earliest")
        assert overridden.json()["messages"] == []
        assert b"use default_from" in overridden.headers[b"ayder-warning"]


async def test_an_offset_takes_precedence_without_a_warning():
    async with running() as client:
        await client.produce("t", b"old", partition=1)
        assert await values(client, f"{PARTITION}&offset=0&default_from=latest") == ["old"]
        await commit_the_end(client)
        assert b"ayder-warning" not in (await client.call("GET", f"{PARTITION}&offset=-1")).headers


async def test_a_commit_in_empty_topics_outlives_any_of_them():
    async with running() as client:
        for name in ("t1", "t2"):
            await client.post("/broker/topics", {"name": name})
        await commit_the_end(client, SEVERAL)
        await client.call("DELETE", "/broker/topics/t1", ok=200)
        await client.produce("t2", b"new")
        assert await values(client, f"{SEVERAL}&default_from=latest") == ["new"]


async def test_the_commit_of_an_empty_cursor_does_not_undo_a_concurrent_one_or_raise_the_feature_level():
    async with running(**AT_LEVEL_0) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        start = (await client.get(TOPIC))["next_cursor"]
        await client.produce("t", b"done")
        end = (await client.get(TOPIC))["next_cursor"]
        level = client.node.broker.state.level
        await client.post_together("/broker/commit", [{"topic": "t", "group": "g", "cursor": one} for one in (start, end, start)])
        assert await values(client, TOPIC) == []
        assert client.node.broker.state.level == level


async def test_empty_cursors_cannot_create_more_groups_than_the_limit():
    async with running(topics__max_groups=1) as client:
        await client.produce("other", b"x")
        await client.post("/broker/commit", {"topic": "other", "group": "first", "partition": 0, "offset": 0})
        await client.post("/broker/topics", {"name": "t"})
        assert b"topics.max_groups" in (await commit_the_end(client)).headers[b"ayder-warning"]
        several = (await client.get(SEVERAL))["next_cursor"]
        assert (await client.post("/broker/commit", {"group": "g", "cursor": several}, ok=400))["max_groups"] == 1
        assert list(client.node.broker.state.groups.committed) == ["first"]


def test_a_follower_repeats_a_long_poll_only_if_its_start_is_fixed():
    router = Router(table())
    for target, headers, is_from_end in [
        (f"{TOPIC}&default_from=latest", {}, True),
        (f"{TOPIC}&default_from=earliest", {}, False),
        (f"{TOPIC}&default_from=latest&cursor=A", {}, False),
        (f"{SEVERAL}&default_from=latest", {b"last-event-id": b"A"}, False),
        (f"{PARTITION}&default_from=latest", {b"last-event-id": b"1"}, True),  # a page of a partition ignores the header
        (f"{PARTITION}&default_from=latest&offset=3", {}, False),
    ]:
        path, _, query = target.encode().partition(b"?")
        request = Request("GET", path, query + b"&wait_ms=100", headers, route=router.match("GET", path))
        assert polls_from_end(request) is is_from_end, target
