"""Nothing writes an erased value again: neither a retry of the original write, nor a copy that was in progress."""

import contextlib
import time
from functools import partial

import pytest
import trio
import trio.testing

from ayder.broker.cleaning import erasure
from ayder.broker.queues.dead_lettering import dead_letters
from ayder.broker.writing import retries
from ayder.broker.writing.erased_copies import Copy, without_erased
from ayder.http.handlers.transaction_plan import Plan
from ayder.model.commands import Erase
from ayder.model.erasure import Erasure
from ayder.model.owners import digest_of
from ayder.model.records import Record
from ayder.model.runs import Run, encode_records
from tests.broker.manual_writer import broker_by_hand, persist, take
from tests.broker.segmented_node import node_on_disk
from tests.streams.stream_requests import DECLARED_COUNT, put
from tests.support.clocks import Clocks
from tests.support.erasure import KEY, VALUE, erased, holding
from tests.support.in_process import running
from tests.support.sqs import Sqs
from tests.support.three_nodes import end_wait_for_copies, name_of, three_nodes, withhold_copies
from tests.support.waiters import Waiter
from tests.support.waiting import until

NAME, TEXT = KEY.decode(), VALUE.decode()
ERASE = {"keys": [NAME], "topics": "*", "stored": [{"namespace": "app", "key": NAME}]}
TYPED = {b"content-type": b"application/vnd.ayder.records+ndjson"}
BATCH = b'{"key":"other","value":"stays","partition":0}\n{"key":"%b","value":"%b","partition":1}' % (KEY, VALUE)
OPERATIONS = [
    {"produce": {"topic": "t", "key": NAME, "value": TEXT}},
    {"put": {"namespace": "app", "key": NAME, "value": TEXT}},
]
WRITES = {
    "record": ("POST", f"/broker/topics/t/produce?key={NAME}&idempotency_key=a", VALUE, {}),
    "lines": ("POST", f"/broker/topics/t/produce-ndjson?key={NAME}&idempotency_key=b", VALUE + b"\n" + VALUE, {}),
    "batch": ("POST", "/broker/topics/t/produce-ndjson?idempotency_key=c", BATCH, TYPED),
    "put": ("PUT", f"/kv/app/{NAME}?idempotency_key=d", VALUE, {}),
    "delete": ("DELETE", f"/kv/app/{NAME}?idempotency_key=e", b"", {}),
    "transaction": ("POST", "/broker/transaction", {"idempotency_key": "f", "operations": OPERATIONS}, {}),
}
QUEUE = "/broker/queue/t/g"


@pytest.fixture(autouse=True)
def looks_often(monkeypatch):
    monkeypatch.setattr(erasure, "_POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(erasure, "_RETRY_S", 0.05)


async def send(client, kind, query="", ok=200):
    method, target, body, headers = WRITES[kind]
    return (await client.call(method, target + query, body, headers=headers, ok=ok)).json()


async def send_all(client):
    return {kind: await send(client, kind) for kind in WRITES}


def log_after(client, index):
    store = client.node.broker.store
    return b"".join(store.read_entries(at, at, 1)[0].payload for at in range(index + 1, store.last_index + 1))


@pytest.mark.slow
async def test_retries_get_the_same_responses_and_reach_no_file(tmp_path, monkeypatch):
    Clocks().use(monkeypatch)
    settings = {"storage__log": "aof", "storage__preallocate_bytes": 0, "storage__data_dir": str(tmp_path)}
    async with running(**settings) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        await send_all(client)
        duplicates = await send_all(client)
        assert all(one["duplicate"] for one in duplicates.values())
        with_level = [await send(client, "record", f"&ack={level}") for level in ("leader", "all")]
        await erased(client, (await client.post("/broker/erase", ERASE))["id"])
        assert await send_all(client) == duplicates
        assert [await send(client, "record", f"&ack={level}") for level in ("leader", "all")] == with_level
        for kind in ("record", "batch", "put"):
            method, target, body, headers = WRITES[kind]
            reused = await client.call(method, target, body.replace(VALUE, VALUE + b"-2"), headers=headers, ok=422)
            assert reused.json()["error"] == "idempotency_key_reused"
        assert holding(tmp_path, KEY, VALUE) == []
    async with running(**settings) as client:
        assert await send_all(client) == duplicates
        assert holding(tmp_path, KEY, VALUE) == []


@pytest.mark.sampled
@pytest.mark.parametrize("query", ["", "&idempotency_key=new"])
async def test_a_conditional_put_that_is_repeated_after_the_erasure_leaves_no_value(tmp_path, query):
    async with node_on_disk(tmp_path) as client:
        version = (await client.call("PUT", f"/kv/app/{NAME}", b"first", ok=200)).json()["cas"]
        target = f"/kv/app/{NAME}?cas={version}"
        await client.call("PUT", target, VALUE, ok=200)
        await erased(client, (await client.post("/broker/erase", {"stored": ERASE["stored"]}))["id"])
        for _ in range(2):
            assert (await client.call("PUT", target + query, VALUE, ok=409)).json()["error"] == "cas_mismatch"
        assert holding(tmp_path, KEY, VALUE) == []
        if query:
            await client.call("PUT", target + query, b"another value", ok=422)
        current = (await client.call("PUT", f"/kv/app/{NAME}", b"later", ok=200)).json()["cas"]
        rejected = (await client.call("PUT", target, VALUE, ok=409)).json()
        assert (rejected["expected"], rejected["current"]) == (version, current) and holding(tmp_path, VALUE) == []


async def test_a_put_that_expects_a_current_or_future_version_of_an_erased_key_keeps_its_value(tmp_path, monkeypatch):
    monkeypatch.setattr(erasure, "_POLL_INTERVAL_S", 1e6)
    async with node_on_disk(tmp_path) as client:
        await client.post("/broker/erase", {"stored": [{"namespace": "app", "key": "k"}]})
        version = (await client.call("PUT", "/kv/app/k", b"first", ok=200)).json()["cas"]
        async with in_one_go(client) as start:
            await start(partial(client.call, "PUT", f"/kv/app/k?cas={version}", b"second", ok=200))
            await start(partial(client.call, "PUT", f"/kv/app/k?cas={version + 1}", VALUE, ok=200))
        assert client.node.kv.get("app", b"k").value == VALUE and b"second" in log_after(client, 0)


@pytest.mark.slow
async def test_a_deduplicated_sqs_message_reaches_no_file(tmp_path, monkeypatch):
    Clocks(wall_ms=int(time.time() * 1000)).use(monkeypatch)
    async with node_on_disk(tmp_path) as client:
        sqs, ids = Sqs(client), {"MessageGroupId": NAME, "MessageDeduplicationId": "d"}
        await sqs.create("q.fifo")
        first = await sqs.send("q.fifo", TEXT, **ids)
        await erased(client, (await client.post("/broker/erase", ERASE))["id"])
        assert await sqs.send("q.fifo", TEXT, **ids) == first
        assert holding(tmp_path, KEY, VALUE) == []


@contextlib.asynccontextmanager
async def in_one_go(client):
    """Yield a function that starts a request and waits until it is queued. Nothing is written before the block ends."""
    proposals = client.node.broker.proposals
    proposals.take_block = lambda: None
    async with trio.open_nursery() as nursery:

        async def start(call, *arguments):
            before = proposals.queued_bytes
            nursery.start_soon(call, *arguments)
            await until(lambda: proposals.queued_bytes > before)

        yield start
        del proposals.take_block
        client.node.driver.poke()


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["record", "batch", "put"])
async def test_a_retry_that_is_queued_with_its_original_and_the_erasure_is_not_logged(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(erasure, "_POLL_INTERVAL_S", 1e6)
    body = {"stored": ERASE["stored"]} if kind == "put" else {"keys": [NAME], "topics": ["t"]}
    async with node_on_disk(tmp_path) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        await client.post("/broker/erase", {"keys": ["raises the feature level"], "topics": ["t"]})
        start_index = client.node.broker.applied_index
        async with in_one_go(client) as start:
            await start(send, client, kind)
            await start(client.post, "/broker/erase", body)
            await start(send, client, kind)
        assert log_after(client, start_index).count(VALUE) == 1


def test_nothing_is_proposed_while_an_erasure_is_unapplied():
    broker = broker_by_hand()
    proposals = broker.proposals
    proposals.admit(100).add_command(Erase((1,), b"salt", (), False, 0), Waiter())
    proposals.fence()
    broker.produce_value(broker.topic("t"), 0, b"later", Waiter())
    entry = take(broker)
    assert b"later" not in entry.payload and proposals.take_block() is None and proposals.unapplied_erasures()
    persist(broker, entry)
    assert not proposals.unapplied_erasures() and b"later" in proposals.take_block()


@pytest.mark.slow
async def test_a_new_leader_logs_no_retry_and_still_waits_for_every_copy(tmp_path):
    async with three_nodes(tmp_path, storage__preallocate_bytes=0) as cluster:
        leader = cluster.leader
        await leader.post("/broker/topics", {"name": "t", "partitions": 2})
        await send_all(leader)
        number = (await leader.post("/broker/erase", ERASE))["id"]
        await until(lambda: all(one.node.broker.erased.done_index == number for one in cluster.clients.values()))
        name = name_of(leader)
        await cluster.stop(name)
        await cluster.start(name)
        leader = await cluster.settle()
        assert all(one["duplicate"] for one in (await send_all(leader)).values())
        await cluster.settle()
        assert holding(tmp_path, KEY, VALUE) == []

        withhold_copies(cluster.followers[0].node)
        target = f"/broker/topics/t/produce?key={NAME}&idempotency_key=later"
        await leader.post(target, VALUE)
        await leader.post("/broker/erase", {"keys": [NAME], "topics": ["t"]})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(end_wait_for_copies, leader)
            assert (await leader.call("POST", target + "&ack=all", VALUE)).status == 504


@pytest.mark.slow
async def test_lookups_end_once_the_keys_from_before_the_erasure_are_forgotten(tmp_path, monkeypatch):
    monkeypatch.setattr(retries, "_LOOKUPS_PER_CHECK", 2)
    clocks = Clocks().use(monkeypatch)
    lookups, first_use = [], retries._first_use
    monkeypatch.setattr(retries, "_first_use", lambda *arguments: lookups.append(1) or first_use(*arguments))
    async with node_on_disk(tmp_path) as client:

        async def lookups_of(idempotency_key):
            lookups.clear()
            await client.post(f"/broker/topics/t/produce?partition=0&idempotency_key={idempotency_key}", b"v")
            return len(lookups)

        assert [await lookups_of(f"a{n}") for n in range(5)] == [0] * 5
        await client.post("/broker/erase", {"keys": [NAME], "topics": ["t"]})
        assert [await lookups_of(f"b{n}") for n in range(5)] == [1] * 5
        clocks.pass_ms(86_400_000)
        later = [await lookups_of(f"c{n}") for n in range(300)]  # more than a page, the unit in which keys are released
        assert later == sorted(later, reverse=True)
        assert later[-20:] == [0] * 20


# -- copies in progress ---------------------------------------------------------------------------------------------
async def last_attempts(client):
    """Lease a record with the key and one without it for their last attempt, and return their receipts."""
    await client.post("/broker/topics", {"name": "t", "partitions": 1})
    await client.post("/broker/topics/t/produce?key=other", b"stays")
    await client.post(f"/broker/topics/t/produce?key={NAME}", VALUE)
    batch = (await client.post(f"{QUEUE}/receive?limit=2"))["messages"]
    await client.call("PUT", QUEUE, {"max_attempts": 1, "dead_letter": "t.dead"}, ok=200)  # earlier, each would have come alone
    return {"receipts": [one["receipt"] for one in batch]}


async def values(client, topic):
    return [one["value"] for one in (await client.get(f"/broker/topics/{topic}/0/records"))["messages"]]


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["nack", "transaction", "redrive"])
async def test_a_record_that_is_erased_while_it_is_copied_stays_erased(tmp_path, monkeypatch, way):
    async with node_on_disk(tmp_path) as client:
        receipts, move, write = await last_attempts(client), dead_letters.DeadLetterWriter._move, Plan.write_dead_letters

        async def erase():
            await erased(client, (await client.post("/broker/erase", {"keys": [NAME], "topics": ["t"]}))["id"])

        async def erase_and_move(*arguments):
            await erase()
            return await move(*arguments)

        async def write_and_erase(plan):
            await write(plan)
            await erase()

        if way == "redrive":
            await client.post(f"{QUEUE}/nack", receipts)
        monkeypatch.setattr(dead_letters.DeadLetterWriter, "_move", erase_and_move)
        monkeypatch.setattr(Plan, "write_dead_letters", write_and_erase)
        if way == "transaction":
            own = {"produce": {"topic": "t.dead", "key": NAME, "value": "a later one"}}
            await client.post("/broker/topics", {"name": "t.dead", "partitions": 1})
            await client.post("/broker/transaction", {"operations": [own, {"nack": {**receipts, "topic": "t", "group": "g"}}]})
            assert await values(client, "t.dead") == ["a later one", "stays", ""]
        else:
            await client.post(f"{QUEUE}/{way}", receipts if way == "nack" else {})
            assert await values(client, "t.dead") == ["stays", ""]
        assert await values(client, "t") == ["stays", ""] * (2 if way == "redrive" else 1)
        assert holding(tmp_path, VALUE) == []


def test_a_copy_is_not_compared_with_the_erasures_that_precede_its_original():
    class Unread(tuple):
        def __iter__(self):
            raise AssertionError("this erasure ends before the original")

    salt, run = b"salt", encode_records(2, 0, [Record(VALUE, KEY), Record(VALUE, KEY)])
    erasures = [
        Erasure(1, 0, salt, Unread(), {7: 5, 8: 20}),
        Erasure(2, 0, salt, (digest_of(salt, KEY),), {8: 21}),
        Erasure(3, 0, salt, (digest_of(salt, KEY),), {7: 5}),
    ]
    assert Run(without_erased(run, [Copy(0, 7, 5), Copy(1, 8, 20)], erasures)).values(0, 2) == [VALUE, b""]


@pytest.mark.slow
async def test_an_erasure_covers_a_dead_letter_topic_that_is_created_while_it_starts(tmp_path, monkeypatch):
    async with node_on_disk(tmp_path) as client:
        receipts = await last_attempts(client)
        await client.call("DELETE", "/broker/topics/t.dead")

        async def nack(*_):
            await client.post(f"{QUEUE}/nack", receipts)
            return {}

        monkeypatch.setattr(type(client.node.schedules), "delete_for_erasure", nack)
        await client.post("/broker/erase", {"keys": [NAME], "topics": ["t"]})
        assert await values(client, "t.dead") == ["stays", ""]


@pytest.mark.slow
async def test_queries_stay_suspended_until_an_erasure_that_timed_out_is_applied(tmp_path):
    async with node_on_disk(tmp_path) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await put(client, "q", {**DECLARED_COUNT, "source": {"topic": "t", "partition": 0}})
        streams = client.node.streams
        await until(lambda: streams._tasks)
        async with in_one_go(client):
            with trio.CancelScope() as waiting:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(client.post, "/broker/erase", {"keys": [NAME], "topics": ["t"]})
                    await until(client.node.broker.proposals.unapplied_erasures)
                    waiting.cancel()
            streams.poke()
            await trio.testing.wait_all_tasks_blocked()
            assert not streams._tasks
        await until(lambda: streams._tasks)
