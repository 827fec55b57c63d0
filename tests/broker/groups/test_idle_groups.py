"""Groups expire, or are evicted at the limit, only when nobody uses them."""

from types import SimpleNamespace

import pytest
import trio
import trio.testing

from ayder.broker.groups import idle_groups
from ayder.model.commands import CommitOffset, CommitOffsets
from tests.http.scrapes import only, scrape
from tests.support.clocks import Clocks
from tests.support.in_process import running
from tests.support.sqs import Sqs
from tests.support.three_nodes import eligible, three_nodes
from tests.support.waiting import until

IDLE_MS = 600_000
QUEUE = "/broker/queue/t/g"
EVENTS = {b"accept": b"text/event-stream"}


@pytest.fixture
def clocks(monkeypatch):
    return Clocks().use(monkeypatch)


async def commit(client, *names, offset=0, topic="t", ok=200):
    await client.post(
        "/broker/commit", [{"topic": topic, "group": one, "partition": 0, "offset": offset} for one in names], ok=ok
    )


async def groups(client):
    return [one["group"] for one in (await client.get("/broker/groups"))["groups"]]


async def swept(client):
    await client.node.idle_groups.sweep()
    return await groups(client)


async def receipts(client, query=""):
    return [one["receipt"] for one in (await client.post(f"{QUEUE}/receive{query}"))["messages"]]


async def finish_a_job(client):
    await client.produce("t", b"0")
    await client.call("PUT", QUEUE, {"order": "key"}, ok=200)
    await client.post(f"{QUEUE}/ack", {"receipts": await receipts(client)})


async def trim(client, before):
    await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": before})


USES = {
    "partition": lambda client: client.get("/broker/consume/t/g/0"),
    "topic": lambda client: client.get("/broker/topics/t/records?group=g"),
    "query": lambda client: client.post("/broker/query", {"source": {"topic": "t", "partition": 0, "group": "g"}}),
    "commit": lambda client: commit(client, "g"),
    "transaction": lambda client: client.post(
        "/broker/transaction", {"operations": [{"commit": {"topic": "t", "group": "g", "partition": 0, "offset": 0}}]}
    ),
    "reset": lambda client: client.post("/broker/groups/g/reset", {"topic": "t", "to": "earliest"}),
    "receive": receipts,
    "prefetch": lambda client: receipts(client, "?prefetch=1&limit=1"),
    "settings": lambda client: client.call("PATCH", QUEUE, {"backoff_ms": [1]}, ok=200),
}


@pytest.mark.sampled
@pytest.mark.parametrize("use", USES)
async def test_a_group_expires_after_its_last_use(clocks, use):
    async with running(topics__group_idle_ms=IDLE_MS) as client:
        await finish_a_job(client)
        await commit(client, "idle")
        clocks.pass_ms(IDLE_MS)
        assert await swept(client) == ["g", "idle"]
        await USES[use](client)
        clocks.pass_ms(IDLE_MS)
        assert await swept(client) == ["g"]
        clocks.pass_ms(1)
        assert await swept(client) == []
        assert (await client.get("/broker/queues"))["queues"] == []


async def discard(_chunk):
    pass


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "target", "headers"),
    [
        ("POST", f"{QUEUE}/receive?wait_ms=60000", None),
        ("GET", "/broker/consume/t/g/0?wait_ms=60000", None),
        ("GET", "/broker/topics/t/records?group=g&wait_ms=60000", None),
        ("GET", "/broker/consume/t/g/0", EVENTS),
        ("GET", "/broker/topics/t/records?group=g", EVENTS),
    ],
)
async def test_an_open_read_keeps_its_group(clocks, method, target, headers):
    async def read():
        response = await client.ask(method, target, headers=headers)
        await response.stream(discard)

    async with running(topics__group_idle_ms=IDLE_MS) as client:
        await finish_a_job(client)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await trio.testing.wait_all_tasks_blocked()
            clocks.pass_ms(2 * IDLE_MS)
            assert await swept(client) == ["g"]
            nursery.cancel_scope.cancel()
        clocks.pass_ms(IDLE_MS)
        assert await swept(client) == ["g"]
        clocks.pass_ms(1)
        assert await swept(client) == []


async def test_a_worker_with_a_long_job_keeps_its_queue(clocks):
    async with running(topics__group_idle_ms=IDLE_MS) as client:
        await finish_a_job(client)
        await client.produce("t", b"1")
        held = await receipts(client, f"?lease_ms={3 * IDLE_MS}")
        clocks.pass_ms(2 * IDLE_MS)
        assert await swept(client) == ["g"]
        await client.post(f"{QUEUE}/extend", {"receipts": held, "lease_ms": 1})
        clocks.pass_ms(IDLE_MS)
        assert await swept(client) == ["g"]
        clocks.pass_ms(1)
        assert await swept(client) == []


async def test_retention_does_not_keep_an_abandoned_queue(clocks):
    async with running(topics__group_idle_ms=IDLE_MS) as client:
        await finish_a_job(client)
        clocks.pass_ms(IDLE_MS + 1)
        await client.produce("t", b"1")
        await trim(client, 2)  # this commits on the queue's behalf
        assert await swept(client) == []


async def test_groups_of_rocket_topics_expire_too(clocks):
    async with running(topics__group_idle_ms=IDLE_MS) as client:
        await client.post("/broker/topics", {"name": "t", "storage": "rocket"})
        await client.produce("t", b"0")
        await commit(client, "g", "idle")
        clocks.pass_ms(IDLE_MS + 1)
        await USES["partition"](client)
        assert await swept(client) == ["g"]


@pytest.mark.slow
async def test_downtime_does_not_count(clocks, tmp_path):
    settings = {"topics__group_idle_ms": IDLE_MS, "storage__log": "aof", "storage__data_dir": tmp_path}
    async with running(**settings) as client:
        await finish_a_job(client)
    clocks.reboot(10 * IDLE_MS)
    async with running(**settings) as client:
        client.node.clocks.count_downtime()
        clocks.pass_ms(IDLE_MS)
        assert await swept(client) == ["g"]
        clocks.pass_ms(1)
        assert await swept(client) == []


async def hand_over(cluster, client):
    cluster.leader.node.driver.consensus.transfer_leadership(await eligible(client))
    cluster.leader.node.driver.advance()
    await until(lambda: client.node.driver.ready)
    await cluster.settle()


@pytest.mark.slow
async def test_a_returning_leader_starts_counting_again(clocks):
    async with three_nodes(topics__group_idle_ms=IDLE_MS) as cluster:
        first, second = cluster.leader, cluster.followers[0]
        await finish_a_job(first)
        await cluster.settle()
        await hand_over(cluster, second)
        clocks.pass_ms(IDLE_MS + 1)
        await receipts(second)
        await first.node.idle_groups.sweep()
        await hand_over(cluster, first)
        assert await swept(first) == ["g"]
        clocks.pass_ms(IDLE_MS + 1)
        assert await swept(first) == []


@pytest.mark.slow
async def test_reads_from_a_follower_keep_a_group(clocks):
    async with three_nodes(topics__group_idle_ms=IDLE_MS) as cluster:
        leader, follower = cluster.leader, cluster.followers[0]
        await leader.produce("t", b"0")
        await commit(leader, "g", "waits", "idle")
        await cluster.settle()

        async def reported(*names):
            await until(lambda: not any(map(leader.node.broker.group_activity.idle_ms, names)))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(follower.get, "/broker/topics/t/records?group=waits&consistency=local&wait_ms=60000")
            await trio.testing.wait_all_tasks_blocked()
            for _ in range(2):
                clocks.pass_ms(IDLE_MS + 1)
                await follower.get("/broker/consume/t/g/0?consistency=local")
                await reported("g", "waits")
                assert await swept(leader) == ["g", "waits"]
            nursery.cancel_scope.cancel()


async def test_a_group_that_is_used_during_a_sweep_is_kept(clocks, monkeypatch):
    monkeypatch.setattr(idle_groups, "_MAX_COMMITS_PER_ENTRY", 2)
    async with running(topics__group_idle_ms=IDLE_MS) as client:
        broker = client.node.broker
        await client.produce("t", b"0", b"1")
        await commit(client, "idle", "commits", "reads")
        clocks.pass_ms(IDLE_MS + 1)
        broker.proposer.propose(CommitOffsets((CommitOffset(broker.topic("t").topic_id, 0, "commits", 1),)))
        propose = broker.proposer.propose_removal

        def read_and_propose(commands):
            broker.group_activity.read("reads")
            return propose(commands)

        monkeypatch.setattr(broker.proposer, "propose_removal", read_and_propose)
        assert await swept(client) == ["commits", "reads"]


async def test_a_commit_during_a_sweep_is_not_undone_by_its_next_entry(clocks, monkeypatch):
    monkeypatch.setattr(idle_groups, "_MAX_COMMITS_PER_ENTRY", 16)
    async with running(topics__group_idle_ms=IDLE_MS, topics__default_partitions=3) as client:
        broker = client.node.broker
        for number in range(3):
            await client.post(f"/broker/topics/t/produce-ndjson?partition={number}", b"0\n1")
            await client.post("/broker/commit", [{"topic": "t", "group": one, "partition": number, "offset": 0} for one in "abc"])
        clocks.pass_ms(IDLE_MS + 1)
        topic, propose = broker.topic("t"), broker.proposer.propose_removal

        def propose_and_commit(commands):
            monkeypatch.setattr(broker.proposer, "propose_removal", propose)
            waiters = propose(commands)
            broker.proposer.propose(CommitOffsets((CommitOffset(topic.topic_id, 2, "c", 1),)))
            return waiters

        monkeypatch.setattr(broker.proposer, "propose_removal", propose_and_commit)
        await client.node.idle_groups.sweep()
        await client.produce("other", b"x")
        assert broker.state.groups.get("c", topic.partitions[2].uid) == 1


async def test_a_queue_is_deleted_in_the_same_entry_as_its_offsets():
    async with running() as client:
        await finish_a_job(client)
        before = client.node.broker.applied_index
        assert (await client.call("DELETE", "/broker/groups/g", ok=200)).json()["batch_id"] == before + 1
        assert (await groups(client), (await client.get("/broker/queues"))["queues"]) == ([], [])


@pytest.mark.parametrize("partitions", [1, 2])
async def test_a_long_poll_ends_empty_if_its_queue_is_deleted(partitions):
    async def poll():
        assert await receipts(client, "?wait_ms=60000") == []

    async with running(topics__default_partitions=1) as client:
        await finish_a_job(client)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(poll)
            await trio.testing.wait_all_tasks_blocked()
            await client.call("DELETE", "/broker/groups/g?force=1", ok=200)
            await client.call("PUT", "/broker/topics/t", {"partitions": partitions}, ok=200)
            await client.produce("t", b"1", partition=partitions - 1)
        assert len(await receipts(client)) == 2


async def test_a_sweep_after_a_suspension_lets_waiting_requests_go_first(clocks, autojump_clock):
    times = []

    async def sweep():
        times.append(trio.current_time())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(idle_groups.IdleGroups.run, SimpleNamespace(sweep=sweep))
        await trio.sleep(90)
        clocks.pass_ms(IDLE_MS)
        await trio.sleep(100)
        nursery.cancel_scope.cancel()
    assert times == [60, 125, 180]


async def test_skipped_copies_are_forgotten_with_their_records():
    async with running() as client:
        broker = client.node.broker
        await client.produce("t", b"0", b"1")
        await client.produce("gone", b"0")
        for group, topic, offset in (("trimmed", "t", 0), ("kept", "t", 1), ("deleted", "gone", 0)):
            broker.skipped_copies.add(group, broker.topic(topic).partitions[0].uid, offset)
        await trim(client, 1)
        await client.call("DELETE", "/broker/topics/gone", ok=200)
        await client.node.idle_groups.sweep()
        assert [group for group, _ in broker.skipped_copies._ranges] == ["kept"]


async def test_the_record_of_redrives_outlives_its_queue(clocks):
    async def redriven():
        await client.call("PUT", QUEUE, {"dead_letter": "dead", "max_attempts": 1}, ok=200)
        return (await client.post(f"{QUEUE}/redrive"))["redriven"]

    async with running(topics__group_idle_ms=IDLE_MS) as client:
        await client.produce("t", b"0")
        assert await redriven() == 0
        await client.post(f"{QUEUE}/nack", {"receipts": await receipts(client)})
        assert await redriven() == 1
        clocks.pass_ms(IDLE_MS + 1)
        assert await swept(client) == ["g.redrive"]
        assert await redriven() == 0
        await client.call("DELETE", "/broker/groups/g", ok=200)
        assert await redriven() == 0


@pytest.mark.slow
async def test_sqs_queues_do_not_expire(clocks):
    async with running(topics__group_idle_ms=IDLE_MS) as client:
        sqs = Sqs(client)
        url = await sqs.create("jobs")
        await sqs.send(url, "done")
        await sqs.ok("DeleteMessage", url, ReceiptHandle=(await sqs.receive(url))[0]["ReceiptHandle"])
        clocks.pass_ms(IDLE_MS + 1)
        assert await swept(client) == ["sqs"]
        assert await sqs.bodies(url) == []


async def test_a_group_that_is_being_read_is_not_evicted(clocks):
    async with running(topics__max_groups=1) as client:
        await client.produce("t", b"0", b"1")
        await commit(client, "g")
        await trim(client, 1)
        await USES["partition"](client)
        await commit(client, "new", offset=1, ok=400)
        clocks.pass_ms(60_000)
        await commit(client, "new", offset=1)
        assert await groups(client) == ["new"]


async def test_a_group_with_a_pending_commit_is_not_evicted():
    async with running(topics__max_groups=2) as client:
        broker = client.node.broker
        await client.produce("t", b"0", b"1")
        await commit(client, "g", "old")
        await trim(client, 1)
        broker.proposer.propose(CommitOffsets((CommitOffset(broker.topic("t").topic_id, 0, "g", 1),)))
        await commit(client, "new", offset=1)
        assert await groups(client) == ["g", "new"]


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_groups_without_unread_records_are_evicted_first_and_each_is_reported(in_transaction, caplog):
    async def add(group, ok=200):
        body = {"topic": "live", "group": group, "partition": 0, "offset": 0}
        if in_transaction:
            await client.post("/broker/transaction", {"operations": [{"commit": body}]}, ok=ok)
        else:
            await client.post("/broker/commit", body, ok=ok)

    async with running(topics__max_groups=4) as client:
        for name in ("behind", "behind-elsewhere", "finished", "live"):
            await client.produce(name, b"0")
            await commit(client, name, topic=name)
            if name != "live":
                await client.post("/broker/delete-before", {"topic": name, "partition": 0, "before_offset": 1})
        await client.produce("behind", b"1", b"2")
        await client.produce("behind-elsewhere", b"1", partition=1)

        for group in "abc":
            await add(group)
        await add("d", ok=400)  # the others have no unread records either, but their last record is retained

        logged = [(record.group, record.unread_records) for record in caplog.records if "evicting" in record.message]
        assert logged == [("finished", 0), ("behind", 2), ("behind-elsewhere", 1)]
        assert await groups(client) == ["a", "b", "c", "live"]
        assert only(await scrape(client), "ayder_groups_evicted_total") == 3


async def test_the_activity_of_deleted_groups_is_forgotten(clocks):
    async with running() as client:
        await finish_a_job(client)
        await client.get("/broker/consume/t/g/0")
        await client.get("/broker/consume/t/unknown/0")
        await client.call("DELETE", "/broker/groups/g", ok=200)
        clocks.pass_ms(IDLE_MS)
        await client.node.idle_groups.sweep()
        activity = client.node.broker.group_activity
        assert not (activity._read_ms or activity._written_ms or activity._open_reads or activity._commits)
        assert not client.node.broker.state.groups._unshared


async def test_a_failure_for_one_group_does_not_keep_the_others(clocks, monkeypatch):
    async with running(topics__group_idle_ms=IDLE_MS) as client:
        failures = []
        monkeypatch.setattr(client.node.supervisor, "report", lambda *failure: failures.append(failure[:2]))
        monkeypatch.setattr(idle_groups, "is_redrive_queue", lambda _queue: 1 / 0)
        await finish_a_job(client)
        await commit(client, "idle")
        clocks.pass_ms(IDLE_MS + 1)
        assert await swept(client) == ["g"]
        assert failures == [("idle_groups", "g")]
