"""Redeliveries and new jobs take turns. In the expected orders, R is a redelivery and N a new job."""

import pytest

from ayder.broker.queues.coordinator import QueueCoordinator
from ayder.model.errors import AyderError, ErrorCode
from tests.http.handlers.queues.cold_partitions import keep_on_disk
from tests.http.handlers.queues.queue_requests import QUEUE, put, receipts, receive, send, values
from tests.support.clocks import Clocks
from tests.support.in_process import running

TURNS = "RRRRNNNN" * 3


@pytest.fixture(autouse=True)
def clocks(monkeypatch):
    return Clocks().use(monkeypatch)


async def prepare(client, clocks, *, failing=(0,), healthy=(0,), order="none", ending="nack", delay_ms=0):
    """Make 12 redeliveries due in each of the ``failing`` partitions, and 12 new jobs in each of the ``healthy`` ones."""
    await client.post("/broker/topics", {"name": "t", "partitions": max(*failing, *healthy) + 1})
    await put(client, order=order, backoff_ms=[])
    await send(client, *[{"value": "R", "partition": number} for number in failing] * 12)
    held = await receive(client, "limit=1000&worker=w&lease_ms=500")
    headers = {"ayder-deliver-after-ms": str(delay_ms)} if delay_ms else {}
    await send(client, *[{"value": "N", "partition": number, "headers": headers} for number in healthy] * 12)
    if delay_ms:
        assert await receive(client, "worker=w") == []
        await client.post(f"{QUEUE}/resume")  # any write, so that the queue has stored the delays before they end
    if ending != "expire":
        await client.post(f"{QUEUE}/{ending}", receipts(held))
    clocks.pass_ms(900)


async def deliveries(client, count, query):
    delivered = []
    while len(delivered) < count:
        held = await receive(client, f"worker=w&one_batch_per_partition=0&{query}")
        assert held
        delivered += held
    return delivered[:count]


@pytest.mark.slow
@pytest.mark.parametrize("query", ["limit=1", "limit=3&prefetch=1", "limit=100"])
@pytest.mark.parametrize("ending", ["nack", "release", "expire"])
@pytest.mark.parametrize(
    "layout",
    [
        {},
        {"delay_ms": 700},
        {"failing": (5,), "healthy": range(5)},
        {"failing": range(5), "healthy": (5,), "order": "key"},
        {"failing": (1, 2), "healthy": (0,), "order": "partition"},
    ],
    ids=str,
)
async def test_the_kinds_take_turns_of_four(clocks, layout, ending, query):
    async with running() as client:
        await prepare(client, clocks, ending=ending, **layout)
        go_alone = "prefetch" in query and ending == "expire" and layout.get("order") != "partition"
        expected = "RRRRNNNNNNRRRRNNNNNNRRRR" if go_alone else TURNS  # new jobs then fill the last batch of their turn
        assert "".join(values(await deliveries(client, 24, query))) == expected


@pytest.mark.parametrize("limit", [1, 4])
async def test_every_partition_gets_turns_of_both_kinds(clocks, limit):
    async with running() as client:
        await prepare(client, clocks, failing=range(8), healthy=range(8))
        delivered = await deliveries(client, 16 * limit, f"limit={limit}")
        assert len({(job["partition"], job["value"]) for job in delivered}) == 16


@pytest.mark.parametrize("has_new_leader", [False, True])
async def test_a_delayed_job_gets_its_turn_behind_thousands_of_due_retries(clocks, has_new_leader):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await client.produce("t", *[b"R"] * 5000)
        assert len(await receive(client, "limit=5000&lease_ms=500")) == 5000
        await send(client, {"value": "N", "headers": {"ayder-deliver-after-ms": "700"}})
        assert await receive(client) == []
        await client.post(f"{QUEUE}/resume")  # any write, so that the queue has stored the delay before it ends
        clocks.pass_ms(900)
        if has_new_leader:
            client.node.queues.leadership_changed()
        assert "".join(values(await deliveries(client, 8, "limit=1"))) == "RRRRNRRR"


@pytest.mark.parametrize("limit", [3, 100])
@pytest.mark.parametrize(("old", "new"), [(0, 1), (1, 0), (0, 2), (1, 2)])
async def test_a_new_job_keeps_its_turn_while_those_from_before_a_growth_are_read(old, new, limit):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        await put(client, order="key", backoff_ms=[])
        await send(client, {"value": "running", "key": "k", "partition": old}, *[{"value": "R", "partition": old}] * 12)
        _, *failed = await receive(client, "limit=100")
        await client.post(f"{QUEUE}/nack", receipts(failed))
        await send(client, {"value": "waits for its key", "key": "k", "partition": old})
        await client.call("PUT", "/broker/topics/t", {"partitions": 3}, ok=200)
        await send(client, {"value": "N", "partition": new})
        assert "".join(values(await deliveries(client, 6, f"limit={limit}"))) == "RRRRNR"


async def test_partition_order_takes_precedence(clocks):
    async with running() as client:
        await prepare(client, clocks, order="partition")
        assert values(await receive(client, "worker=w&limit=1000")) == ["R"] * 12


@pytest.mark.slow
async def test_a_job_that_is_released_forever_starves_no_retry(clocks):
    async with running() as client:
        await prepare(client, clocks)
        offsets = set()
        for _ in range(48):
            held = await receive(client, "limit=1")
            await client.post(f"{QUEUE}/release", receipts(held))
            offsets.add(held[0]["offset"])
        assert offsets == set(range(24))


@pytest.mark.sampled
@pytest.mark.parametrize("order", ["none", "key"])
@pytest.mark.parametrize("is_extended", [False, True])
@pytest.mark.parametrize(("ending", "delay_ms"), [("nack", 50), ("nack", 0), ("release", 50), ("release", 0), ("expire", 0)])
async def test_a_retry_waits_only_for_those_that_were_due_before_it(clocks, ending, delay_ms, is_extended, order):
    """Eight jobs keep failing, and a round of them takes longer than a lease. Then a ninth job fails once."""

    async def deliver_and_fail():
        held = await receive(client, "limit=1&lease_ms=200")
        if is_extended:
            await client.post(f"{QUEUE}/extend", receipts(held, lease_ms=300))
        clocks.pass_ms(100)
        if ending != "expire":
            await client.post(f"{QUEUE}/{ending}", receipts(held, delay_ms=delay_ms))
        return held[0]["value"]

    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await put(client, order=order, backoff_ms=[])
        await send(client, *[{"key": name, "value": name} for name in "abcdefgh"])
        for _ in range(48):
            await deliver_and_fail()
        await send(client, {"key": "z", "value": "z"})
        delivered = [await deliver_and_fail() for _ in range(16)]
        next_round = delivered[delivered.index("z") + 1 :][:9]
        assert sorted(next_round) == list("abcdefghz")


@pytest.mark.parametrize("cold", [0, 1])
async def test_a_kind_keeps_its_turn_while_its_records_are_read_from_disk(clocks, monkeypatch, cold):
    async with running() as client:
        await prepare(client, clocks, healthy=(1,))
        keep_on_disk(client, monkeypatch, cold)
        assert "".join(values(await deliveries(client, 24, "limit=10"))) == TURNS


@pytest.mark.parametrize(("damaged", "other_kind"), [(0, "N"), (1, "R")])
async def test_unreadable_records_do_not_hold_up_the_other_kind(clocks, monkeypatch, damaged, other_kind):
    async def fail(*_):
        raise AyderError(ErrorCode.STORAGE_DAMAGED, "damaged")

    async with running() as client:
        await prepare(client, clocks, healthy=(1,))
        keep_on_disk(client, monkeypatch, damaged)
        monkeypatch.setattr(QueueCoordinator, "_read", fail)
        delivered = []
        for _ in range(6):
            delivered += (await client.call("POST", f"{QUEUE}/receive")).json().get("messages", [])
        assert values(delivered) == [other_kind] * 12


async def test_a_spare_job_is_new_again_although_its_lease_had_expired(clocks):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await send(client, {"value": "R"}, {"value": "spare"}, {"value": "N"})
        _, spare = await receive(client, "limit=1&spare=1&lease_ms=500")
        clocks.pass_ms(900)
        assert values(await receive(client, "limit=1")) == ["R"]
        await client.post(f"{QUEUE}/release?spare=1", receipts([spare]))
        assert values(await receive(client, "limit=1&spare=1")) == ["spare", "N"]
