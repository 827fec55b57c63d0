"""Deleting a group, or one of its topics, while it has readers."""

import pytest

from tests.http.handlers.consume.members import Member, create, one_member
from tests.support.in_process import running

TOPIC = "/broker/groups/g/topics/t"
USES = {
    "read": ("GET", "/broker/topics/t/records?group=g", b""),
    "commit": ("POST", "/broker/commit", {"topic": "t", "group": "g", "partition": 1, "offset": 0}),
    "seek": ("POST", "/broker/groups/g/reset", {"topic": "t", "to": "earliest"}),
    "dead-letter topic": ("PUT", TOPIC, {"dead_letter": "dead"}),
}


async def remove(client, path=TOPIC, ok=200):
    return (await client.call("DELETE", path, ok=ok)).json()


async def topics_of_group(client):
    return {each["topic"]: each["lag"] for each in (await client.get("/broker/groups/g"))["topics"]}


@pytest.mark.parametrize(
    ("use", "storage"), [*((use, "sealed") for use in USES), *((use, "rocket") for use in ("read", "commit", "seek"))]
)
async def test_a_group_forgets_one_topic_and_keeps_the_others(use, storage):
    async with running() as client:
        await create(client, "u")
        await client.post("/broker/topics", {"name": "t", "partitions": 2, "storage": storage})
        await client.produce("t", b"a", b"b", partition=1)
        await client.post("/broker/commit", {"topic": "u", "group": "g", "partition": 0, "offset": 2})
        await client.call(*USES[use], ok=200)

        assert (await remove(client))["deleted"]
        assert await topics_of_group(client) == {"u": 3}
        assert b'group="g",topic="t"' not in (await client.call("GET", "/metrics")).body
        assert not (await remove(client))["deleted"]


async def test_a_topic_is_not_removed_while_a_member_reads_it_and_the_other_members_are_not_disturbed():
    async with running() as client:
        await create(client, "t", "u")
        ann = Member(client, "ann", topics="t,u")
        await ann.settle()
        await ann.is_ignored(0)
        assert (await remove(client, ok=409))["error"] == "condition_failed"

        ann.topics = "u"
        await ann.settle()
        assert (await remove(client))["deleted"]
        assert not await ann.is_ignored(0, topic="u")
        assert await topics_of_group(client) == {"u": 5}


@pytest.mark.parametrize(
    ("request_", "word"),
    [(("GET", "/broker/topics/t/records?group=g"), "web-1"), (("POST", "/broker/queue/t/g/receive"), "worker")],
)
async def test_removing_a_topic_warns_of_other_readers(request_, word):
    async with running() as client:
        await create(client, "t")
        await client.call(*request_, headers={b"ayder-consumer": b"web-1;group=g"}, ok=200)
        assert word in (await remove(client, "/broker/groups/g/topics/t?force=1"))["warning"]


@pytest.mark.parametrize("target", ["/broker/groups/g", "/broker/groups/g/topics/t"])
async def test_a_member_prevents_a_deletion_unless_it_is_forced(target):
    async with one_member() as (client, ann):
        assert "running members (1)" in (await client.call("DELETE", target, ok=409)).json()["message"]
        assert not await ann.is_ignored(0)
        assert "running members (1)" in (await remove(client, f"{target}?force=1"))["warning"]
        await ann.beat()
        await ann.leave()
        assert "warning" not in await remove(client, target)
