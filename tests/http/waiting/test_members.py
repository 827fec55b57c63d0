"""What the members of a group wait for: a heartbeat for the previous owner's writes, and a read for its own partitions."""

import json

import pytest
import trio

from ayder.http.execution.awaiting import response_of
from ayder.raft.messages import AppendReply
from tests.http.frontends.nodes import request
from tests.http.waiting.clients import STREAM, WAIT, node_with_crowd, over_both_protocols
from tests.support.task_meter import metered
from tests.support.three_nodes import three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def heartbeat(client, name, last=None):
    """Join the group ``g``, or report that the member has adopted the assignment in its ``last`` response."""
    body = {"topics": "t"} | ({"sequence": last["sequence"], "holds": last["assignment"]} if last else {})
    return (await client.call("PUT", f"/broker/groups/g/members/{name}", body, ok=200)).json()


async def test_only_a_heartbeat_that_gains_partitions_waits_for_queued_writes(virtual_time, monkeypatch):
    async with three_nodes() as cluster, trio.open_nursery() as nursery:
        leader = cluster.leader
        await leader.post("/broker/topics", {"name": "t", "partitions": 1})
        await leader.produce("t", b"0", b"1")
        owner = await heartbeat(leader, "owner")
        standby = await heartbeat(leader, "standby")

        # Without the followers' acknowledgements, the leader can confirm its leadership, but cannot apply the commit.
        driver = leader.node.driver
        receive = driver.receive
        held = []

        def hold(peer, message):
            return held.append((peer, message)) if isinstance(message, AppendReply) else receive(peer, message)

        monkeypatch.setattr(driver, "receive", hold)
        commit = {"topic": "t", "group": "g", "partition": 0, "offset": 0, "member": owner["member"]}
        nursery.start_soon(response_of, leader.submit("POST", "/broker/commit", commit))
        assert (await heartbeat(leader, "owner", owner))["assignment"] == owner["assignment"]
        await leader.call("DELETE", "/broker/groups/g/members/owner", ok=200)

        responses = []

        async def take_over():
            responses.append(await heartbeat(leader, "standby", standby))

        nursery.start_soon(take_over)
        await trio.sleep(0.1)
        assert responses == []

        monkeypatch.setattr(driver, "receive", receive)
        for peer, message in held:
            receive(peer, message)
        (response,) = await until(lambda: responses)
        page = await leader.get(f"/broker/records?topics=t&group=g&assignment={response['assignment']}")
        assert [message["value"] for message in page["messages"]] == ["1"]


@over_both_protocols
@pytest.mark.parametrize("lines", [(), (STREAM,)], ids=["poll", "stream"])
async def test_a_read_with_an_assignment_is_woken_only_by_its_own_partitions(protocol, lines):
    async with node_with_crowd(protocol=protocol) as (node, crowd):
        client = node.client
        offers = dict.fromkeys("ab")
        for name in "abab":
            offers[name] = await heartbeat(client, name, offers[name])
        for name in "ab":
            offers[name] = await heartbeat(client, name, offers[name])
        own, other = (offers[name]["partitions"]["t"][0] for name in "ab")

        async def calls_for_another_partition():
            with metered(calls=True) as work:
                await client.produce("t", b"other", partition=other)
                await trio.sleep(0.1)
            return work.calls

        await calls_for_another_partition()  # fills the caches
        without_readers = await calls_for_another_partition()
        target = f"/broker/records?topics=t&group=g&assignment={offers['a']['assignment']}&{WAIT}"
        await crowd.add(*[request("GET", target, b"", *lines)] * 50)
        crowd.received()
        assert await calls_for_another_partition() < without_readers + 50 * 20
        assert not any(crowd.received())

        await client.produce("t", b"own", partition=own)
        await trio.sleep(0.4)
        assert [data.count(json.dumps("own").encode()) for data in crowd.received()] == [1] * 50
