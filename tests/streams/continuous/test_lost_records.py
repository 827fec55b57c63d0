"""A continuous query passes over deleted records only on request, and then for good."""

import pytest
import trio

from ayder.http.handlers.streams import continuous
from ayder.streams.continuous import lost_records, runner
from ayder.streams.continuous.join import ContinuousJoin
from tests.streams.stream_requests import COUNT, JOIN, produce, put, records, suspended, until_read
from tests.support.in_process import running
from tests.support.three_nodes import name_of, three_nodes
from tests.support.waiting import until

SOURCE = {"topic": "t", "partition": 0}
FILTER = {"source": SOURCE, "into": {"topic": "out"}}
QUERIES = {"filter": FILTER, "aggregate": {**COUNT, "source": SOURCE}, "join": {**JOIN, "left": SOURCE}}
EVENT = {"user": "ann", "k": 1, "n": 0, "at": 1}


async def trim(client, before, partition=0):
    await client.post("/broker/delete-before", {"topic": "t", "partition": partition, "before_offset": before})


async def lose_two_records(client, query=FILTER):
    await produce(client, "t", EVENT)
    await produce(client, "r", EVENT)
    await put(client, "s", query)
    await until_read(client, "s")
    await client.post("/streams/s/pause")
    await produce(client, "t", EVENT, EVENT)
    await trim(client, 3)


async def status_when(client, condition):
    with trio.fail_after(20):
        while not condition(status := await client.get("/streams/s")):
            await trio.sleep(0.01)
    return status


async def reads_one_more_record(client):
    before = (await client.get("/streams/s"))["records_in"]
    await produce(client, "t", EVENT)
    status = await status_when(client, lambda status: status["state"] != "running" or status["records_in"] > before)
    assert (status["state"], status["records_in"], status["lag"]) == ("running", before + 1, 0)


@pytest.mark.sampled
@pytest.mark.parametrize("kind", QUERIES)
async def test_a_skip_is_stored_before_the_response(kind, tmp_path):
    settings = {"storage__log": "aof", "storage__data_dir": tmp_path}
    async with running(**settings) as client:
        await lose_two_records(client, QUERIES[kind])
        async with suspended(client):
            await client.post("/streams/s/resume?skip_lost=1")
            assert (await client.post("/streams/s/pause"))["changed"]
            assert (await client.get("/streams/s"))["lag"] == 0
    async with running(**settings) as client:
        assert "warnings" not in await client.post("/streams/s/resume")
        await reads_one_more_record(client)


@pytest.mark.slow
async def test_a_skip_survives_a_failover():
    async with three_nodes() as cluster:
        await lose_two_records(old := cluster.leader)
        await old.post("/streams/s/resume?skip_lost=1")
        await cluster.stop(name_of(old))
        new = await cluster.settle()
        assert "warnings" not in await new.post("/streams/s/resume")
        await reads_one_more_record(new)


@pytest.mark.parametrize(("rejections", "error", "lag"), [(10, None, 0), (11, "commit_timeout", 2)])
async def test_the_last_retry_of_a_skip_decides_the_response(monkeypatch, rejections, error, lag):
    skip = lost_records._skip
    attempts = 0

    async def reject_at_first(*arguments):
        nonlocal attempts
        attempts += 1
        return attempts > rejections and await skip(*arguments)

    monkeypatch.setattr(lost_records, "_skip", reject_at_first)
    async with running() as client:
        await lose_two_records(client)
        async with suspended(client):
            response = await client.call("POST", "/streams/s/resume?skip_lost=1")
            assert (await client.get("/streams/s"))["lag"] == lag
            assert response.json().get("error") == error


async def test_records_that_are_lost_later_are_skipped_permanently():
    async with running() as client:
        await lose_two_records(client)
        await client.post("/streams/s/resume?skip_lost=1")
        async with suspended(client):
            await produce(client, "t", EVENT)
            await trim(client, 4)
        await until_read(client, "s")
        assert "warnings" not in await client.post("/streams/s/resume")


async def test_records_lost_in_a_new_partition_are_reported_and_skipped():
    async with running(topics__default_partitions=1) as client:
        await lose_two_records(client, {**FILTER, "source": {"topic": "t"}})
        await client.call("PUT", "/broker/topics/t", {"partitions": 2}, ok=200)
        await produce(client, "t", EVENT, partition=1)
        await trim(client, 1, partition=1)
        assert "3 of its unread records" in (await client.post("/streams/s/resume"))["warnings"][0]
        await status_when(client, lambda status: status["state"] == "failed")
        await client.post("/streams/s/resume?skip_lost=1")
        assert "warnings" not in await client.post("/streams/s/resume")


async def test_records_that_are_deleted_during_a_read_fail_the_query(monkeypatch):
    read_round = runner.read_round

    async def trim_and_read(machine, fetcher, inputs, *arguments, **limits):
        if inputs[0].partition.next_offset == 3:
            await trim(client, 2)
        return await read_round(machine, fetcher, inputs, *arguments, **limits)

    monkeypatch.setattr(runner, "read_round", trim_and_read)
    async with running() as client:
        await produce(client, "t", {"n": 0})
        await put(client, "s", FILTER)
        await until_read(client, "s")
        await produce(client, "t", {"n": 1}, {"n": 2})
        status = await status_when(client, lambda status: status["state"] == "failed" or not status["lag"])
        assert "--skip-lost" in (status["reason"] or "")
        assert await records(client, "out") == [{"n": 0}]


async def test_a_query_that_has_recovered_no_longer_reports_its_interruption(monkeypatch):
    async def interrupt_once(*_arguments, **_limits):
        monkeypatch.undo()
        raise runner.StreamInterrupted("once")

    monkeypatch.setattr(runner, "read_round", interrupt_once)
    async with running() as client:
        await produce(client, "t", EVENT)
        await put(client, "s", FILTER)
        # The step is visible a moment before the query's task learns that it was applied.
        status = await until_read(client, "s", lambda status: status["waits_for"] is None)
        assert status["state"] == "running"


async def test_queries_run_again_after_their_supervising_task_has_failed(monkeypatch):
    def fail_once(*_arguments):
        monkeypatch.undo()
        raise ZeroDivisionError

    async with running() as client:
        await produce(client, "t", EVENT)
        await put(client, "s", FILTER)
        await until_read(client, "s")
        failures = []
        client.node.supervisor.report = lambda *failure: failures.append(failure[:2])
        monkeypatch.setattr(type(client.node.streams), "_reconcile", fail_once)
        await until(lambda: failures)
        await reads_one_more_record(client)


async def test_a_bug_in_one_query_fails_only_that_query(monkeypatch):
    read_round = runner.read_round

    async def read_or_raise(machine, *arguments, **limits):
        if isinstance(machine, ContinuousJoin):
            raise ZeroDivisionError
        return await read_round(machine, *arguments, **limits)

    monkeypatch.setattr(runner, "read_round", read_or_raise)
    async with running() as client:
        failures = []
        client.node.supervisor.report = lambda *failure: failures.append(failure[:2])
        await produce(client, "t", EVENT)
        await produce(client, "r", EVENT)
        await put(client, "s", QUERIES["join"])
        await put(client, "other", FILTER)
        assert "internal error" in (await status_when(client, lambda status: status["state"] == "failed"))["reason"]
        await until_read(client, "other")
        assert failures == [("continuous_queries", "s")]


async def test_a_dry_run_continues_after_records_that_are_deleted_during_it(monkeypatch):
    async def trim_and_read(*arguments, **limits):
        await trim(client, 2)
        return await runner.read_round(*arguments, **limits)

    monkeypatch.setattr(continuous, "read_round", trim_and_read)
    async with running() as client:
        await produce(client, "t", {"n": 0}, {"n": 1}, {"n": 2})
        preview = (await client.call("PUT", "/streams/s?dry_run=1", FILTER, ok=200)).json()
        assert (preview["records_in"], preview["truncated"]) == (1, False)
