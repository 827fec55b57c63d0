"""What a copy says of its owners, what must be declared, and what is refused. ``test_model.py`` tries random chains."""

from __future__ import annotations

import json

import pytest
import trio

from ayder.streams.continuous.erasing import sweeper
from tests.http.handlers.queues.queue_requests import receipts, receive, send
from tests.streams.erased_keys import SETTINGS, frequent_polling  # noqa: F401 - a fixture
from tests.streams.erasing.chains import (
    begin,
    colliding_orders,
    dead_letters,
    declare,
    erase,
    expire,
    order,
    owners,
    pipeline,
    query,
    records_of,
    refused,
)
from tests.streams.stream_requests import put, suspended, table, until_read
from tests.support.erasure import erased, holding
from tests.support.in_process import running, scoped_tokens
from tests.support.sqs import Sqs, arn
from tests.support.three_nodes import three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow
SWEEP_INTERVAL_S = 1
BY_SHOP = {"topic": "by_shop", "kv": "by_shop", "partition_by": "shop"}
BY_USER = {"group_by": ["user"], "measures": [{"op": "sum", "field": "n"}]}


@pytest.fixture
async def client(tmp_path, monkeypatch):
    monkeypatch.setattr(sweeper, "SWEEP_INTERVAL_S", SWEEP_INTERVAL_S)
    async with running(scoped_tokens(team="admin:orders"), **SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await colliding_orders(client)
        yield client


def internal_keys(client):
    keys = [entry.key for entry in client.node.broker.state.kv.page(b"_", b"", 1000, 1 << 20).entries]
    return [key for key in keys if key.startswith((b"_link", b"_pipeline", b"_owner"))]


async def test_a_burst_of_erasures_beside_ten_queries_is_done_on_every_member(tmp_path):
    async with three_nodes(tmp_path, storage__preallocate_bytes=0) as cluster:
        leader = await cluster.settle()
        await leader.post("/broker/topics", {"name": "orders", "partitions": 1})
        await send(leader, *(order(user, user + 1, user) for user in range(22)), topic="orders")
        for number in range(3):
            await query(leader, f"s{number}", "orders", {"topic": f"s{number}", "kv": f"s{number}", "partition_by": "shop"})
            await query(leader, f"g{number}", "orders", {"topic": f"g{number}"}, aggregate=BY_USER, person=["user"])
            await query(leader, f"t{number}", "orders", {"kv": f"t{number}", "by_record_key": True})
        await query(leader, "changes", "orders", {"topic": "changes", "by_record_key": True})

        async def delete_account(user):
            await trio.sleep(user / 20)
            await send(leader, {"key": str(user), "value": "", "headers": {"ayder-tombstone": "1"}}, topic="orders")
            await erase(leader, user)

        async with trio.open_nursery() as nursery:
            for user in range(20):
                nursery.start_soon(delete_account, user)
        assert holding(tmp_path, *(f"person-{user}.".encode() for user in range(20))) == []
        for name in list(cluster.clients):
            await cluster.stop(name)
            await cluster.start(name)
        leader = await cluster.settle()
        assert await owners(leader, "s0") == [20, 21]
        await erase(leader, 20)
        assert list(await table(leader, "s1")) == ["22"]
        assert [record["key"] for record in await records_of(leader, "g2")] == ["user=21"]


async def test_no_two_copies_have_a_part_of_their_owners_in_common(client):
    await send(client, order(7, 2, 3), topic="orders")
    await query(client, "q", "orders", BY_SHOP)
    await query(client, "next", "by_shop", {"topic": "further"})
    headers = [record["headers"]["ayder-owner"] for topic in ("by_shop", "further") for record in await records_of(client, topic)]
    pieces = [header[at : at + 8] for header in headers for at in range(16, len(header), 8)]  # after the nonce
    assert len(pieces) == len(set(pieces)) == 8 * 4


async def test_a_producer_can_neither_borrow_an_owner_nor_hide_behind_one(client):
    await query(client, "q", "orders", BY_SHOP)
    [header] = [record["headers"] for record in await records_of(client, "by_shop") if record["key"] == "7"]
    await send(client, order(5, 0, 4, headers=header), topic="orders")
    await erase(client, 1)
    assert await owners(client, "orders") == [3, 5, 7]
    await erase(client, 5)
    assert await owners(client, "orders") == [3, 7]


async def test_a_plain_filter_adds_no_header(client):
    await query(client, "q", "orders", {"topic": "out"})
    assert [record.get("headers") for record in await records_of(client, "out")] == [None] * 3


async def test_a_copy_without_a_key_is_erased(client, tmp_path):
    await query(client, "q", "orders", {"topic": "out", "partition_by": "missing"})
    await erase(client, 7)
    assert await owners(client, "out") == [1, 3]
    assert holding(tmp_path, b"person-7.") == []


async def test_all_topics_takes_a_record_that_was_sent_to_an_output_and_spares_the_copy_with_the_same_key(client):
    await query(client, "q", "orders", BY_SHOP)
    await send(client, order(7, 9, 9), topic="by_shop")
    await erase(client, 7, topics="*")
    assert await owners(client, "by_shop") == [1, 3]


async def test_an_output_with_other_keys_cannot_be_named_without_its_source(client):
    await query(client, "q", "orders", BY_SHOP)
    assert "the topic 'orders'" in (await refused(client, 7, "by_shop"))["by_shop"]
    await erase(client, 7, "orders", "by_shop")
    assert await owners(client, "by_shop") == [1, 3]


async def test_filters_that_merge_two_topics_need_both_named(client):
    await send(client, order(7, 2, 5), topic="other")
    for topic in ("orders", "other"):
        await query(client, topic, topic, {"topic": "out"})
    assert "the topic 'other'" in (await refused(client, 7))["out"]
    await erase(client, 7, "orders", "other")
    assert await owners(client, "out") == [1, 3]


async def test_a_dead_letter_belongs_to_its_key_in_its_own_topic_and_in_that_of_the_letters(client):
    await send(client, order(1, 7, 0), order(7, 2, 1), topic="other")
    for topic in ("orders", "other"):
        await dead_letters(client, topic, "dead")
    await expire(client, "orders")
    await erase(client, 7)
    assert await owners(client, "dead") == [1, 1, 3, 7]
    await erase(client, 1, "dead")
    assert await owners(client, "dead") == [3, 7]


async def test_a_dead_letter_that_is_moved_to_another_queue_keeps_its_owner(client):
    sqs = Sqs(client)
    await sqs.create("dead")
    await sqs.create("other")
    await sqs.create("q", RedrivePolicy=json.dumps({"deadLetterTargetArn": arn("dead"), "maxReceiveCount": 1}))
    await send(client, order(7, 1, 0), topic="q")
    await send(client, order(7, 2, 1), topic="other")
    await client.post("/broker/queue/q/sqs/nack", receipts(await receive(client, "", "/broker/queue/q/sqs")))
    await sqs.ok("StartMessageMoveTask", SourceArn=arn("dead"), DestinationArn=arn("other"))
    await until(lambda: sum(partition.next_offset for partition in client.node.broker.topic("other").partitions) == 2)
    await erase(client, 7, "q")
    assert [json.loads(record["value"])["shop"] for record in await records_of(client, "other")] == [2]
    await erase(client, 7, "other")
    assert await owners(client, "other") == []


async def test_an_undeclared_group_is_named_from_the_start_and_stops_an_erasure(client):
    await query(client, "q", "orders", {"topic": "spent", "kv": "spent"}, aggregate=BY_USER)
    assert (await client.get("/streams/q"))["undeclared"] == ["spent", "kv.spent"]
    assert len((await client.get("/broker/erase/outputs"))["outputs"]) == 2
    assert "`ayder erase --declare spent --person FIELD`" in (await refused(client, 7))["spent"]
    hidden = await client.holding("team").post("/broker/erase", {"keys": ["7"], "topics": ["orders"]}, ok=409)
    assert "spent" not in json.dumps([hidden, await client.holding("team").get("/broker/erase/outputs")])
    assert await owners(client, "orders") == [1, 3, 7]

    await declare(client, ["n"], topic="spent", ok=400)
    await declare(client, ["user"], topic="spent")
    status = await client.get("/streams/q")
    assert (status["person"], status.get("undeclared")) == (["user"], None)
    await erase(client, 7)
    assert sorted(await table(client, "spent")) == ["user=1", "user=3"]


async def test_a_partial_erasure_takes_the_rest_and_is_never_done(client):
    await query(client, "q", "orders", {"kv": "spent"}, aggregate=BY_USER)
    await query(client, "copy", "orders", BY_SHOP)
    status = await client.post("/broker/erase", {"keys": ["7"], "topics": ["orders"], "partial": True})
    await until(lambda: client.node.broker.erased.done_index >= status["id"])
    status = await client.get(f"/broker/erase/{status['id']}")
    assert (status["members"], status["done"]) == ({"node-1": True}, False)
    assert "the table 'spent'" in status["incomplete"]
    assert await owners(client, "by_shop") == [1, 3]
    assert "user=7" in await table(client, "spent")

    await declare(client, ["user"], table="spent")
    await erase(client, 7)
    assert "user=7" not in await table(client, "spent")


async def test_a_query_that_does_not_group_takes_no_fields(client):
    await put(client, "q", {"source": {"topic": "orders"}, "into": BY_SHOP, "person": ["shop"]}, ok=400)
    await client.get("/broker/topics/by_shop", ok=404)


async def test_two_queries_with_one_table_keep_their_own_declarations(client):
    await query(client, "users", "orders", {"kv": "g"}, aggregate=BY_USER, person=["user"])
    await query(client, "shops", "orders", {"kv": "g"}, aggregate={"group_by": ["shop"]}, person=[])
    await erase(client, 7)
    assert sorted(await table(client, "g")) == ["shop=2", "shop=7", "user=1", "user=3"]


async def test_a_deleted_query_s_row_loses_one_person_after_another(client):
    aggregate = {"group_by": ["shop"], "measures": [{"op": "list", "field": "user"}]}
    await query(client, "q", "orders", {"kv": "g"}, aggregate=aggregate, person=["user"])
    await client.call("DELETE", "/streams/q", ok=200)
    for user in (7, 3):
        await erase(client, user)
    assert {key: row["list_user"] for key, row in (await table(client, "g")).items()} == {"shop=2": [], "shop=7": [1]}


@pytest.mark.parametrize("into", [{"by_record_key": True}, {"partition_by": "user"}])
async def test_a_row_that_a_user_wrote_after_the_query_was_deleted_is_theirs(client, into):
    await query(client, "q", "orders", {"kv": "latest", **into})
    await client.call("DELETE", "/streams/q", ok=200)
    await client.post("/kv/latest/1", {"note": "mine"})
    await erase(client, 1)
    await erase(client, 7)
    assert sorted(await table(client, "latest")) == ["1", "3"]


async def test_an_erasure_does_not_wait_for_a_query_that_only_keeps_a_table(client):
    await query(client, "q", "orders", {"kv": "latest", "by_record_key": True})
    async with suspended(client):
        await send(client, {"key": "7", "value": "", "headers": {"ayder-tombstone": "1"}}, topic="orders")
        status = await begin(client, 7)
    await erased(client, status["id"])
    assert sorted(await table(client, "latest")) == ["1", "3"]


async def test_a_join_forgets_a_waiting_copy_of_the_person(client):
    await query(client, "q", "orders", {"topic": "by_shop", "partition_by": "shop"})
    await client.post("/broker/topics", {"name": "notes", "partitions": 1})
    sides = {"left": {"topic": "by_shop"}, "right": {"topic": "notes"}, "on": {"left_key": "n", "right_key": "n"}}
    await put(client, "j", {**sides, "window": {"size_ms": 60_000}, "idle_ms": 0, "into": {"topic": "out"}})
    await until_read(client, "j")
    await erase(client, 7, topics="*")
    await send(client, *(order(9, 9, number) for number in range(3)), topic="notes")
    await until_read(client, "j")
    assert sorted(json.loads(record["value"])["key"] for record in await records_of(client, "out")) == ["0", "2"]


async def test_a_pipeline_that_looks_up_a_topic_stops_only_the_erasures_of_that(client):
    await send(client, order(7, 0, 9), topic="profiles")
    await pipeline(client, "orders", "out", checks=["orders", "profiles"])
    await erase(client, 3)
    assert list(await refused(client, 7, "profiles")) == ["out"]
    await declare(client, ["_key"], topic="out")
    await erase(client, 7, "profiles")
    assert await owners(client, "out") == [1]


async def test_a_pipeline_s_column_counts_from_its_declaration(client):
    await send(client, order(2, 0, 9), topic="shops")
    await pipeline(client, "orders", "out", checks=["orders", "shops"])
    await pipeline(client, "orders", "out", checks=["orders", "shops"], described='tombstones=skipped&owners=1&person=["shop"]')
    assert list(await refused(client, 2, "shops")) == ["out"]
    await expire(client, "out", keep=3)
    await erase(client, 2, "shops")
    assert await owners(client, "out") == [1]


@pytest.mark.parametrize("into", [{}, {"partition_by": "shop"}])
async def test_a_pipeline_that_was_declared_from_its_start_stays_so_when_its_rows_are_copied(client, into):
    await send(client, order(2, 0, 9), topic="shops")
    await pipeline(client, "orders", "out", checks=["orders", "shops"], described='tombstones=skipped&owners=1&person=["shop"]')
    await query(client, "q", "out", {"topic": "copy", **into})
    assert (await client.get("/broker/erase/outputs"))["outputs"] == []
    await erase(client, 2, "shops")


async def test_the_advice_for_looked_up_data_covers_a_column_that_is_not_the_key(client):
    await send(client, order(2, 0, 9), topic="shops")
    await pipeline(client, "orders", "out", checks=["orders", "shops"])
    assert "--person COLUMN" in (await refused(client, 2, "shops"))["out"]


async def test_the_rows_of_an_old_pipeline_behind_other_keys_stop_an_erasure_until_their_copies_expire(client):
    await query(client, "q", "orders", {"topic": "by_shop", "partition_by": "shop"})
    await pipeline(client, "orders", "plain", described="tombstones=skipped")
    await pipeline(client, "by_shop", "out", described="tombstones=skipped")
    await query(client, "next", "out", {"topic": "further"})
    assert list(await refused(client, 7)) == ["out"]

    await pipeline(client, "by_shop", "out")
    await until_read(client, "next")
    await expire(client, "out", keep=3)
    await trio.sleep(2 * SWEEP_INTERVAL_S)
    await pipeline(client, "by_shop", "out")
    await until_read(client, "next")
    assert list(await refused(client, 7)) == ["out"]
    for partition in (await client.get("/broker/topics/further"))["partitions"]:
        body = {"topic": "further", "partition": partition["partition"], "before_offset": partition["high_watermark"] * 2 // 3}
        await client.post("/broker/delete-before", body)
    await erase(client, 7)
    assert await owners(client, "further") == await owners(client, "plain") == [1, 3]


async def test_a_pipeline_s_row_is_refused_if_its_record_is_gone(client):
    row = {"topic": "orders", "value": "{}", "headers": {"sql-source": "orders 0 0"}}
    commit = {"topic": "orders", "group": "g", "partition": 0, "offset": 2}
    await expire(client, "orders", keep=1)
    body = {"operations": [{"produce": row}, {"commit": commit}], "pipeline": {"records": 1, "dead_letters": 1}}
    assert (await client.post("/broker/transaction", body, ok=409))["error"] == "condition_failed"


async def test_a_rocket_topic_is_erased_in_memory(client):
    await client.post("/broker/topics", {"name": "fast", "partitions": 1, "storage": "rocket"})
    await send(client, order(7, 1, 0), order(1, 1, 1), topic="fast")
    for user in (7, 3):
        await client.post(f"/broker/topics/fast/produce?key={user}", {"user": user})
    await erase(client, 7, "fast")
    assert await owners(client, "fast") == [1, 3]
    await expire(client, "fast")
    assert [partition.retained_bytes for partition in client.node.rocket.partitions()] == [0]


async def test_links_and_owners_are_deleted_with_the_last_output_that_they_lead_to(client):
    await query(client, "q", "orders", {"topic": "middle", "kv": "t", "partition_by": "shop"})
    await pipeline(client, "middle", "out")
    for path in ("/streams/q", "/broker/topics/middle"):
        await client.call("DELETE", path, ok=200)
    await trio.sleep(3 * SWEEP_INTERVAL_S)
    await erase(client, 7)
    assert await owners(client, "out") == [1, 3]

    for path in ("/broker/topics/out", "/kv/t/2", "/kv/t/7"):
        await client.call("DELETE", path, ok=200)
    await trio.sleep(7 * SWEEP_INTERVAL_S)
    assert internal_keys(client) == []
