"""A long poll that starts at the current end finds that end once, so a leader change cannot make it skip a record."""

from functools import partial

import pytest
import trio

from ayder.http.execution.awaiting import response_of
from ayder.http.messages import Work
from tests.support.three_nodes import name_of, three_nodes, until

READS = ["/broker/topics/t/0/records", "/broker/topics/t/records", "/broker/consume/t/g/0"]


async def poll_across_a_leader_change(cluster, targets):
    """Return the responses to forwarded polls. Their leader stores a record, but is replaced before it responds."""
    old, (follower, successor), received, replies = cluster.leader, cluster.followers, [], []
    await old.post("/broker/topics", {"name": "t", "partitions": 1})
    respond = old.application.respond

    async def withhold(request):
        received.append(request)
        await response_of(respond(request))
        await trio.sleep_forever()

    async def poll(target):
        replies.append(await follower.call("GET", target))

    old.application.respond = lambda request: Work(partial(withhold, request)) if request.method == "GET" else respond(request)
    async with trio.open_nursery() as nursery:
        for target in targets:
            nursery.start_soon(poll, target)
        await until(lambda: len(received) == len(targets))
        await old.produce("t", b"during the poll")
        old.node.driver.consensus.transfer_leadership(name_of(successor))
        old.node.driver.advance()
        await until(lambda: successor.node.driver.ready)
    return replies


@pytest.mark.sampled
@pytest.mark.parametrize("start", ["latest", "%6Catest", "tail:0"])
async def test_a_forwarded_poll_from_the_end_fails_instead_of_starting_again(virtual_time, start):
    async with three_nodes(cluster__forward=True) as cluster:
        replies = await poll_across_a_leader_change(cluster, [f"{path}?from={start}&wait_ms=5000" for path in READS])
    assert [(reply.status, reply.json().get("error")) for reply in replies] == [(503, "no_quorum")] * 3


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("query", "count"), [("from=earliest&wait_ms=5000", 1), ("from=latest", 0), ("from=tail:1&wait_ms=0", 1)]
)
async def test_other_reads_are_repeated(virtual_time, query, count):
    async with three_nodes(cluster__forward=True) as cluster:
        replies = await poll_across_a_leader_change(cluster, [f"{path}?{query}" for path in READS])
    assert [reply.json()["count"] for reply in replies] == [count] * 3


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("target", "status"),
    [("/kv/a?watch=1", 503), ("/kv/a?watch=1&since=0", 200), (f"{READS[0]}?from=latest", 503), (f"{READS[0]}?offset=0", 200)],
)
async def test_a_poll_from_the_end_does_not_start_again_after_a_loss_of_contact(virtual_time, target, status):
    async with three_nodes() as cluster, trio.open_nursery() as nursery:
        leader = cluster.leader
        await leader.post("/broker/topics", {"name": "t", "partitions": 1})
        nursery.start_soon(partial(leader.call, "GET", f"{target}&wait_ms=1000", ok=status))
        await until(lambda: leader.application.isolation._guarded)
        for scope in leader.application.isolation._guarded:  # contact is back by the time that the poll ends
            scope.cancel()
