"""What the leader reports about a running group: its members, its unowned partitions and its problems."""

import pytest
import trio

from tests.http.handlers.consume.members import Member, create, keep_beating, one_member, split
from tests.support.in_process import running, scoped_tokens

PROBLEMS = "/broker/groups?problems=1"


async def members_and_unowned(client):
    lines = (await client.call("GET", "/metrics", ok=200)).body.decode().splitlines()
    values = dict(line.split() for line in lines if line.startswith("ayder_group_"))
    return [float(values[f'ayder_group_{name}{{group="g",topic="t"}}']) for name in ("members", "unowned_partitions")]


async def stuck(client):
    groups = (await client.get(PROBLEMS))["groups"]
    return [(each["kind"], each["topic"], each["partition"], each["offset"]) for group in groups for each in group["problems"]]


async def advance(client, seconds, member=None):
    """Let the group handle a new record of partition 0 every five seconds."""
    for _ in range(seconds // 5):
        offset = (await client.post("/broker/topics/t/produce?partition=0", b"x"))["offset"]
        await client.post("/broker/commit", {"topic": "t", "group": "g", "partition": 0, "offset": offset})
        if member is not None:
            await member.beat()
        await trio.sleep(5)


async def test_the_metrics_follow_the_members():
    async with one_member() as (client, ann):
        await split(ann)
        assert await members_and_unowned(client) == [2, 0]
        await ann.leave()
        assert await members_and_unowned(client) == [1, 1]
        await trio.sleep(11)
        assert await members_and_unowned(client) == [0, 2]
        await client.call("GET", "/broker/topics/t", headers={b"ayder-consumer": b"web-1;group=g"}, ok=200)
        assert await members_and_unowned(client) == [0, 0]


@pytest.mark.parametrize("shares", [True, False])
@pytest.mark.parametrize("offset", [0, 2])
@pytest.mark.slow
async def test_a_partition_is_stuck_after_a_minute_in_which_another_advances(shares, offset):
    async with running() as client:
        await create(client, "t")
        await client.post("/broker/commit", {"topic": "t", "group": "g", "partition": 1, "next_offset": offset})
        await trio.sleep(120)  # the group was stopped, which does not count
        ann = Member(client, "ann") if shares else None

        await advance(client, 50, ann)
        assert await stuck(client) == []
        await advance(client, 15, ann)
        assert await stuck(client) == [("stuck", "t", 1, offset)]
        assert [problem["offset"] for problem in (await client.get("/broker/groups/g"))["problems"]] == [offset]

        await trio.sleep(60)
        assert await stuck(client) == []


async def test_a_new_record_in_a_quiet_partition_is_not_stuck():
    async with one_member() as (client, ann):
        await ann.is_ignored(1, offset=2)
        await advance(client, 70, ann)
        await client.produce("t", b"new", partition=1)
        assert await stuck(client) == []


async def test_no_partition_is_stuck_while_all_are_held_up():
    async with one_member() as (client, ann):
        await ann.is_ignored(0)
        await ann.is_ignored(1)
        await keep_beating(70, ann)
        assert await stuck(client) == []


async def test_a_token_sees_only_the_problems_in_its_topics():
    async with one_member(scoped_tokens(other="read:out")) as (client, ann):
        await client.post("/broker/groups/g/reset", {"topic": "out", "to": "latest"})
        await advance(client, 70, ann)
        assert await stuck(client) == [("stuck", "t", 1, 0)]
        assert await stuck(client.holding("other")) == []


@pytest.mark.parametrize(
    ("reasons", "words"), [("TT", "last 2 members"), ("-T", "last member"), ("T-", ""), ("T", ""), ("--", "")]
)
async def test_a_group_has_timed_out_if_its_last_members_left_on_timeouts(reasons, words):
    async with one_member() as (client, ann):
        for member, reason in zip([ann, await split(ann)], reasons, strict=False):
            await client.call("DELETE", member.path + ("?reason=handler_timeout" if reason == "T" else ""), ok=200)
        problems = [problem for group in (await client.get(PROBLEMS))["groups"] for problem in group["problems"]]
        assert [(each["kind"], words in each["message"]) for each in problems] == [("timed_out", True)] * bool(words)

        await Member(client, "eve").beat()
        assert (await client.get(PROBLEMS))["groups"] == []
