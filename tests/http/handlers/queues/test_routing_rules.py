"""Single rules of queue limits, priorities and filters. A comment names the bug in another broker that a test guards against."""

import contextlib

import pytest
import trio

from ayder.broker.queues.coordinator import QueueCoordinator
from ayder.broker.queues.dispatch_state import shared_partition
from ayder.broker.queues.leasing.leased_batch import ReceiveOptions
from ayder.broker.queues.leasing.op_batcher import IGNORE_OUTCOME
from ayder.broker.state import in_flight
from ayder.model.commands import GrowTopic, PutQueue, QueueSettings
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_ops import QueueOp, QueueOpKind, read_receipts
from tests.http.handlers.queues.cold_partitions import keep_on_disk
from tests.http.handlers.queues.queue_requests import QUEUE, collect, put, receipts, receive, send, values
from tests.support.clocks import Clocks
from tests.support.in_process import running
from tests.support.sqs import Sqs, error_name

ORDERS = ["none", "key", "partition"]
WAIT = "worker=w&wait_ms=20000&one_batch_per_partition=0"


@contextlib.asynccontextmanager
async def limited(*, order="none", jobs=4, **limits):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await client.produce("t", *[b"%d" % number for number in range(jobs)])
        await put(client, order=order, backoff_ms=[], max_attempts=5, dead_letter="dead")
        await set_limits(client, **limits)
        yield client


@contextlib.asynccontextmanager
async def prioritized(**settings):
    async with running(**settings) as client:
        await client.post("/broker/topics", {"name": "t", "priorities": 3})
        await put(client, backoff_ms=[], max_attempts=3, dead_letter="dead")
        yield client


@contextlib.asynccontextmanager
async def filtered(order="none", **conditions):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await put(client, order=order, max_attempts=1, dead_letter="dead")
        await set_filter(client, **conditions)
        yield client


async def set_limits(client, **limits):
    await client.call("PUT", f"{QUEUE}/limits", limits, ok=200)


async def set_filter(client, **conditions):
    await client.call("PUT", f"{QUEUE}/filter?force=1", conditions, ok=200)


async def send_keys(client, *keys):
    await send(client, *[{"key": key, "value": key} for key in keys])


async def woken_by(client, event):
    """Start a receive, check that it waits, and return what it gets within a second of ``event``."""
    received = []

    async def wait():
        received.extend(await receive(client, WAIT))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        await trio.sleep(1)
        assert not received
        await event()
        nursery.cancel_scope.relative_deadline = 1
    return received


# -- limits -----------------------------------------------------------------------------------------------------------
ENDINGS = {
    "ack": lambda client, held: client.post(f"{QUEUE}/ack", receipts(held)),
    "nack": lambda client, held: client.post(f"{QUEUE}/nack", receipts(held)),
    "release": lambda client, held: client.post(f"{QUEUE}/release", receipts(held)),
    "shorten": lambda client, held: client.post(f"{QUEUE}/extend", receipts(held, lease_ms=100)),
    "transaction": lambda client, held: client.post(
        "/broker/transaction", {"operations": [{"ack": {"topic": "t", "group": "g", **receipts(held)}}]}
    ),
    "trim": lambda client, _: client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 1}),
    "reset": lambda client, _: client.post("/broker/groups/g/reset", {"topic": "t", "to": "earliest"}),
    "higher limit": lambda client, _: set_limits(client, concurrency=3),
    "no limit": lambda client, _: set_limits(client),
}


@pytest.mark.sampled
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(("order", "has_new_leader"), [("none", False), ("key", True), ("partition", True)])
async def test_a_waiting_worker_wakes_however_a_slot_becomes_free(order, has_new_leader, ending):
    # BullMQ 909
    async with limited(order=order, concurrency=2) as client:
        held = await receive(client, "worker=w")
        if has_new_leader:
            client.node.queues.leadership_changed()
        assert await woken_by(client, lambda: ENDINGS[ending](client, held[:1]))


@pytest.mark.sampled
@pytest.mark.parametrize("order", ORDERS)
async def test_an_expired_lease_frees_its_slot(order):
    # BullMQ 3289 and Bull 1110, where a limited worker stalls
    async with limited(order=order, concurrency=1) as client:
        await receive(client, "worker=w&lease_ms=1500")
        (job,) = await woken_by(client, trio.lowlevel.checkpoint)
        assert (job["value"], job["attempt"]) == ("0", 2)


@pytest.mark.sampled
@pytest.mark.parametrize("order", ORDERS)
async def test_an_expired_lease_can_be_acknowledged_but_not_extended(order, monkeypatch):
    clocks = Clocks().use(monkeypatch)
    async with limited(order=order, concurrency=2) as client:
        held = await receive(client, "worker=w&lease_ms=100")
        await client.post(f"{QUEUE}/extend", receipts(held[1:]))
        clocks.pass_ms(100)
        result = await client.post(f"{QUEUE}/extend", receipts(held))
        assert result["extended"] == 1
        assert [(one["receipt"], one["reason"]) for one in result["refused"]] == [(held[0]["receipt"], "given_back")]
        assert (await client.post(f"{QUEUE}/ack", receipts(held)))["acked"] == 2


async def test_sqs_cannot_extend_an_expired_lease_either():
    async with running() as client:
        sqs = Sqs(client)
        await sqs.create("t")
        await sqs.send("t", "job")
        await client.call("PUT", "/broker/queue/t/sqs/limits", {"concurrency": 1}, ok=200)
        (message,) = await sqs.receive("t", VisibilityTimeout=1)
        await trio.sleep(2)
        change = {"QueueUrl": "t", "ReceiptHandle": message["ReceiptHandle"], "VisibilityTimeout": 60}
        reply = await sqs.request("ChangeMessageVisibility", change)
        assert error_name(reply) == "MessageNotInflight"
        assert b"timeout has ended" in reply.body
        assert await sqs.bodies("t") == ["job"]


async def test_a_lease_keeps_its_slot_until_the_outcome_of_its_extension_is_known(monkeypatch):
    clocks = Clocks().use(monkeypatch)
    async with limited(concurrency=1) as client:
        (held,) = read_receipts(receipts(await receive(client, "lease_ms=100"))["receipts"])
        queues, topic = client.node.queues, client.node.broker.topic("t")
        queue = queues.find(topic, "g")
        queues.settle(queue, topic, [QueueOp(QueueOpKind.EXTEND, *held, 60_000)], IGNORE_OUTCOME)
        clocks.pass_ms(100)
        assert queues.limited(queue) == "concurrency"
        # The extension gets a log time after the expiry, so it is refused, and that must wake the worker.
        with trio.fail_after(1):
            assert values(await receive(client, WAIT)) == ["0"]


async def test_jobs_that_wait_for_a_retry_do_not_fill_the_limit():
    # NATS Server 6093
    async with limited(concurrency=2) as client:
        await client.post(f"{QUEUE}/nack", receipts(await receive(client), delay_ms=60_000))
        assert values(await receive(client)) == ["2", "3"]


@pytest.mark.parametrize("limits", [{"concurrency": 2}, {"rate": 1, "period_ms": 60_000, "burst": 2}], ids=str)
async def test_concurrent_single_receives_obey_a_limit_that_was_set_later(limits):
    # NATS Server 1714, where a fast path ignores the limit
    async with limited(jobs=20) as client:
        received = await receive(client, "limit=1")
        await set_limits(client, **limits)

        async def receive_one():
            received.extend(await receive(client, "limit=1"))

        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(receive_one)
        assert len(received) == 2


async def test_a_limited_response_is_incomplete_only_while_a_job_is_due():
    async with limited(jobs=2, rate=1, period_ms=60_000) as client:
        held = await receive(client)

        async def flags():
            page = await client.post(f"{QUEUE}/receive")
            return page.get("limited"), page.get("incomplete", False)

        assert await flags() == ("rate", True)
        await client.post(f"{QUEUE}/cancel", {"jobs": [{"partition": 0, "offset": 1}]})
        assert await flags() == ("rate", False)
        await client.post(f"{QUEUE}/nack", receipts(held, delay_ms=30_000))
        assert await flags() == ("rate", False)
        await client.post(f"{QUEUE}/run-now", {"jobs": [{"partition": 0, "offset": 0}]})
        assert await flags() == ("rate", True)


@pytest.mark.sampled
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("limits", [{"rate": 1, "period_ms": 3_600_000}, {"concurrency": 1}])
@pytest.mark.parametrize("rejected", [0, 1, 9000])
@pytest.mark.parametrize("last", ["none", "delayed", "due"])
async def test_a_limited_response_looks_past_records_that_are_not_due(order, limits, rejected, last):
    async with filtered(order, key_prefix="eu.") as client:
        await set_limits(client, **limits)
        await send_keys(client, "eu.first")
        held = await receive(client, "worker=w")
        if rejected:
            await send_keys(client, *["us"] * rejected)
        if last != "none":
            headers = {"ayder-deliver-after-ms": "86400000"} if last == "delayed" else {}
            await send(client, {"key": "eu.last", "value": "last", "headers": headers})

        page = await client.post(f"{QUEUE}/receive?worker=w&one_batch_per_partition=0")
        assert not page["messages"] and page["limited"] in limits
        assert page.get("incomplete", False) == (last == "due")

        await client.post(f"{QUEUE}/ack", receipts(held))
        await set_limits(client)
        delivered = [(job["value"], job["attempt"]) for job in await receive(client, "worker=w")]
        assert delivered == ([("last", 1)] if last == "due" else [])


@pytest.mark.slow
async def test_a_job_that_was_only_looked_at_does_not_block_its_key():
    async with filtered("key", key_prefix="eu.") as client:
        await set_limits(client, concurrency=1)
        await send_keys(client, "eu.ann", "eu.bob", "eu.bob")
        held = await receive(client)
        assert (await client.post(f"{QUEUE}/receive"))["incomplete"]
        await client.post(f"{QUEUE}/cancel", {"jobs": [{"partition": 0, "offset": 1}]})
        await client.post(f"{QUEUE}/ack", receipts(held))
        assert [job["offset"] for job in await receive(client)] == [2]


@pytest.mark.sampled
@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("are_retries", [False, True])
async def test_limited_receives_do_not_use_up_the_turn_of_a_partition(are_retries, count):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": count})
        await put(client, backoff_ms=[])
        for partition in [*range(count)] * count:
            await client.call("POST", f"/broker/topics/t/produce?partition={partition}", b"job", ok=200)
        if are_retries:
            await client.post(f"{QUEUE}/nack", receipts(await receive(client)))
        await set_limits(client, concurrency=1)
        partitions = set()
        for _ in range(count):
            (job,) = await receive(client)
            assert await receive(client, "limit=1") == []
            await client.post(f"{QUEUE}/ack", receipts([job]))
            partitions.add(job["partition"])
        assert partitions == set(range(count))


async def test_changing_the_limits_does_not_refill_the_bucket(monkeypatch):
    clocks = Clocks().use(monkeypatch)
    async with limited(jobs=20, rate=1, period_ms=3_600_000) as client:
        assert len(await receive(client)) == 1
        await set_limits(client)
        await set_limits(client, rate=1, period_ms=3_600_000)
        assert await receive(client) == []
        clocks.pass_ms(1_800_000)  # half a token at the old rate
        await set_limits(client, rate=10, burst=10)
        assert await receive(client) == []
        clocks.pass_ms(50)
        assert len(await receive(client)) == 1


async def test_a_probe_takes_one_token_and_a_redrive_takes_none(monkeypatch):
    clocks = Clocks().use(monkeypatch)
    async with limited(jobs=10, rate=1, burst=2) as client:
        queues, topic = client.node.queues, client.node.broker.topic("t")

        async def count(**kind):
            return (await queues.receive(queues.find(topic, "g"), topic, ReceiveOptions(3, 1000, 60_000, **kind), 0)).count

        clocks.pass_ms(1000)
        assert [await count(is_probe=True) for _ in range(3)] == [3, 3, 0]
        assert await count(is_redrive=True) == 3
        clocks.pass_ms(1000)
        assert await count() == 1


@pytest.mark.slow
@pytest.mark.parametrize(("path", "body"), [("limits", {"concurrency": 1}), ("filter", {"key_prefix": "eu."})])
async def test_limits_and_filters_survive_a_purge_and_idleness_but_end_with_the_queue(path, body):
    async with running(topics__group_idle_ms=60_000) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await send_keys(client, "eu.old")
        await client.call("PUT", f"{QUEUE}/{path}", body, ok=200)
        for group in ("g", "unrestricted"):
            await client.call("PUT", f"/broker/queue/t/{group}", {}, ok=200)
            await client.post(f"/broker/queue/t/{group}/purge")
        await trio.sleep(200)
        await client.get("/broker/queue/t/unrestricted", ok=404)
        await send_keys(client, "eu.ann", "us.bob")
        assert values(await receive(client)) == ["eu.ann"]
        await client.call("DELETE", f"{QUEUE}?force=1", ok=200)
        assert len(await receive(client)) == 3


# -- priorities -------------------------------------------------------------------------------------------------------
@pytest.mark.sampled
@pytest.mark.parametrize("ending", ["nack", "release", "expire", "redrive"])
async def test_a_job_keeps_its_priority_when_it_is_delivered_again(ending, monkeypatch):
    # Bull 1505, 1755 and 1925
    clocks = Clocks().use(monkeypatch)
    async with prioritized() as client:
        await send(client, {"value": "urgent", "key": "ann", "priority": 2}, *[{"value": "low", "priority": 1}] * 9)
        for _ in range(3 if ending == "redrive" else 6 if ending == "release" else 2):
            held = await collect(client, "limit=1&lease_ms=100")
            assert values(held) == ["urgent"]
            if ending == "expire":
                clocks.pass_ms(100)
            else:
                await client.post(f"{QUEUE}/{'release' if ending == 'release' else 'nack'}", receipts(held))
        if ending == "redrive":
            assert (await client.post(f"{QUEUE}/redrive"))["redriven"] == 1
        assert values(await collect(client, "limit=2")) == ["urgent", "low"]


@pytest.mark.parametrize("limits", [{"concurrency": 1}, {"rate": 1}], ids=str)
async def test_the_job_that_gets_a_free_slot_is_chosen_when_the_slot_becomes_free(limits):
    # Bull 2510 and BullMQ 1915, where a limiter loses the priorities
    async with prioritized() as client:
        await set_limits(client, **limits | ({"period_ms": 1500} if "rate" in limits else {}))
        await send(client, *[{"value": "low"}] * 3)
        held = await receive(client)

        async def free_the_slot():
            await send(client, {"value": "urgent", "priority": 2})
            await client.post(f"{QUEUE}/ack", receipts(held))

        assert values(await woken_by(client, free_the_slot)) == ["urgent"]


@pytest.mark.sampled
@pytest.mark.parametrize("priority", range(3))
@pytest.mark.parametrize("headers", [{}, {"ayder-deliver-after-ms": "500"}], ids=["now", "delayed"])
async def test_a_job_of_any_priority_wakes_a_waiting_worker(priority, headers):
    # LavinMQ 1440
    async with prioritized() as client:
        job = {"value": "job", "priority": priority, "headers": headers}
        assert values(await woken_by(client, lambda: send(client, job))) == ["job"]


async def test_a_higher_priority_goes_first_although_it_is_on_disk(monkeypatch):
    # Rqueue 276, where priorities are not strict
    async with prioritized() as client:
        await send(client, *[{"value": str(priority), "priority": priority} for priority in (0, 1, 2)] * 2)
        keep_on_disk(client, monkeypatch, 1)
        assert values(await receive(client) + await receive(client)) == ["2", "2", "1", "1", "0", "0"]


async def test_a_damaged_priority_blocks_the_lower_ones(monkeypatch):
    async def fail(*_):
        raise AyderError(ErrorCode.STORAGE_DAMAGED, "damaged")

    async with prioritized() as client:
        await send(client, {"value": "low"}, {"value": "urgent", "priority": 2})
        keep_on_disk(client, monkeypatch, 2)
        monkeypatch.setattr(QueueCoordinator, "_read", fail)
        for _ in range(3):
            assert (await client.post(f"{QUEUE}/receive", ok=None))["error"] == "storage_damaged"


@pytest.mark.slow
async def test_a_higher_priority_goes_first_behind_many_delayed_jobs_and_after_an_election(monkeypatch):
    monkeypatch.setattr(in_flight, "ROW_GROUP_RECORDS", 100)
    monkeypatch.setattr(shared_partition, "_ROW_GROUPS", 1)
    async with prioritized() as client:
        delayed = {"value": "later", "priority": 2, "headers": {"ayder-deliver-after-ms": "3600000"}}
        await send(client, {"value": "low"}, *[delayed] * 5000, {"value": "urgent", "priority": 2})
        held = await receive(client, "limit=1")
        assert values(held) == ["urgent"]
        await client.post(f"{QUEUE}/nack", receipts(held))
        client.node.queues.leadership_changed()
        assert values(await receive(client, "limit=1")) == ["urgent"]


async def test_a_job_that_becomes_due_while_its_delay_is_being_stored_goes_first(monkeypatch):
    clocks = Clocks().use(monkeypatch)
    async with prioritized() as client:
        await send(
            client, *[{"value": "low"}] * 2, {"value": "urgent", "priority": 2, "headers": {"ayder-deliver-after-ms": "5"}}
        )
        queues, topic = client.node.queues, client.node.broker.topic("t")
        options = ReceiveOptions(1, 1000, 60_000)
        assert queues.receive_nowait(queues.find(topic, "g"), topic, options).count == 1
        dispatcher = queues.dispatcher(queues.find(topic, "g"), topic)
        assert dispatcher.next_unread(client.node.driver.clock_ms()) is not None
        clocks.pass_ms(5)
        assert dispatcher.next_unread(client.node.driver.clock_ms()) is None, "the path for single records must wait too"
        assert queues.receive_nowait(queues.find(topic, "g"), topic, options) is None
        assert values(await receive(client)) == ["urgent", "low"]


async def test_a_full_queue_still_redelivers_a_lower_priority(monkeypatch):
    """The expired leases count as in flight, so the urgent job cannot be read until they are finished."""
    clocks = Clocks().use(monkeypatch)
    async with prioritized(topics__max_in_flight=1) as client:
        await send(client, {"value": "low"})
        await receive(client, "lease_ms=100")
        await send(client, {"value": "urgent", "priority": 2})
        clocks.pass_ms(100)
        assert values(await receive(client)) == ["low"]


async def test_a_dead_letter_topic_with_priorities_gets_dead_letters_at_the_lowest():
    async with running() as client:
        await client.post_together("/broker/topics", [{"name": name, "priorities": 3} for name in ("dead", "t")])
        assert client.node.broker.topic("dead").created_index == client.node.broker.topic("t").created_index
        await put(client, max_attempts=1, dead_letter="dead")
        await send(client, *[{"value": key, "key": key, "priority": 2} for key in ("", "a", "b", "c")])
        await client.post(f"{QUEUE}/nack", receipts(await collect(client)))
        assert [partition.next_offset for partition in client.node.broker.topic("dead").partitions] == [4, 0, 0]
        await client.post(f"{QUEUE}/redrive")
        assert [job["partition"] for job in await collect(client)] == [2] * 4


async def test_a_dead_letter_of_a_deleted_topic_is_redriven_at_the_lowest_priority():
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 3})
        await put(client, max_attempts=1, dead_letter="dead")
        await send(client, {"value": "old", "partition": 2})
        await client.post(f"{QUEUE}/nack", receipts(await receive(client)))
        await client.call("DELETE", "/broker/topics/t", ok=200)
        await client.post("/broker/topics", {"name": "t", "priorities": 3})
        await put(client, max_attempts=1, dead_letter="dead")
        await client.post(f"{QUEUE}/redrive")
        assert [job["partition"] for job in await receive(client)] == [0]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "command", [GrowTopic(1, 4), PutQueue(1, "g", QueueSettings("key")), PutQueue(1, "h", QueueSettings("partition"))]
)
async def test_the_state_machine_refuses_what_would_break_the_priorities(command):
    async with prioritized() as client:
        state = client.node.broker.state
        with pytest.raises(AyderError, match="priorities") as caught:
            await client.node.broker.proposer.execute(command)
        assert caught.value.code is ErrorCode.INVALID_REQUEST
        assert len(state.catalogue.by_name["t"].partitions) == 3
        assert [queue.settings.order for queue in state.queues.by_id.values()] == ["none"]


# -- filters ----------------------------------------------------------------------------------------------------------
@pytest.mark.sampled
@pytest.mark.parametrize("order", ORDERS)
async def test_the_committed_offset_advances_although_nothing_matches(order):
    # Eventuous 554 and 559; NATS Server 2873 and 5383, where unmatched records are kept
    async with filtered(order, key_prefix="eu.") as client:
        await client.post("/broker/topics/t/produce-ndjson?key=us.bob", b"x\n" * 10_000)
        page = await client.post(f"{QUEUE}/receive?worker=w&limit=1")
        assert not page["messages"] and "incomplete" not in page
        await client.post(f"{QUEUE}/resume")  # any write, so that the skips are applied
        assert (await client.get("/broker/groups/g"))["lag"] == 0


@pytest.mark.sampled
@pytest.mark.parametrize("order", ORDERS)
async def test_skipping_never_commits_past_an_unfinished_job(order):
    # KurrentDB 4975 and 4023
    async with filtered(order, key_prefix="eu.") as client:
        await send_keys(client, "us.a", "eu.b", "us.c", "us.d", "eu.e", "us.f")
        held = await collect(client, "worker=w")
        assert values(held) == ["eu.b", "eu.e"]
        for job, committed in zip(held, (0, 3), strict=True):
            assert (await client.get("/broker/groups/g"))["partitions"][0]["committed_offset"] == committed
            await client.post(f"{QUEUE}/ack", receipts([job]))


async def test_a_new_filter_leaves_read_jobs_and_redriven_copies_alone():
    async with filtered(key_prefix="eu.") as client:
        await send_keys(client, "eu.dead", "eu.read")
        dead, read = await collect(client)
        await client.post(f"{QUEUE}/nack", receipts([dead]))
        await client.post(f"{QUEUE}/release", receipts([read]))
        await send_keys(client, "eu.unread", "us.unread")
        await set_filter(client, key_prefix="us.")
        await client.post(f"{QUEUE}/redrive")
        expected = ["eu.read", "us.unread", "eu.dead"]
        assert [job["preview"] for job in (await client.get(f"{QUEUE}/jobs"))["jobs"]] == expected
        assert values(await collect(client)) == expected
        await client.call("PUT", "/broker/queue/t/other/filter", {"key_prefix": "eu.d"}, ok=200)
        assert [job["offset"] for job in await collect(client, queue="/broker/queue/t/other")] == [0]


async def test_a_delayed_record_stops_blocking_its_partition_once_the_filter_rejects_it():
    async with filtered("partition") as client:
        await send(client, {"key": "us.a", "value": "us.a", "headers": {"ayder-deliver-after-ms": "3600000"}})
        await send_keys(client, "eu.b")
        assert values(await woken_by(client, lambda: set_filter(client, key_prefix="eu."))) == ["eu.b"]


async def test_skipped_records_take_no_token():
    async with filtered(header="type:wanted") as client:
        await set_limits(client, rate=1, period_ms=3_600_000)
        await send_keys(client, "a", "b")
        assert await receive(client) == []
        await send(client, {"value": "other"}, {"value": "job", "headers": {"type": "wanted"}})
        assert values(await receive(client)) == ["job"]


# -- a worker's partitions ----------------------------------------------------------------------------------------------
async def test_a_receive_lists_the_partitions_that_its_worker_owns():
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 4})
        await put(client, order="partition")
        owned = [(await client.post(f"{QUEUE}/receive?worker={name}"))["partitions"] for name in "aba"]
        assert owned == [[0, 1, 2, 3], [2, 3], [0, 1]]
