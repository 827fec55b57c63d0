"""Each request, rejection and waiting client is counted once for its token, on every path that a request can take."""

from collections import Counter

import pytest
import trio
import trio.testing

from ayder.cli.commands.admin.token_rates import TokenSample, token_rates
from ayder.streams import scheduler
from tests.http.frontends.nodes import exchange, produce, request, running, tokens
from tests.http.scrapes import only, scrape
from tests.http.waiting.clients import KINDS, node_with_crowd
from tests.support import in_process
from tests.support.sqs import Sqs
from tests.support.three_nodes import three_nodes
from tests.support.waiting import until

TEAM = 'scopes = ["produce:t"]'
NO_QUERIES = {"running_queries": 0, "waiting_queries": 0}
PATHS = {"handler": (0, False), "coalescer": (0, True), "frontend": (1, False)}


async def figures(client):
    checkup = await client.get("/admin/checkup")
    return {token["name"]: (token["requests"], token["rejections"], token["waiting"]) for token in checkup["tokens"]}


@pytest.mark.parametrize("path", PATHS)
async def test_produce_requests_and_their_rejections(path):
    frontends, coalesces = PATHS[path]
    settings = {"http__coalesce_produces": coalesces, "http__max_produce_body_bytes": 2048}
    async with running(frontends, tokens(payments=TEAM), **settings) as node, await node.connect() as stream:
        await node.client.post("/broker/topics", {"name": "t"})
        requests = [
            *[(200, produce(b"1", f"?partition=0&idempotency_key=k{number}", token="payments")) for number in range(10)],
            (422, produce(b"2", "?partition=0&idempotency_key=k0", token="payments")),
            (403, produce(topic="other", token="payments")),
            (401, produce(token="revoked")),
            (200, request("GET", "/health", token="payments")),
            (413, produce(b"x" * 4096, token="payments")),
        ]
        for status, data in requests:
            assert (await exchange(stream, data))[0].status == status

        counted = await figures(node.client)
        assert counted["payments"] == (13, 3, 0)
        assert counted[None] == (1, 1, 0)
        metrics = await scrape(node.client)
        assert metrics["ayder_produce_rejections_total"] == {(("status", status),): 1 for status in ("401", "403", "413", "422")}
        assert (only(metrics, "ayder_http_coalesced_produces_total") > 0) == coalesces
        assert "payments" not in str(metrics)


@pytest.mark.parametrize("path", PATHS)
async def test_requests_beyond_a_rate_limit_are_counted_once(path):
    frontends, coalesces = PATHS[path]
    toml = tokens(payments=f"{TEAM}\ndaily = 8")
    async with running(frontends, toml, http__coalesce_produces=coalesces) as node, await node.connect() as stream:
        for _ in range(12):
            await exchange(stream, produce(token="payments"))
        assert (await figures(node.client))["payments"] == (12, 4, 0)


async def test_sqs_requests_count_for_their_access_key():
    async with in_process.running() as client:
        sqs = Sqs(client)
        await sqs.send(await sqs.create("jobs"), "job")
        await sqs.error("GetQueueUrl", QueueName="missing")
        assert (await figures(client))["dev"] == (3 + 1, 1, 0)  # the checkup is a request too


@pytest.mark.slow
@pytest.mark.parametrize(("frontends", "protocol"), [(0, "http1"), (0, "http2"), (1, "http1")])
async def test_every_kind_of_waiting_client_is_counted_until_it_leaves(frontends, protocol):
    kinds = [kind for name, kind in KINDS.items() if name != "idle connection"]
    async with node_with_crowd(frontends, protocol=protocol) as (node, crowd):
        counts = node.served.context.token_traffic.by_name
        await crowd.add(*[kind.request(1) for kind in kinds])
        await until(lambda: counts["dev"].waiting == len(kinds))
        crowd.close()
        await until(lambda: counts["dev"].waiting == 0)


@pytest.mark.slow
async def test_forwarded_requests_count_once_in_the_sum_of_the_members():
    async with three_nodes(cluster__forward=True) as cluster, trio.open_nursery() as nursery:
        sqs = Sqs(cluster.followers[0])
        await sqs.create("jobs")
        await sqs.error("GetQueueUrl", QueueName="missing")
        nursery.start_soon(lambda: sqs.receive("jobs", WaitTimeSeconds=20))
        await until(lambda: cluster.running[cluster.leader_name].served.context.stream_limiter.long_polls)
        for _ in range(5):
            await cluster.followers[0].produce("t", b"1")

        checkup = await cluster.followers[1].get("/admin/checkup?members=1")
        nursery.cancel_scope.cancel()

    reports = [checkup, *checkup["member_reports"]]
    counts = {report["node_id"]: {token["name"]: token for token in report["tokens"]} for report in reports}
    at_start = TokenSample(0, {name: {} for name in counts}, {})
    assert token_rates(at_start, TokenSample(1, counts, {})) == [
        {"token": "dev", "requests": 3 + 5 + len(reports), "rejections": 1, "waiting": 1, **NO_QUERIES},
    ]


QUERIES = {
    "query": ("/broker/query", {"source": {"topic": "t"}}),
    "one line": ("/broker/query", {"query": "t where a = b"}),
    "join": ("/broker/join", {"left": {"topic": "t"}, "right": {"topic": "t"}, "on": {"left_key": "a", "right_key": "a"}}),
}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", QUERIES)
async def test_running_and_waiting_queries_are_counted_until_they_end(kind):
    async def counted():
        (token,) = (await client.get("/admin/checkup"))["tokens"]
        return token["running_queries"], token["waiting_queries"]

    async with in_process.running() as client:
        await client.produce("t", b'{"a": 1}')
        async with trio.open_nursery() as nursery, scheduler.node_scheduler().time_slice():  # no query can compute meanwhile
            for _ in range(scheduler.MAX_RUNNING + 1):
                nursery.start_soon(client.post, *QUERIES[kind])
            await trio.testing.wait_all_tasks_blocked()
            assert await counted() == (scheduler.MAX_RUNNING, 1)
        assert await counted() == (0, 0)


def test_a_token_with_queries_is_shown_before_those_with_more_requests():
    idle = {"requests": 0, "forwarded": 0, "rejections": 0, "waiting": 0, "running_queries": 0, "waiting_queries": 0}
    now = {"node": {"busy": {**idle, "requests": 500}, "querying": {**idle, "running_queries": 2, "waiting_queries": 1}}}
    first, _ = token_rates(TokenSample(0, {"node": {}}, {}), TokenSample(1, now, {}))
    assert (first["token"], first["running_queries"], first["waiting_queries"]) == ("querying", 2, 1)


def test_a_member_that_returns_or_restarts_adds_no_false_traffic():
    def token(requests):
        return {"a": Counter(requests=requests)}

    before = TokenSample(0, {"steady": token(100), "restarted": token(500)}, {})
    now = TokenSample(2, {"steady": token(110), "restarted": token(4), "returned": token(9000)}, {})
    assert token_rates(before, now)[0]["requests"] == 7
