"""A follower that stops responds to the long polls that it has forwarded, and loses no leased record."""

import attrs
import pytest
import trio

from ayder.http.router import Match
from tests.http.middleware.fake_leader import PRODUCE, leader_that, request
from tests.support.sqs import Sqs, signed_headers
from tests.support.three_nodes import three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow

RECEIVE = "/broker/queue/t/g/receive"
WAIT = "wait_ms=40000"


async def stop_during(follower, method, target, body=b"", *, headers=None, then=None):
    """Return the response to a request during which the follower begins to stop. ``then`` is called just after that."""

    async def stop():
        await until(lambda: follower.application.forwarder.calls)
        await trio.sleep(0.5)
        follower.node.begin_stop()
        follower.application.forwarder.end_waits()
        if then is not None:
            await trio.sleep(0.3)
            await then()

    with trio.fail_after(4):  # less than the drain timeout
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop)
            return await follower.call(method, target, body, headers=headers or {})


@pytest.mark.parametrize(
    "target",
    [f"/broker/topics/t/0/records?offset=1&{WAIT}", f"/broker/topics/t/records?from=latest&{WAIT}"],
    ids=["offset", "latest"],
)
async def test_a_waiting_read_is_refused(target):
    async with three_nodes(cluster__forward=True) as cluster:
        await cluster.leader.call("POST", PRODUCE, b"x", ok=200)
        follower = cluster.followers[0]
        response = await stop_during(follower, "GET", target)
        assert response.status == 503
        assert response.json()["error"] == ("no_quorum" if "latest" in target else "shutting_down")
        assert (await follower.get(target))["messages"] == [], "a new poll does not wait"


async def receive_first_record(leader):
    await leader.call("POST", PRODUCE, b"first", ok=200)
    (message,) = (await leader.post(RECEIVE))["messages"]
    return message


async def test_a_waiting_receive_gets_an_empty_page():
    async with three_nodes(cluster__forward=True) as cluster:
        await receive_first_record(cluster.leader)
        response = await stop_during(cluster.followers[0], "POST", f"{RECEIVE}?{WAIT}")
        assert (response.status, response.json()["messages"]) == (200, [])


async def test_a_record_that_arrives_during_the_stop_is_delivered_once():
    async with three_nodes(cluster__forward=True) as cluster:
        leader = cluster.leader
        await receive_first_record(leader)
        response = await stop_during(
            cluster.followers[0], "POST", f"{RECEIVE}?{WAIT}", then=lambda: leader.call("POST", PRODUCE, b"late", ok=200)
        )
        messages = response.json()["messages"] + (await leader.post(RECEIVE))["messages"]
        assert [(message["value"], message["attempt"]) for message in messages] == [("late", 1)]


async def test_a_receive_with_acknowledgements_does_not_deny_them():
    async with three_nodes(cluster__forward=True) as cluster:
        message = await receive_first_record(cluster.leader)
        body = b'{"ack":["%b"]}' % message["receipt"].encode()
        response = await stop_during(cluster.followers[0], "POST", f"{RECEIVE}?{WAIT}", body)
        assert (response.status, response.json()["outcome"]) == (504, "unknown")


async def test_a_waiting_sqs_receive_gets_an_empty_result():
    async with three_nodes(cluster__forward=True) as cluster:
        await Sqs(cluster.leader).ok("CreateQueue", QueueName="q")
        body = b'{"QueueUrl":"q","WaitTimeSeconds":20}'
        headers = {name.lower().encode(): value.encode() for name, value in signed_headers("ReceiveMessage", body).items()}
        response = await stop_during(cluster.followers[0].holding(""), "POST", "/", body, headers=headers)
        assert (response.status, response.json()) == (200, {})


async def test_records_that_the_leader_has_just_leased_are_passed_on(virtual_time):
    async def respond_after_the_stop(stream):
        async for _ in stream:
            forwarder.end_waits()
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\nrecords")

    receive = request(query=WAIT.encode())
    receive.route = Match(attrs.evolve(receive.route.route, long_poll=True), ())
    async with leader_that(respond_after_the_stop) as (forward, forwarder):
        assert (await forward(receive)).body == b"records"
