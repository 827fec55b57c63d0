"""Pipelined requests and typed batches of one record get the same responses and offsets with and without coalescing."""

import json
import random
import re
from unittest import mock

import pytest
import trio

from tests.http.coalescing.conversation import ODD_PARAMETERS, TRACE, check_same
from tests.http.frontends.nodes import exchange, produce, request, running, tokens
from tests.http.sockets import read_some
from tests.support.soak import in_soak
from tests.support.three_nodes import three_nodes
from tests.support.waiting import until

TYPED = "Content-Type: application/vnd.ayder.records+ndjson"
VARYING = re.compile(rb'"(batch_id|index|\w+_us|\w+_ms)":\d+|"epoch":"\w+"')
ODD_LINES = (
    {"partition": 2}, {"partition": 9}, {"priority": 0}, {"timestamp_ms": 5}, {"offset": 1}, {"unknown": 1}, {"key": ""},
    {"value": ""}, {"value": None, "json": {"headers": {"traceparent": "x"}}}, {"value": None, "value_b64": "/w=="},
    {"headers": {}}, {"headers": {"Trace_Id": "é", "traceparent": "own"}}, {"headers": {"": "x"}}, {"key": "k" * 2000},
    {"headers": {"ayder-deliver-after-ms": "5"}}, {"headers": {"ayder-deliver-after-ms": "x"}}, {"value": "x" * 5000},
    {"headers": {"ayder-only-for": "g"}}, {"headers": {f"h{number}": "x" for number in range(64)}},
)  # fmt: skip
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("rejoin_at_once", "no_midnight", "without_frontends")]


def typed(line, key, query="", *headers):
    body = line if isinstance(line, bytes) else json.dumps(line).encode()
    return produce(body, query, TYPED, f"Idempotency-Key: {key}", *headers, endpoint="produce-ndjson", token="app")


def plain(value, key, query="", *headers):
    return produce(json.dumps(value).encode(), query, f"Idempotency-Key: {key}", *headers, token="app")


def drawn_bursts(seed):
    """Yield lists of requests, which are mostly of one kind. Some repeat an earlier request, or reuse its key."""
    chance = random.Random(seed)
    sent = {}
    for burst in range(40):
        kind = (burst % 2, chance.choice([(), (f"Ayder-Header-traceparent: {TRACE}",)]), chance.choice(["", "", "?ack=leader"]))
        is_typed, headers, query = kind
        earlier = sent.setdefault(kind, [])
        requests = []
        for number in range(chance.choice([1, 2, 7, 16, 20])):
            name = f"{burst}-{number}"
            line = {"value": f'"{name}"', "key": chance.choice([None, "a", "b"]), "headers": {"type": name}}
            is_odd = chance.random() < 0.05
            own_query = f"?{chance.choice(ODD_PARAMETERS)}" if is_odd and chance.random() < 0.4 else query
            if earlier and chance.random() < 0.15:
                requests.append(chance.choice(earlier).replace(b'-0"', chance.choice([b'-0"', b'-!"'])))
            elif is_typed:
                requests.append(typed(line | (chance.choice(ODD_LINES) if is_odd else {}), name, own_query, *headers))
            else:
                key = f"key={line['key']}" if line["key"] else ""
                requests.append(plain(7 if is_odd else name, name, f"{own_query or '?'}&{key}".replace("?&", "?"), *headers))
            earlier.append(requests[-1])
        yield requests


def every_unusual_line(_seed):
    usual = {"value": "1", "key": "a", "headers": {"type": "t"}}
    line = json.dumps(usual).encode()
    bodies = [line + b"\n", line + b"\r\n", line + b"\n" + line, line.replace(b",", b",\n"), b"[%b]" % line, b" " + line]
    bodies += [b"\xef\xbb\xbf" + line, line.replace(b"1", b"\xff"), b'{"json":%b%b}' % (b"[" * 300, b"]" * 300)]
    bodies += [usual | odd for odd in ODD_LINES]
    for headers in ((), ("Ayder-Header-Type: default", "Ayder-Header-B: c"), ("ce-specversion: 1.0", "ce-id: 1")):
        for number, body in enumerate([usual] * 3 + bodies):
            yield [typed(usual, f"a{number}-{len(headers)}", "", *headers), typed(body, f"b{number}{headers}", "", *headers)]
    for query in ("?key=k", "?partition=1", "?deliver_after_ms=5", "?receipt=1", "?list_partitions=1"):
        yield [typed({"value": "1"}, f"{number}{query}", query) for number in range(2)]


async def on_one_connection(bursts, seed, topic, **settings):
    observed = []
    async with running(0, tokens(app='scopes = ["*"]\ndaily = 100000'), **settings) as node, await node.connect() as stream:
        await node.client.call("PUT", "/schemas/s", {"type": "avro", "schema": '"string"'}, ok=200)
        await node.client.post("/broker/topics", {"name": "t", "partitions": 3, **topic})
        for requests in bursts(seed):
            node.server.state.templates.tick()
            for sent, response in zip(requests, await exchange(stream, *requests), strict=True):
                observed.append((sent, response.status, sorted(response.headers), VARYING.sub(b"", response.body)))
        for partition in range(3):
            page = await node.client.get(f"/broker/topics/t/{partition}/records?limit=10000")
            observed += [record | {"timestamp_ms": record["timestamp_ms"] == 5} for record in page["messages"]]
        observed.append(node.served.context.rate_limiter._usage["app"]._used_today)
        return observed, node.server.state.coalesced_produces


@pytest.mark.parametrize("topic", [{}, {"schema": {"name": "s"}}], ids=["plain", "schema"])
@pytest.mark.parametrize("seed", [0, *map(in_soak, range(1, 30))])
async def test_generated_pipelines_have_the_same_effect(seed, topic):
    await check_same(on_one_connection, drawn_bursts, seed, topic)


async def test_unusual_typed_lines_have_the_same_effect():
    await check_same(on_one_connection, every_unusual_line, 0, {}, accelerators=[True])


def numbered(make, start, count=16):
    return [make({"value": '"v"'} if make is typed else "v", f"k{number}") for number in range(start, start + count)]


@pytest.mark.parametrize("make", [plain, typed])
async def test_a_client_that_only_pipelines_is_coalesced_and_its_retries_are_recognised(make):
    async with running(0, tokens(app='scopes = ["*"]')) as node, await node.connect() as stream:
        await node.client.post("/broker/topics", {"name": "t", "partitions": 1})
        await exchange(stream, *numbered(make, 0))
        responses = await exchange(stream, *numbered(make, 8))
        assert node.server.state.coalesced_produces == 16
        assert [json.loads(response.body)["duplicate"] for response in responses] == [True] * 8 + [False] * 8
        assert {response.headers[b"connection"] for response in responses} == {b"keep-alive, pipeline-16"}

        # A request of another kind keeps these from being coalesced.
        responses = await exchange(stream, request("PUT", "/kv/a/b", b"1"), *numbered(make, 20, 8))
        assert node.server.state.coalesced_produces == 16
        assert [json.loads(response.body)["duplicate"] for response in responses[1:]] == [True] * 4 + [False] * 4


async def test_a_read_waits_for_the_coalesced_writes_before_it_and_a_cut_request_is_not_stored():
    async with running(0, tokens(app='scopes = ["*"]')) as node, await node.connect() as stream:
        await node.client.post("/broker/topics", {"name": "t", "partitions": 1})
        await exchange(stream, *numbered(plain, 0))
        *_, page = await exchange(stream, *numbered(plain, 16, 4), request("GET", "/broker/topics/t/0/records"))
        assert len(json.loads(page.body)["messages"]) == 20

        await exchange(stream, *numbered(plain, 0, 2))
        await stream.send_all(b"".join(numbered(plain, 20, 4))[:-1])
        await stream.send_eof()
        assert [response.status for response in await read_some(stream, 3)] == [200] * 3
        assert len((await node.client.get("/broker/topics/t/0/records"))["messages"]) == 23


async def test_writes_that_are_validated_in_a_task_share_a_commit_and_keep_their_order():
    async with running(0, tokens(app='scopes = ["*"]'), http__coalesce_produces=False) as node, await node.connect() as stream:
        await node.client.call("PUT", "/schemas/s", {"type": "avro", "schema": '"string"'}, ok=200)
        await node.client.post("/broker/topics", {"name": "t", "partitions": 1, "schema": {"name": "s"}})
        proposals = node.client.node.broker.proposals
        with mock.patch.object(proposals, "take_block", return_value=None):
            await stream.send_all(b"".join(numbered(typed, 0)))
            await until(lambda: sum(block.requests for block in proposals._pending) == 16)
        node.client.node.driver.poke()
        assert [json.loads(response.body)["first_offset"] for response in await read_some(stream, 16)] == list(range(16))


async def test_a_follower_offers_no_depth_and_times_a_pipeline_from_its_arrival():
    async with three_nodes() as cluster:
        follower = cluster.followers[0]
        async with await trio.open_tcp_stream("127.0.0.1", follower.node.config.http.port) as stream:
            forwarder = follower.application.forwarder
            with mock.patch.object(forwarder, "forward", wraps=forwarder.forward) as spy:
                responses = await exchange(stream, *[request("PUT", "/kv/a/b", b"1")] * 4)
        assert {response.headers[b"connection"] for response in responses} == {b"keep-alive, pipeline-1"}
        # Without a leader, each would otherwise wait for its whole time limit in turn, and its client would give up on it.
        assert len({call.args[0].received_ns for call in spy.call_args_list}) == 1


async def test_a_plain_record_is_no_retry_of_a_typed_one_with_the_same_bytes():
    async with running(0, tokens(app='scopes = ["*"]')) as node, await node.connect() as stream:
        await node.client.post("/broker/topics", {"name": "t", "partitions": 1})
        for start in (0, 16):  # the second pipeline is coalesced
            await exchange(stream, *numbered(typed, start))
        responses = await exchange(stream, *[plain({"value": '"v"'}, key) for key in ("k0", "k16")])
        assert [response.status for response in responses] == [422, 422]


async def test_typed_batches_are_not_coalesced_while_an_earlier_release_could_lead():
    async with running(0, tokens(app='scopes = ["*"]')) as node, await node.connect() as stream:
        await node.client.post("/broker/topics", {"name": "t", "partitions": 1})
        with mock.patch("ayder.http.coalescing.acceptor.LEVEL_10", node.client.node.broker.state.level + 1):
            for start in (0, 16):
                await exchange(stream, *numbered(typed, start))
        assert node.server.state.coalesced_produces == 0
