"""A record that is larger than its partition's ``max_bytes`` is refused. ``test_topic_rules.py`` tries that on every writer."""

import random
from urllib.parse import urlencode

import pytest

from ayder.broker.partitioning.key_hash import partition_for_key
from tests.http.handlers.queues.queue_requests import QUEUE, put, receipts, receive, send
from tests.support.clocks import Clocks
from tests.support.in_process import running
from tests.support.waiting import until

PARTITIONS = 3


@pytest.fixture
async def client():
    async with running() as client:
        yield client


async def ends(client, topic="t"):
    return [partition["high_watermark"] for partition in (await client.get(f"/broker/topics/{topic}"))["partitions"]]


async def set_random_limits(client, rng):
    """Set limits for all topics, for the topic and for some of its partitions, and return those that then apply."""
    limits = [0] * PARTITIONS
    for topic in ("*", "t"):
        if rng.random() < 0.6:
            limits = [rng.choice([0, 20, 30])] * PARTITIONS
            await client.post("/broker/retention", {"topic": topic, "max_bytes": limits[0]})
    for partition in rng.sample(range(PARTITIONS), rng.randrange(PARTITIONS + 1)):
        limits[partition] = rng.choice([0, 20, 30])
        await client.post("/broker/retention", {"topic": "t", "partition": partition, "max_bytes": limits[partition]})
    return limits


@pytest.mark.parametrize("storage", ["sealed", "rocket"])
@pytest.mark.parametrize("seed", range(4))
async def test_a_record_is_stored_if_and_only_if_it_fits(client, storage, seed):
    rng = random.Random(seed)
    await client.post("/broker/topics", {"name": "t", "partitions": PARTITIONS, "storage": storage})
    limits = await set_random_limits(client, rng)
    for _ in range(20):
        size = rng.choice([20, 21, 30, 31])
        key = rng.choice(["", "a", "bb", "ccc"])
        value = "v" * (size - len(key))
        place = {"key": key} if key else {}
        candidates = [partition_for_key(key.encode(), PARTITIONS)] if key else range(PARTITIONS)
        if rng.random() < 0.4:
            place["partition"] = rng.randrange(PARTITIONS)
            candidates = [place["partition"]]
        path, body, count = rng.choice(
            [
                (f"produce?{urlencode(place)}", value.encode(), 1),
                (f"produce-ndjson?{urlencode(place)}", f"small\n{value}".encode(), 2),
                ("produce-ndjson?format=records", {"value": value, **place}, 1),
            ]
        )
        fits = all(size <= limits[partition] or not limits[partition] for partition in candidates)

        before = sum(await ends(client))
        reply = await client.call("POST", f"/broker/topics/t/{path}", body)
        assert (reply.status, sum(await ends(client)) - before) == ((200, count) if fits else (413, 0)), (limits, path, size)
        if not fits:
            assert reply.json()["record"] == count - 1


async def test_a_retry_is_answered_after_the_limit_was_lowered(client):
    await client.post("/broker/topics/t/produce?idempotency_key=i", b"x" * 50)
    await client.post("/broker/retention", {"topic": "t", "max_bytes": 10})
    assert (await client.post("/broker/topics/t/produce?idempotency_key=i", b"x" * 50))["duplicate"]


async def test_a_transaction_names_the_operation_whose_key_does_not_fit(client):
    await client.post("/broker/topics", {"name": "t", "retention": {"max_bytes": 10}})
    deletion = {"topic": "t", "key": "k" * 11, "value": "", "headers": {"ayder-tombstone": "1"}}
    operations = [{"produce": {"topic": "t", "value": "fits"}}, {"produce": deletion}]
    reply = await client.call("POST", "/broker/transaction", {"operations": operations})
    assert (reply.status, reply.json()["operation"], sum(await ends(client))) == (413, 1, 0)


async def test_a_dead_letter_waits_in_its_queue_until_it_fits(client):
    await client.post("/broker/topics", {"name": "dead", "partitions": 1, "retention": {"max_bytes": 20}})
    await client.post("/broker/topics/dead/produce", b"earlier")
    await client.post("/broker/topics/t/produce", b"x" * 21)
    await client.call("PUT", "/broker/queue/t/g", {"max_attempts": 1, "dead_letter": "dead"}, ok=200)
    [job] = (await client.post("/broker/queue/t/g/receive?lease_ms=600000"))["messages"]
    give_up = {"receipts": [job["receipt"]]}

    refused = await client.post("/broker/queue/t/g/dead-letter", give_up, ok=409)
    assert [rejection["reason"] for rejection in refused["refused"]] == ["not_moved"]
    await client.post("/broker/retention", {"topic": "dead", "max_bytes": 100})
    await client.post("/broker/queue/t/g/dead-letter", give_up)
    assert [record["value"] for record in (await client.get("/broker/topics/dead/records"))["messages"]] == ["earlier", "x" * 21]


async def dead_letters(client):
    letters = (await client.get("/broker/topics/dead/records"))["messages"]
    return {
        letter["value"]: (letter["headers"]["ayder-dead-reason"], letter["headers"]["ayder-dead-attempts"]) for letter in letters
    }


@pytest.mark.parametrize("order", ["none", "partition"])
@pytest.mark.parametrize("ending", ["nack", "dead-letter", "expire"])
async def test_a_job_whose_dead_letter_does_not_fit_waits_alone_and_keeps_its_reason(monkeypatch, ending, order):
    clocks = Clocks().use(monkeypatch)
    jobs = ["a", "x" * 21, "y" * 21, "b"]
    async with running() as client:
        await client.post("/broker/topics", {"name": "dead", "partitions": 1, "retention": {"max_bytes": 20}})
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await put(client, max_attempts=1, dead_letter="dead", order=order)
        await send(client, *({"value": value} for value in jobs))
        reason = "the lease ended without an answer" if ending == "expire" else "too long"

        async def fail_due_jobs():
            for _ in range(len(jobs) + 1):
                if (held := await receive(client, "limit=10&worker=w")) and ending != "expire":
                    await client.call("POST", f"{QUEUE}/{ending}", receipts(held, reason=reason))
                clocks.pass_ms(60_000)
            assert await receive(client, "worker=w") == []

        await fail_due_jobs()
        assert list(await dead_letters(client)) == (["a"] if order == "partition" else ["a", "b"])
        job = await client.get(f"{QUEUE}/jobs/0/1")
        assert (job["state"], job["attempt"]) == ("retrying", 1)
        [problem] = (await client.get(QUEUE))["problems"]
        assert (problem["kind"], "max_bytes" in problem["message"]) == ("stuck", True)

        await client.post("/broker/retention", {"topic": "dead", "max_bytes": 100})
        await fail_due_jobs()
        assert await dead_letters(client) == dict.fromkeys(jobs, (reason, "1"))
        assert "problems" not in await client.get(QUEUE)


async def test_a_query_fails_at_a_row_that_does_not_fit_and_resumes_there(client):
    await client.post("/broker/topics", {"name": "out", "partitions": 1, "retention": {"max_bytes": 20}})
    await client.post("/broker/topics", {"name": "t", "partitions": 1})
    await client.call("PUT", "/streams/copy", {"source": {"topic": "t"}, "into": {"topic": "out"}}, ok=200)
    await client.post("/broker/topics/t/produce", {"text": "x" * 20})
    state = client.node.broker.state
    await until(lambda: state.streams.by_name["copy"].state == "failed")
    assert "max_bytes" in (await client.get("/streams/copy"))["reason"]

    await client.post("/broker/retention", {"topic": "out", "max_bytes": 100})
    await client.post("/streams/copy/resume")
    await until(lambda: state.catalogue.require("out").partitions[0].next_offset == 1)
