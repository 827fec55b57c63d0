"""What a comparison with the ordinary path cannot show: time slices, timeouts of members, failures and new options."""

from collections import Counter
from functools import partial

import attrs
import pytest
import trio

from ayder.broker.state.topics import Topic
from ayder.http.coalescing import coalescer
from ayder.http.handlers.produce import plain
from ayder.runtime.poller import TIME_SLICE_NS
from ayder.schemas.topics import value_check
from tests.http.coalescing.conversation import CONNECTIONS, Conversation
from tests.http.frontends.nodes import exchange, produce, request, running, warm_up
from tests.http.sockets import read_all
from tests.support.in_process import config_of
from tests.support.three_nodes import three_nodes


async def test_the_requests_of_one_poll_share_an_access_check(monkeypatch):
    async with running(0) as node, Conversation(node.client, node.port, seed=0) as talk:
        await talk.turns(4, produce())
        application = node.served.application
        checks, find = [], application.find_access
        monkeypatch.setattr(application, "find_access", lambda *arguments: checks.append(1) or find(*arguments))
        before = node.server.state.coalesced_produces
        await talk.turns(1, produce())
        assert node.server.state.coalesced_produces - before == CONNECTIONS
        assert len(checks) == 1


async def test_chunked_requests_are_served_without_coalescing():
    chunked = produce(b"1").replace(b"Content-Length: 1\r\n\r\n1", b"Transfer-Encoding: chunked\r\n\r\n1\r\n1\r\n0\r\n\r\n")
    async with running(0) as node, Conversation(node.client, node.port, seed=0) as talk:
        await talk.turns(4, produce())
        before = node.server.state.coalesced_produces
        assert await talk.turns(4, chunked) == {200}
        assert node.server.state.coalesced_produces == before


async def test_declined_reads_are_served_in_time_slices_without_further_input(monkeypatch):
    async with running(0) as node, Conversation(node.client, node.port, seed=0) as talk:
        await talk.turns(4, produce())
        poller, application = node.server.state.poller, node.served.application
        slices, respond = [], application.respond

        def use_up_the_slice(request):
            slices.append(poller._slice_ends_ns)
            poller._slice_ends_ns = 0
            return respond(request)

        monkeypatch.setattr(application, "respond", use_up_the_slice)
        began = trio.current_time()
        assert await talk.turns(1, request("GET", "/health")) == {200}
        assert all(slices), "each request began in a new slice"
        assert trio.current_time() - began < 0.05


@pytest.mark.slow
@pytest.mark.usefixtures("without_frontends")
async def test_slow_validation_is_spread_over_polls_and_causes_no_election(monkeypatch):
    check_s = 0.015
    async with (
        three_nodes(raft__election_timeout_ms=200) as cluster,
        Conversation(cluster.leader, cluster.leader.node.config.http.port, seed=0, connections=40) as talk,
    ):
        await talk.client.call("PUT", "/schemas/s", {"type": "avro", "schema": '"long"'}, ok=200)
        await talk.recreate(schema={"name": "s"})
        await talk.join(produce(b"1"))
        term = talk.client.node.driver.consensus.current_term

        checks_by_step = Counter()
        monkeypatch.setattr(value_check._Validator, "check", partial(check_slowly, checks_by_step, check_s))
        assert await talk.turns(1, produce(b"1")) == {200}
        assert checks_by_step.total() == 40
        assert max(checks_by_step.values()) * check_s <= 2 * TIME_SLICE_NS / 1e9 + check_s
        assert talk.client.node.driver.consensus.current_term == term


def check_slowly(checks_by_step, seconds, _value):
    task = trio.lowlevel.current_task()
    checks_by_step[task, task._schedule_points] += 1
    trio.lowlevel.current_clock().jump(seconds)


async def test_a_bug_in_a_codec_fails_only_its_own_request(monkeypatch, caplog):
    async with running(0) as node, Conversation(node.client, node.port, seed=0, connections=2) as talk:
        await talk.client.call("PUT", "/schemas/s", {"type": "avro", "schema": '"long"'}, ok=200)
        await talk.recreate(schema={"name": "s"})
        await talk.join(produce(b"1"))
        monkeypatch.setattr(value_check._Validator, "check", lambda _, value: {b"1": None}[value])
        talk.send_each([produce(b"2"), produce(b"1")])
        await talk.receive()
        assert [response.status for response in talk.responses] == [500, 200]
        assert "KeyError" in caplog.text


async def test_a_member_is_closed_only_once_it_has_been_idle_for_the_timeout():
    async with running(0, http__idle_timeout_ms=2000) as node, await node.connect() as stream:
        await warm_up(stream)
        for _ in range(3):
            await trio.sleep(1.5)
            assert (await exchange(stream, produce()))[0].status == 200
        assert await read_all(stream) == b""
        assert not node.server.state.coalescer._idle_members


async def test_a_connection_that_joined_in_vain_waits_before_it_joins_again():
    async with running(0) as node, await node.connect() as stream:
        await warm_up(stream)
        for data in (request("GET", "/health"), produce(), request("GET", "/health")):
            await exchange(stream, data)
        before = node.server.state.coalesced_produces
        for _ in range(coalescer.REQUESTS_BEFORE_REJOINING + 3):
            await exchange(stream, produce())
        assert node.server.state.coalesced_produces - before == 2


@pytest.mark.slow
async def test_a_follower_that_has_never_led_forwards_consecutive_requests():
    async with three_nodes() as cluster:
        await cluster.leader.post("/broker/topics", {"name": "t", "partitions": 1})
        await cluster.settle()
        async with await trio.open_tcp_stream("127.0.0.1", cluster.followers[0].node.config.http.port) as stream:
            for _ in range(2):
                await warm_up(stream, query="?forward=1")
        assert (await cluster.leader.get("/broker/topics/t/records"))["count"] == 8


@pytest.mark.contained_failures
async def test_a_bug_closes_the_connections_of_its_poll_and_not_the_node(monkeypatch, caplog):
    async with running(0) as node, await node.connect() as stream, await node.connect() as other:
        await warm_up(stream)
        with monkeypatch.context() as patch:
            patch.setattr("ayder.http.coalescing.acceptor._take_fields", None)
            await stream.send_all(produce())
            assert await read_all(stream) == b""
        assert "TypeError" in caplog.text
        await warm_up(other)


async def test_a_bug_in_the_responses_closes_their_connections_and_not_the_node(monkeypatch, caplog):
    async with running(0) as node, await node.connect() as stream, await node.connect() as other:
        await warm_up(stream)
        with monkeypatch.context() as patch:
            patch.setattr("ayder.http.coalescing.cohort.BODY_START", None)
            await stream.send_all(produce())
            assert await read_all(stream) == b""
        assert "TypeError" in caplog.text
        await warm_up(other)


def test_a_topic_that_uses_a_new_option_is_not_plain(monkeypatch):
    future_topic = attrs.make_class("FutureTopic", {"new_option": attrs.field(default=0)}, bases=(Topic,))
    monkeypatch.setattr(plain, "_UNLISTED_OPTIONS", plain.unlisted_options(future_topic))
    required = {field.name: None for field in attrs.fields(Topic) if field.default is attrs.NOTHING} | {"storage": "sealed"}
    assert plain.is_plain_topic(future_topic(**required), config_of())
    assert not plain.is_plain_topic(future_topic(**required, new_option=3), config_of())
