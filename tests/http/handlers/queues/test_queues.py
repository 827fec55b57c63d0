"""The work queue endpoints: receive, acknowledge, nack, delays, ordering and dead letters."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from ayder.broker.queues.coordinator import QueueCoordinator
from ayder.broker.queues.leasing.waiting_workers import Waiter
from tests.http.handlers.queues.queue_requests import QUEUE, collect, keyed, put, receipts, receive, values
from tests.support.clocks import Clocks
from tests.support.in_process import running, scoped_tokens


@pytest.fixture(autouse=True)
def clocks(monkeypatch: pytest.MonkeyPatch) -> Clocks:
    """Freeze log time until the test advances it."""
    return Clocks().use(monkeypatch)


# -- record life cycle ------------------------------------------------------------------------------------------
async def test_two_workers_share_a_topic() -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1", b"2", b"3")
        first = await receive(client, "limit=2")
        second = await receive(client, "limit=3")
        assert values(first + second) == ["0", "1", "2", "3"]
        assert {one["attempt"] for one in first + second} == {1}
        assert await receive(client) == []
        assert (await client.post(f"{QUEUE}/ack", receipts(first)))["acked"] == 2
        assert (await client.get("/broker/groups/g"))["partitions"][0]["committed_offset"] == 1
        assert (await client.post(f"{QUEUE}/nack", receipts(second, delay_ms=0)))["nacked"] == 2
        again = await receive(client)
        assert [(one["value"], one["attempt"]) for one in again] == [("2", 2), ("3", 2)]


async def test_an_expired_lease_is_rejected_with_the_reason(clocks: Clocks) -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1")
        late = await receive(client, "lease_ms=1000")
        clocks.pass_ms(1000)
        (mine,) = await receive(client, "limit=1")
        both = await client.post(f"{QUEUE}/ack", receipts(late))
        assert both["acked"] == 1 and both["refused"] == [{"receipt": late[0]["receipt"], "reason": "taken_over"}]
        gone = await client.post(f"{QUEUE}/extend", receipts(late), ok=409)
        assert gone["error"] == "lease_lost" and [one["reason"] for one in gone["refused"]] == ["taken_over", "finished"]
        assert (await client.post(f"{QUEUE}/extend", receipts([mine], lease_ms=60_000)))["extended"] == 1
        assert (await client.post(f"{QUEUE}/ack", receipts([mine])))["refused"] == []


async def test_a_waiting_worker_immediately_gets_a_new_or_released_record(clocks: Clocks) -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 3})
        got: list[list[dict[str, Any]]] = []

        async def wait() -> None:
            got.append(await receive(client, "limit=1&wait_ms=20000&lease_ms=30"))

        with trio.fail_after(30):
            for cause in ("new", "its lease ended", "nack"):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(wait)
                    nursery.start_soon(wait)
                    # the workers are probably waiting by now; if not, they find the record immediately, which is also correct
                    await trio.sleep(0.02)
                    if cause == "new":
                        await client.produce("t", b"a", partition=2)
                        await client.produce("t", b"b", partition=1)
                    elif cause == "its lease ended":
                        clocks.pass_ms(30)
                    else:
                        await client.post(f"{QUEUE}/nack", receipts([*got[-1], *got[-2]], delay_ms=0))
        assert [one["attempt"] for messages in got for one in messages] == [1, 1, 2, 2, 3, 3]


async def test_a_waiting_receive_on_an_empty_queue_does_no_work() -> None:
    async with running() as client:
        await client.produce("t", b"0")
        await receive(client, "lease_ms=100000")
        before = client.node.broker.applied_index
        started = trio.current_time()
        assert await receive(client, "wait_ms=50") == []
        assert trio.current_time() - started >= 0.049 and client.node.broker.applied_index == before


async def test_a_receive_that_times_out_before_it_is_scheduled_still_gets_available_records(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise ``ayder work --drain`` could exit too early on a busy machine."""
    async with running() as client:
        await client.produce("t", b"0", b"1")
        assert values(await receive(client, "limit=1")) == ["0"]
        (line,) = client.application._context.queues._dispatchers.values()
        got: list[dict[str, Any]] = []

        async def wait() -> None:
            got.extend(await receive(client, "wait_ms=20"))

        monkeypatch.setattr(QueueCoordinator, "select_nowait", lambda *_: None)  # as if the record had to be read from the disk
        line.waiting.join(Waiter("never gives up its turn"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
        assert values(got) == ["1"]


async def test_a_malformed_receipt_is_rejected() -> None:
    async with running() as client:
        await client.produce("t", b"0")
        (mine,) = await receive(client)
        for wrong in ("", "x", "g" * 32, " " * 32, mine["receipt"] + "0", "é" * 32):
            refused = await client.post(f"{QUEUE}/ack", {"receipts": [mine["receipt"], wrong]}, ok=400)
            assert refused["parameter"] == "receipts"
        for wrong in ("0" * 32, "f" * 32):
            assert (await client.post(f"{QUEUE}/ack", {"receipts": [wrong]}, ok=409))["error"] == "lease_lost"
        await client.post(f"{QUEUE}/ack", {"receipts": []}, ok=400)
        twice = await client.post(f"{QUEUE}/ack", receipts([mine, mine]))
        assert (twice["acked"], len(twice["refused"])) == (1, 1)


async def test_request_and_in_flight_limits() -> None:
    async with running(topics__max_in_flight=3) as client:
        await client.produce("t", b"0", b"1", b"2", b"3")
        assert len(await receive(client, "limit=2")) == 2
        held = await receive(client, "limit=9")
        assert values(held) == ["2"]
        full = await client.call("POST", f"{QUEUE}/receive", ok=429)
        assert full.json()["error"] == "queue_full" and full.json()["max_in_flight"] == 3 and b"retry-after" in full.headers
        await client.post(f"{QUEUE}/ack", receipts(held))
        assert values(await receive(client)) == ["3"]
        await client.post(f"{QUEUE}/receive?lease_ms=0", ok=400)
        await client.post("/broker/queue/nowhere/g/receive", ok=404)
        await client.post("/broker/queue/t/other/ack", receipts(held), ok=404)


# -- delays -------------------------------------------------------------------------------------------------------
async def test_delayed_records_do_not_block_others(clocks: Clocks) -> None:
    async with running() as client:
        for value, query in ((b"later", "&deliver_after_ms=80"), (b"now", ""), (b"past", "&deliver_at=2001-01-01T00:00:00Z")):
            await client.post(f"/broker/topics/t/produce?partition=0{query}", value)
        assert values(await receive(client)) == ["now", "past"]
        clocks.pass_ms(79)
        assert await receive(client) == []
        clocks.pass_ms(1)
        (later,) = await receive(client)
        assert later["value"] == "later" and later["attempt"] == 1
        page = await client.get("/broker/topics/t/0/records")
        assert page["count"] == 3, "other readers see it at once"
        for wrong in ("deliver_at=tomorrow", "deliver_after_ms=-1", "deliver_after_ms=1&deliver_at=2030-01-01T00:00:00Z"):
            await client.post(f"/broker/topics/t/produce?{wrong}", b"x", ok=400)
        await client.post("/broker/topics/t/produce-ndjson?deliver_after_ms=5", b"x\ny", ok=400)


async def test_backoff_grows_with_the_attempts(clocks: Clocks) -> None:
    async with running() as client:
        await client.produce("t", b"0")
        await put(client, backoff_ms=[1, 100_000])
        await client.post(f"{QUEUE}/nack", receipts(await receive(client)))
        clocks.pass_ms(1)
        await client.post(f"{QUEUE}/nack", receipts(await receive(client)))
        assert await receive(client) == []
        (waits,) = (await client.get(QUEUE))["records"]
        assert waits == {"partition": 0, "offset": 0, "attempt": 2, "state": "delayed", "ends_in_ms": 100_000}


async def test_by_default_a_record_that_always_fails_does_not_keep_workers_busy(clocks: Clocks) -> None:
    async with running() as client:
        await client.produce("t", b"0")
        for waits_ms in (1000, 10_000, 60_000, 60_000):
            await client.post(f"{QUEUE}/nack", receipts(await receive(client)))
            assert (await client.get(QUEUE))["records"][0]["ends_in_ms"] == waits_ms
            clocks.pass_ms(waits_ms - 1)
            assert await receive(client) == []
            clocks.pass_ms(1)


# -- order --------------------------------------------------------------------------------------------------------
async def test_settings_apply_even_if_a_worker_arrives_concurrently() -> None:
    async with running() as client:
        await client.produce("t", b"x")
        for queue in (f"/broker/queue/t/g{number}" for number in range(8)):  # Trio schedules the two tasks in random order
            async with trio.open_nursery() as nursery:
                nursery.start_soon(client.call, "PUT", queue, {"backoff_ms": [5]})
                nursery.start_soon(client.call, "POST", f"{queue}/receive")
            assert (await client.get(queue))["backoff_ms"] == [5]


async def test_records_with_one_key_are_delivered_in_sequence(clocks: Clocks) -> None:
    async with running() as client:
        await keyed(client, ("a", "a1"), ("a", "a2"), ("b", "b1"), ("", "free"), ("", "free"), ("a", "a3"))
        await put(client, order="key")
        first = await receive(client)
        assert values(first) == ["a1", "b1", "free", "free"]
        assert await receive(client) == []
        await client.post(f"{QUEUE}/nack", receipts(first[:1], delay_ms=60))
        assert await receive(client) == [], "a record that waits holds back those behind it"
        clocks.pass_ms(60)
        retried = await receive(client)
        assert values(retried) == ["a1"]
        await client.post(f"{QUEUE}/ack", receipts(retried))
        assert values(await receive(client)) == ["a2"]


async def test_a_partition_belongs_to_one_worker_while_that_worker_is_active() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 4})
        await put(client, order="partition")
        await client.post(f"{QUEUE}/receive", ok=400)
        for number in range(4):
            await client.produce("t", *(b"%d.%d" % (number, at) for at in range(3)), partition=number)
        alone = await receive(client, "worker=a&limit=4")
        assert len(alone) == 4
        both = {"a": list(alone), "b": await receive(client, "worker=b&limit=100")}
        assert {one["partition"] for one in both["b"]}.isdisjoint(one["partition"] for one in alone)
        for _ in range(6):
            for worker, held in both.items():
                if held:
                    await client.post(f"{QUEUE}/ack", receipts(held))
                both[worker] = await receive(client, f"worker={worker}&limit=100")
        owners = (await client.get(QUEUE))["workers"]
        assert sorted(owners) == ["a", "a", "b", "b"], "they spread evenly"
        assert (await client.get(QUEUE))["ready"] == 0


async def test_one_per_partition_skips_no_record_of_a_lost_response(clocks: Clocks) -> None:
    query = "worker=w&lease_ms=1000&one_per_partition=1"
    async with running() as client:
        await keyed(client, ("k", "0"), ("k", "1"), ("k", "2"))
        await put(client, order="partition")
        assert values(await receive(client, query)) == ["0"]
        assert await receive(client, query) == []
        clocks.pass_ms(1500)
        (again,) = await receive(client, query)
        assert again["value"] == "0"
        page = await client.post(f"{QUEUE}/receive?{query}", {"ack": [again["receipt"]]})
        assert values(page["messages"]) == ["1"]


async def test_one_batch_per_partition_skips_no_record_of_a_lost_response(clocks: Clocks) -> None:
    query = "worker=w&lease_ms=1000&limit=2&one_batch_per_partition=1"
    async with running() as client:
        await keyed(client, *[("k", value) for value in "01234"])
        await put(client, order="partition")
        assert values(await receive(client, query)) == ["0", "1"]
        page = await client.post(f"{QUEUE}/receive?{query}", {})
        assert (page["messages"], page["incomplete"]) == ([], True)

        clocks.pass_ms(1500)
        first, second = await collect(client, "worker=w&lease_ms=1000&limit=2")
        assert [(one["value"], one["attempt"]) for one in (first, second)] == [("0", 2), ("1", 1)]
        page = await client.post(f"{QUEUE}/receive?{query}", {"ack": [first["receipt"]]})
        assert page["messages"] == []
        page = await client.post(f"{QUEUE}/receive?{query}", {"ack": [second["receipt"]]})
        assert [(one["value"], one["attempt"]) for one in page["messages"]] == [("2", 1), ("3", 1)]


async def test_a_partition_keeps_its_order_after_a_nack_or_a_worker_timeout(clocks: Clocks) -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await put(client, order="partition")
        await client.produce("t", b"0", b"1", b"2", b"3")
        first = await collect(client, "worker=a&limit=2")
        second = await collect(client, "worker=a&limit=2")
        assert values(first + second) == ["0", "1", "2", "3"]
        await client.post(f"{QUEUE}/nack", receipts(first[1:], delay_ms=50))
        late = await client.post(f"{QUEUE}/ack", receipts(second), ok=409)
        assert late["refused"][0]["reason"] == "given_back"
        assert await collect(client, "worker=a") == []
        clocks.pass_ms(50)
        again = await collect(client, "worker=a")
        assert [(one["value"], one["attempt"]) for one in again] == [("1", 2), ("2", 1), ("3", 1)]
        await client.post(f"{QUEUE}/ack", receipts(first[:1]))
        assert await collect(client, "worker=b") == []
        clocks.pass_ms(29_999)
        assert await collect(client, "worker=b") == []
        clocks.pass_ms(1)
        moved = await collect(client, "worker=b")
        assert values(moved) == ["1", "2", "3"]


# -- dead letters -------------------------------------------------------------------------------------------------
async def test_the_last_failed_attempt_creates_a_dead_letter_that_can_be_redriven() -> None:
    async with running() as client:
        await keyed(client, ("k", "bad"), ("k", "worse"), ("k", "good"))
        reply = await put(client, max_attempts=2, dead_letter="t.dead", backoff_ms=[])
        assert (reply["max_attempts"], reply["dead_letter"], reply["order"]) == (2, "t.dead", "none")
        for attempt in (1, 2):
            held = await collect(client)
            assert {one["attempt"] for one in held} == {attempt}
            given_back = await client.post(f"{QUEUE}/nack", receipts(held[:2], reason="smtp down"))
            assert (given_back["nacked"], given_back.get("dead", 0)) == (2, 0 if attempt == 1 else 2)
            await client.post(f"{QUEUE}/nack" if attempt == 1 else f"{QUEUE}/ack", receipts(held[2:]))
        assert await collect(client) == []
        facts = await client.get(QUEUE)
        assert (facts["dead"], facts["ready"], facts["in_flight"], facts["delayed"], facts["oldest_ms"]) == (2, 0, 0, 0, None)
        dead = [one for number in range(8) for one in (await client.get(f"/broker/topics/t.dead/{number}/records"))["messages"]]
        assert values(dead) == ["bad", "worse"] and {one["key"] for one in dead} == {"k"}
        del dead[1]["headers"]["ayder-owner"]
        assert dead[1]["headers"] == {
            "ayder-dead-topic": "t", "ayder-dead-partition": "0", "ayder-dead-offset": "1", "ayder-dead-group": "g",
            "ayder-dead-attempts": "2", "ayder-dead-reason": "smtp down",
        }  # fmt: skip
        wanted = {
            "filter": [{"field": "value", "op": "eq", "value": "worse"}, {"field": "reason", "op": "prefix", "value": "smtp"}]
        }
        assert (await client.post(f"{QUEUE}/redrive", wanted))["redriven"] == 1
        assert (await client.post(f"{QUEUE}/redrive", wanted))["redriven"] == 0
        back = await collect(client)
        assert [(one["value"], one["attempt"], one["partition"]) for one in back] == [("worse", 1, 0)]
        assert "worse" not in values(await collect(client, queue="/broker/queue/t/other"))[3:], "for this queue alone"
        assert (await client.post(f"{QUEUE}/redrive"))["redriven"] == 1


async def test_expired_leases_also_create_dead_letters(clocks: Clocks) -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1")
        await put(client, max_attempts=1, dead_letter="t.dead")
        await collect(client)
        clocks.pass_ms(30_000)
        assert await collect(client) == []
        assert (await client.get(QUEUE))["dead"] == 2
        (letter, _) = (await client.get("/broker/topics/t.dead/0/records"))["messages"]
        assert letter["headers"]["ayder-dead-attempts"] == "1" and "without an answer" in letter["headers"]["ayder-dead-reason"]


async def test_a_nack_without_a_reason_is_not_recorded_as_an_expired_lease() -> None:
    async with running() as client:
        await client.produce("t", b"0")
        await put(client, max_attempts=1, dead_letter="t.dead")
        await client.post(f"{QUEUE}/nack", receipts(await receive(client)))
        (letter,) = (await client.get("/broker/topics/t.dead/0/records"))["messages"]
        assert letter["headers"]["ayder-dead-reason"] == "the worker gave no reason"


async def test_a_record_is_redelivered_if_the_dead_letter_topic_is_missing() -> None:
    async with running(topics__auto_create=False) as client:
        for name in ("t", "t.dead"):
            await client.post("/broker/topics", {"name": name})
        await client.produce("t", b"0")
        await put(client, max_attempts=1, dead_letter="t.dead", backoff_ms=[])
        await client.call("DELETE", "/broker/topics/t.dead", ok=200)
        await client.post(f"{QUEUE}/nack", receipts(await receive(client)))
        assert [one["attempt"] for one in await receive(client)] == [2]


# -- queue management -------------------------------------------------------------------------------------------
async def test_invalid_settings_are_rejected() -> None:
    async with running() as client:
        await client.produce("t", b"0")
        await client.post("/broker/topics", {"name": "r", "storage": "rocket"})
        for wrong in ({"order": "x"}, {"max_attempts": 3}, {"dead_letter": "t"}, {"dead_letter": "r"}, {"backoff_ms": [-1]}):
            await put(client, ok=400, **wrong)
        await client.post("/broker/queue/r/g/receive", ok=400)
        await receive(client)
        busy = await put(client, ok=409, order="key")
        assert busy["error"] == "queue_busy"
        await put(client, backoff_ms=[5])


async def test_plain_commits_are_rejected_during_leases_and_a_reset_ends_the_leases() -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1", b"2")
        held = await receive(client, "limit=2")
        commit = {"topic": "t", "group": "g", "partition": 0, "offset": 1}
        assert (await client.post("/broker/commit", commit, ok=409))["error"] == "queue_busy"
        await client.post("/broker/groups/g/reset", {"topic": "t", "to": "earliest"})
        assert (await client.post(f"{QUEUE}/ack", receipts(held), ok=409))["refused"][0]["reason"] == "ended"
        again = await receive(client)
        assert [(one["value"], one["attempt"]) for one in again] == [("0", 1), ("1", 1), ("2", 1)]
        await client.post(f"{QUEUE}/ack", receipts(again))
        assert (await client.get("/broker/consume/t/g/0"))["committed_offset"] == 2, "plain reads go on from here"


async def test_purge_and_retention() -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1", b"2", b"3")
        await receive(client, "limit=2")
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 1})
        facts = await client.get(QUEUE)
        assert (facts["removed"], facts["in_flight"], facts["ready"]) == (1, 1, 2) and facts["oldest_ms"] >= 0
        assert (await client.post(f"{QUEUE}/purge"))["purged"] == 3
        assert await receive(client) == []
        await client.produce("t", b"4")
        assert values(await receive(client)) == ["4"]


async def test_scopes() -> None:
    toml = scoped_tokens(worker="consume:t", boss="consume:t,produce:t.dead", other="produce:t")
    async with running(toml) as client:
        await client.produce("t", b"0")
        worker, boss = client.holding("worker"), client.holding("boss")
        await receive(worker)
        settings = {"dead_letter": "t.dead"}
        assert (await worker.call("PUT", QUEUE, settings, ok=403)).json()["scope"] == "produce:t.dead"
        await boss.call("PUT", QUEUE, settings, ok=200)
        await client.holding("other").post(f"{QUEUE}/receive", ok=403)
        await worker.post(f"{QUEUE}/redrive", ok=403)


async def test_deleting_the_group_deletes_the_queue() -> None:
    async with running() as client:
        await client.produce("t", b"0")
        await put(client, backoff_ms=[5])
        assert (await client.call("DELETE", "/broker/groups/g", ok=200)).json()["deleted"] is True
        await client.get(QUEUE, ok=404)
        assert values(await receive(client)) == ["0"]
        assert (await client.get(QUEUE))["backoff_ms"] == [1000, 10_000, 60_000]


async def test_records_that_are_not_in_memory_are_read_from_the_disk() -> None:
    async with running(storage__tail_cache_bytes=0, storage__read_cache_bytes=0) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 3})
        for number in range(12):
            await client.produce("t", b"%d" % number, partition=number % 3)
        got = [one for limit in (1, 1, 5) for one in await receive(client, f"limit={limit}&wait_ms=100")]
        while more := await receive(client, "limit=2"):
            got += more
        assert sorted(values(got), key=int) == [str(number) for number in range(12)]
        again = await client.post(f"{QUEUE}/nack", receipts(got, delay_ms=0))
        assert again["nacked"] == 12
        assert {one["attempt"] for one in await receive(client, "limit=12")} == {2}


async def test_one_request_acknowledges_and_receives(clocks: Clocks) -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1", b"2")
        (first,) = await receive(client, "limit=1")
        both = await client.post(f"{QUEUE}/receive?limit=1", {"ack": [first["receipt"]]})
        assert (values(both["messages"]), both["acked"], both["refused"]) == (["1"], 1, [])
        clocks.pass_ms(30_000)
        (taken,) = await receive(client, "limit=1")
        assert (taken["value"], taken["attempt"]) == ("1", 2)
        late = await client.post(f"{QUEUE}/receive?limit=1", {"ack": [both["messages"][0]["receipt"]]})
        assert (values(late["messages"]), late["acked"], late["refused"][0]["reason"]) == (["2"], 0, "taken_over")
        last = await client.post(f"{QUEUE}/receive?limit=1", {"ack": [taken["receipt"], late["messages"][0]["receipt"]]})
        assert (last["messages"], last["acked"], last["refused"]) == ([], 2, [])
        assert (await client.get("/broker/groups/g"))["lag"] == 0
        await client.post(f"{QUEUE}/receive", {"ack": ["x"]}, ok=400)
        assert await receive(client) == []


async def test_a_receive_applies_valid_acknowledgements_even_if_others_are_rejected() -> None:
    async with running(topics__max_in_flight=2) as client:
        await client.produce("t", b"0", b"1", b"2")
        held = await receive(client)
        await client.post("/broker/topics/t/produce?partition=0", b"3")
        reply = await client.post(f"{QUEUE}/receive", {"ack": [held[0]["receipt"], held[0]["receipt"]]})
        assert (reply["acked"], len(reply["refused"])) == (1, 1)
        assert (await client.get("/broker/groups/g"))["partitions"][0]["committed_offset"] == 0


async def test_an_idle_queue_does_not_keep_its_last_block() -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1")
        await receive(client)
        (line,) = client.node.queues._dispatchers.values()
        assert (line.batcher._open, line.batcher._block) == (None, None)
