"""The protocol for sharing partitions, request by request. ``tests/client/sharing`` has the simulation of whole consumers."""

import zlib
from base64 import urlsafe_b64encode
from unittest.mock import ANY

import pytest
import trio

from ayder.http.execution.awaiting import response_of
from tests.http.handlers.consume.members import (
    LEASE_S,
    SLOW_TIMERS,
    Member,
    committed,
    create,
    keep_beating,
    one_member,
    one_member_in_a_cluster,
    split,
)
from tests.support.in_process import running, scoped_tokens
from tests.support.three_nodes import hand_over, three_nodes
from tests.support.waiting import settled


# -- moving partitions ------------------------------------------------------------------------------------------------
async def test_a_partition_moves_only_once_its_owner_reports_that_it_has_released_it():
    async with one_member() as (client, ann):
        bob = Member(client, "bob")
        assert await bob.beat() == {}
        assert await ann.beat() == {"t": [0]}
        assert await ann.beat() == {"t": [0]}
        assert await bob.beat() == {}
        assert bob.last["waiting"]["reason"] == "owner"
        assert not await ann.is_ignored(1)

        await ann.settle()
        assert await bob.settle() == {"t": [1]}
        assert [(message["partition"], message["offset"]) for message in (await bob.read())["messages"]] == [(1, 1), (1, 2)]


async def test_a_silent_member_loses_its_partitions_at_the_end_of_its_lease():
    async with one_member() as (client, ann):
        bob = Member(client, "bob")
        await keep_beating(LEASE_S, bob)
        assert bob.last["partitions"] == {}
        await keep_beating(1, bob)
        assert bob.last["partitions"] == {"t": [0, 1]}
        assert await ann.error() == (409, "lease_lost")


async def test_a_late_heartbeat_releases_nothing_and_does_not_bring_back_a_member():
    async with running() as client:
        await create(client, "t")
        ann = Member(client, "ann")
        await ann.beat()
        late = ann.body
        await ann.settle()
        bob = Member(client, "bob")
        await bob.beat()

        await client.call("PUT", ann.path, late, ok=200)
        assert await bob.beat() == {}
        await ann.leave()
        await client.call("PUT", ann.path, late, ok=409)


async def test_a_poll_gets_only_the_records_of_its_assignment():
    async with one_member() as (client, ann):
        await split(ann)
        page = await ann.read()

        async def produce():
            for partition in (1, 0):
                await trio.sleep(1)
                await client.produce("t", b"new", partition=partition)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(produce)
            page = await ann.read(f"&wait_ms=5000&cursor={page['next_cursor']}")
        assert [(message["partition"], message["offset"]) for message in page["messages"]] == [(0, 3)]


async def test_a_paused_partition_is_not_read_and_keeps_its_place_in_the_cursor():
    async with one_member() as (_, ann):
        first = await ann.read("&paused=t/0,deleted/0")
        assert {record["partition"] for record in first["messages"]} == {1}
        assert (await ann.read(f"&paused=t/0,t/1&cursor={first['next_cursor']}"))["count"] == 0
        rest = await ann.read(f"&cursor={first['next_cursor']}")
        assert [(record["partition"], record["offset"]) for record in rest["messages"]] == [(0, 0), (0, 1), (0, 2)]


@pytest.mark.parametrize("query", ["assignment=none&paused=t", "assignment=none&paused=t/x", "paused=t/0"])
async def test_an_invalid_pause_is_rejected(query):
    async with one_member() as (client, _):
        assert (await client.get(f"/broker/records?topics=t&group=g&{query}", ok=400))["parameter"] == "paused"


# -- handlers that hang -----------------------------------------------------------------------------------------------
@pytest.mark.parametrize("is_response_lost", [False, True])
async def test_a_member_that_releases_everything_gets_it_back_and_its_earlier_commits_are_rejected(is_response_lost):
    async with one_member() as (client, ann):
        await split(ann)
        abandoned = ann.transaction(0)
        if is_response_lost:
            await client.call("PUT", ann.path, ann.body, ok=200)

        ann.held = {"assignment": "none"}
        await ann.beat()
        assert await ann.settle() == {"t": [0]}
        assert (await client.post("/broker/transaction", abandoned, ok=409))["error"] == "lease_lost"
        await client.post("/broker/transaction", ann.transaction(0))


# -- commits and transactions -----------------------------------------------------------------------------------------
async def test_a_former_owners_commit_is_ignored_and_one_without_a_member_is_not():
    async with one_member() as (client, ann):
        before = ann.commit_of(1)
        cursor = {"group": "g", "cursor": (await ann.read())["next_cursor"], "member": ann.held["member"]}
        topic_cursor = (await client.get("/broker/topics/t/records"))["next_cursor"]
        await split(ann)

        for body in (before, ann.commit_of(1), cursor, {**cursor, "topic": "t", "cursor": topic_cursor}):
            assert (await client.post("/broker/commit", body))["ignored"]
        assert await committed(client) == [None, None]

        await client.post("/broker/commit", {**cursor, "member": ann.held["member"]})
        assert await committed(client) == [2, None]
        await client.post("/broker/commit", {**before, "member": None})
        assert await committed(client) == [2, 0]


async def test_a_commit_from_an_earlier_ownership_of_the_same_member_is_ignored():
    async with one_member() as (client, ann):
        late = ann.commit_of(1)
        await (await split(ann)).leave()
        assert await ann.settle() == {"t": [0, 1]}
        assert (await client.post("/broker/commit", late))["ignored"]


async def test_a_former_owners_transaction_is_rejected_and_leaves_its_key_unused():
    async with one_member() as (client, ann):
        late = ann.transaction(1, key="t-1-0")
        bob = await split(ann)
        rejection = await client.post("/broker/transaction", late, ok=409)
        assert (rejection["error"], rejection["operation"]) == ("lease_lost", 1)
        assert "member" in rejection

        assert not (await client.post("/broker/transaction", bob.transaction(1, key="t-1-0")))["duplicate"]
        assert (await client.get("/broker/topics/out/records"))["count"] == 1


async def test_a_retry_gets_its_original_response_after_the_partition_has_moved():
    async with one_member() as (client, ann):
        body = ann.transaction(1, key="k")
        original = await client.post("/broker/transaction", body)
        await split(ann)
        assert await client.post("/broker/transaction", body) == {**original, "duplicate": True}


async def test_a_partition_moves_only_after_its_owners_accepted_writes_are_applied():
    async with running() as client:
        await create(client, "t")
        ann = Member(client, "ann")
        await ann.settle()
        bob = Member(client, "bob")

        poller = client.node.driver.poller
        write_entry, poller.iteration_ended = poller.iteration_ended, lambda: None
        commit = client.submit("POST", "/broker/commit", ann.commit_of(0, offset=2))
        await ann.leave()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bob.beat)
            await settled()
            assert "partitions" not in bob.last
            poller.iteration_ended = write_entry
            poller.end_iteration()
        assert (await response_of(commit)).status == 200
        assert bob.last["partitions"] == {"t": [0, 1]}


# -- resets -----------------------------------------------------------------------------------------------------------
RESETS = {
    "reset": ("POST", "/broker/groups/g/reset", {"topic": "t", "to": "earliest"}),
    "commit": ("POST", "/broker/commit", {"topic": "t", "group": "g", "partition": 0, "next_offset": 0, "reset": True}),
}


@pytest.mark.parametrize("kind", RESETS)
async def test_a_reset_voids_the_owners_position_in_its_topic_only(kind):
    async with running() as client:
        await create(client, "t", "u")
        ann = Member(client, "ann", "t,u")
        await ann.settle()
        await ann.is_ignored(0)
        await client.call(*RESETS[kind], ok=200)

        assert await ann.is_ignored(0, offset=1)
        assert not await ann.is_ignored(0, offset=1, topic="u")
        assert 0 not in (await ann.beat()).get("t", ())
        assert ann.last["partitions"]["u"] == [0, 1]
        assert await ann.settle() == {"t": [0, 1], "u": [0, 1]}


async def test_a_commit_that_follows_a_queued_reset_does_not_undo_it():
    async with one_member() as (client, ann):
        reset = client.submit(*RESETS["commit"])
        assert await ann.is_ignored(0, offset=2)
        await response_of(reset)
        assert await committed(client) == [None, None]


async def test_deleting_the_group_voids_the_owners_position_where_it_has_no_commit_too():
    async with one_member() as (client, ann):
        await client.call("DELETE", "/broker/groups/g?force=1", ok=200)
        assert await ann.is_ignored(0)
        assert await ann.beat() == {}


# -- other readers ----------------------------------------------------------------------------------------------------
def named(name, *more):
    return {b"ayder-consumer": ";".join([name, "group=g", *more]).encode()}


READS = ["/broker/consume/t/g/0", "/broker/topics/t/records?group=g", "/broker/records?topics=t*&group=g", "/broker/topics/t"]


@pytest.mark.parametrize("target", READS)
async def test_members_wait_while_a_consumer_does_not_share(target):
    async with one_member() as (client, ann):
        await client.call("GET", target, headers=named("old"), ok=200)
        assert await ann.settle() == {}
        assert ann.last["waiting"]["reason"] == "consumer"
        await keep_beating(14, ann)
        assert ann.last["partitions"] == {}
        await keep_beating(1, ann)
        assert ann.last["partitions"] == {"t": [0, 1]}


async def test_members_do_not_wait_for_a_consumer_that_has_made_its_last_commit():
    async with one_member() as (client, ann):
        await client.call("GET", READS[0], headers=named("old"), ok=200)
        await client.call("POST", "/broker/commit", {**ann.commit_of(0), "member": None}, headers=named("old", "last"), ok=200)
        assert await ann.beat() == {"t": [0, 1]}


async def test_a_consumer_that_does_not_share_is_told_how_many_members_it_pauses_and_ends_the_pause():
    async def paused_by(topics, header):
        target = f"/broker/records?topics={topics}&from=latest&limit=1"
        reply = await client.call("GET", target, headers={b"ayder-consumer": header}, ok=200)
        return reply.headers.get(b"ayder-paused-members")

    async with one_member() as (client, ann):
        await split(ann)
        assert await paused_by("out", b"cli;group=g") is None
        assert await paused_by("t", b"cli;group=other") is None
        assert await paused_by("t*", b"cli;group=g") == b"2"
        assert await ann.settle() == {}
        assert await paused_by("t*", b"cli;group=g;last") is None
        assert await ann.settle() == {"t": [0]}


async def test_members_wait_while_workers_use_the_groups_queue():
    async with one_member() as (client, ann):
        await client.post("/broker/queue/t/g/receive?limit=1&lease_ms=20000")
        assert await ann.settle() == {}
        assert ann.last["waiting"]["reason"] == "workers"
        await keep_beating(21, ann)
        assert ann.last["partitions"] == {"t": [0, 1]}


@pytest.mark.parametrize(
    ("first", "second", "overlap"), [((), (), True), (("partitions=0",), (), True), (("partitions=0",), ("partitions=1",), False)]
)
async def test_consumers_of_the_same_partitions_hear_of_each_other_but_not_of_a_predecessor(first, second, overlap):
    async with running() as client:
        await create(client, "t")
        others = []
        for name, partitions in [("a", first), ("b", second), ("b", second), ("a", first), ("b", second)]:
            reply = await client.call("GET", READS[0], headers=named(name, *partitions), ok=200)
            others.append(reply.headers.get(b"ayder-other-consumer"))
        assert others == [None, None, None, *([b"b", b"a"] if overlap else [None, None])]


@pytest.mark.parametrize("kind", RESETS)
async def test_a_reset_warns_for_a_minute_of_a_consumer_that_can_undo_it(kind):
    async with one_member() as (client, _):
        assert "warning" not in (await client.call(*RESETS[kind])).json()
        await client.call("GET", READS[0], headers=named("old"), ok=200)
        await trio.sleep(59)
        assert "old" in (await client.call(*RESETS[kind])).json()["warning"]
        await trio.sleep(1)
        assert "warning" not in (await client.call(*RESETS[kind])).json()


async def test_the_header_fails_no_request_and_needs_the_consume_scope():
    async with one_member(scoped_tokens(reader="read:t")) as (client, ann):
        reply = await client.call("GET", READS[0], headers={b"ayder-consumer": b"\xff;"}, ok=200)
        assert b"Ayder-Consumer" in reply.headers[b"ayder-warning"]
        await client.holding("reader").call("GET", READS[0], headers=named("old"), ok=200)
        assert await ann.beat() == {"t": [0, 1]}


# -- tokens and limits ------------------------------------------------------------------------------------------------
async def test_a_member_belongs_to_its_token_but_another_may_commit_for_it():
    async with one_member(scoped_tokens(other="*")) as (client, ann):
        other = client.holding("other")
        await other.call("PUT", ann.path, ann.body, ok=403)
        await other.call("DELETE", ann.path, ok=403)
        await other.post("/broker/commit", ann.commit_of(1))
        await other.post("/broker/transaction", ann.transaction(0))
        assert await committed(client) == [0, 0]
        assert await ann.beat() == {"t": [0, 1]}


async def test_members_are_limited_for_each_token_and_consumers_that_do_not_share_are_not():
    async with one_member(scoped_tokens(other="*"), topics__max_members_per_token=1) as (client, ann):
        bob = Member(client, "bob")
        assert await bob.error() == (503, "overloaded")
        await Member(client.holding("other"), "eve").beat()
        await client.call("GET", READS[0], headers=named("old"), ok=200)
        await ann.leave()
        await bob.beat()


async def test_a_description_lists_members_only_for_the_topics_that_the_token_can_see():
    async with running(scoped_tokens(team="read:t")) as client:
        await create(client, "t", "u", "v")
        await Member(client, "ann", "t,u").settle()
        await Member(client, "bob", "v").settle()
        assert (await client.get("/broker/groups/g"))["members"] == [
            {"member": "ann", "topics": ["t", "u"], "partitions": {"t": [0, 1], "u": [0, 1]}, "silent_ms": ANY},
            {"member": "bob", "topics": ["v"], "partitions": {"v": [0, 1]}, "silent_ms": ANY},
        ]
        assert (await client.holding("team").get("/broker/groups/g"))["members"] == [
            {"member": "ann", "topics": ["t"], "partitions": {"t": [0, 1]}, "silent_ms": ANY}
        ]
        await trio.sleep(LEASE_S + 1)
        assert (await client.get("/broker/groups/g"))["members"] == []


@pytest.mark.slow
async def test_a_quota_exempts_an_owners_heartbeats_also_at_a_follower_and_a_new_leader():
    async with three_nodes(toml=scoped_tokens(app="*") + "\ndaily = 5", cluster__forward=False, **SLOW_TIMERS) as cluster:
        await create(cluster.leader, "t")
        ann = Member(cluster.leader.holding("app"), "ann")
        await ann.settle()
        for client in cluster.clients.values():
            while (await client.holding("app").call("GET", "/broker/topics")).status != 429:
                pass

        await keep_beating(3, ann)
        assert await Member(ann.client, "bob").error() == (429, "rate_limited")
        follower = cluster.followers[0].holding("app")
        assert (await follower.call("PUT", ann.path, ann.body)).json()["error"] == "redirect_to_leader"

        ann.client = (await hand_over(cluster)).holding("app")
        await keep_beating(3, ann)
        assert ann.last["partitions"] == {"t": [0, 1]}


@pytest.mark.parametrize(
    ("fields", "parameter"),
    [
        ({"topics": "fast"}, "topics"),
        ({"sequence": "1"}, "sequence"),
        ({"holds": "1.1.1-1.3"}, "sequence"),
        ({"sequence": "1.1.1", "holds": "1.1.1-1.0"}, "holds"),
        ({"sequence": "1.1.1", "holds": "1.1.1" + "".join(f"-{n}.{'f' * 256}" for n in range(1, 9)) + "-9.1"}, "holds"),
        ({"sequence": "1.1.1", "holds": "1.1.1_bm90IHpsaWI"}, "holds"),
        ({"sequence": "1.1.1", "holds": "1.1.1_" + urlsafe_b64encode(zlib.compress(b"0.1-" * 9000 + b"1.1")).decode()}, "holds"),
    ],
)
async def test_an_invalid_heartbeat_adds_no_member(fields, parameter):
    async with one_member() as (client, ann):
        await client.post("/broker/topics", {"name": "fast", "storage": "rocket"})
        reply = await client.call("PUT", "/broker/groups/g/members/bob", {"topics": "t", **fields}, ok=400)
        assert reply.json()["parameter"] == parameter
        assert await ann.beat() == {"t": [0, 1]}


# -- new leaders ------------------------------------------------------------------------------------------------------
@pytest.mark.slow
async def test_a_new_leader_lets_an_owner_keep_its_assignment_and_commit_after_two_heartbeats():
    async with one_member_in_a_cluster() as (cluster, ann):
        leader = ann.client = await hand_over(cluster)
        for _ in range(2):
            assert (await leader.post("/broker/commit", ann.commit_of(0), ok=503))["error"] == "member_unknown"
            assert (await leader.post("/broker/transaction", ann.transaction(0), ok=503))["error"] == "member_unknown"
            await ann.beat()
            assert ann.last["assignment"] == ann.held["assignment"]
        assert not await ann.is_ignored(0)


@pytest.mark.slow
async def test_a_new_leader_waits_for_a_lease_unless_the_topic_is_new():
    async with one_member_in_a_cluster() as (cluster, ann):
        leader = ann.client = await hand_over(cluster)
        await leader.post("/broker/topics", {"name": "u", "partitions": 1})
        bob = Member(leader, "bob", "t,u")
        await keep_beating(LEASE_S - 3, bob)
        assert bob.last["partitions"] == {"u": [0]}
        assert bob.last["waiting"]["reason"] == "new_leader"
        await keep_beating(4, bob)
        assert bob.last["partitions"] == {"t": [0, 1], "u": [0]}
        assert await ann.error() == (409, "lease_lost")
        assert await ann.is_ignored(0)


@pytest.mark.slow
async def test_a_heartbeat_that_was_delayed_past_its_lease_claims_nothing_at_a_new_leader():
    async with one_member_in_a_cluster() as (cluster, ann):
        bob = Member(cluster.leader, "bob")
        await keep_beating(LEASE_S + 1, bob)
        await bob.settle()
        leader = ann.client = bob.client = await hand_over(cluster)

        await ann.beat()
        await leader.post("/broker/transaction", ann.transaction(0), ok=503)
        assert await bob.settle() == {"t": [0, 1]}
        assert not await bob.is_ignored(0)


@pytest.mark.slow
async def test_a_reset_holds_if_the_leader_changes_before_the_owner_has_heard_of_it():
    async with one_member_in_a_cluster() as (cluster, ann):
        await cluster.leader.call(*RESETS["commit"], ok=200)
        ann.client = await hand_over(cluster)
        await ann.beat()
        assert await ann.beat() == {"t": [1]}
        assert await ann.is_ignored(0, offset=2)


@pytest.mark.slow
@pytest.mark.all_cases
@pytest.mark.parametrize("reset", [*RESETS.values(), ("DELETE", "/broker/groups/g?force=1")], ids=[*RESETS, "deletion"])
async def test_no_later_leader_voids_an_assignment_that_came_just_after_a_reset(reset):
    async with one_member_in_a_cluster() as (cluster, ann):
        first_leader = cluster.leader
        await first_leader.call(*reset, ok=200)
        await ann.settle()
        assert await ann.settle() == {"t": [0, 1]}

        for successor in (None, first_leader):
            ann.client = await hand_over(cluster, successor)
            await ann.beat()
            assert await ann.beat() == {"t": [0, 1]}
            assert not await ann.is_ignored(0)


@pytest.mark.slow
async def test_a_member_that_has_seen_more_of_the_log_than_a_restored_leader_must_join_again():
    async with one_member_in_a_cluster() as (cluster, ann):
        term, _, number = ann.last["sequence"].split(".")
        ann.last = {"sequence": f"{term}.1000.{number}"}
        ann.client = await hand_over(cluster)
        assert await ann.error() == (409, "lease_lost")


@pytest.mark.slow
async def test_a_leader_without_a_majority_renews_no_lease():
    async with one_member_in_a_cluster() as (cluster, ann):
        for name in [name for name in cluster.names if name != cluster.leader_name]:
            await cluster.stop(name)
        assert (await ann.error())[0] == 503
