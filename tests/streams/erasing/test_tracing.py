"""An erasure finds the copies that have other keys, and says so where it cannot. ``test_model.py`` tries random chains."""

from __future__ import annotations

import pytest
import trio

from ayder.broker.reading import bounded_search
from ayder.streams.continuous.link_sweeper import SWEEP_INTERVAL_S
from ayder.streams.erasing.tracing import Tracer
from tests.http.handlers.queues.queue_requests import send
from tests.streams.erased_keys import SETTINGS, frequent_polling  # noqa: F401 - a fixture
from tests.streams.erasing.chains import begin, colliding_orders, erase, order, owners, pipeline, query
from tests.streams.stream_requests import table, until_read
from tests.support.erasure import holding
from tests.support.in_process import running, scoped_tokens
from tests.support.three_nodes import three_nodes

pytestmark = pytest.mark.slow
BY_SHOP = {"topic": "by_shop", "kv": "by_shop", "partition_by": "shop"}


@pytest.fixture
async def client(tmp_path):
    async with running(scoped_tokens(team="admin:orders"), **SETTINGS, storage__data_dir=str(tmp_path)) as client:
        await colliding_orders(client)
        yield client


async def drop_first_record(client):
    await client.post("/broker/delete-before", {"topic": "orders", "partition": 0, "before_offset": 1})


def internal_keys(client):
    keys = [entry.key for entry in client.node.broker.state.kv.page(b"_", b"", 1000, 1 << 20).entries]
    return [key for key in keys if key.startswith((b"_link", b"_pipeline", b"_erasure"))]


async def test_copies_with_other_keys_stay_erased_on_every_member_and_after_a_restart(tmp_path):
    async with three_nodes(tmp_path, storage__preallocate_bytes=0) as cluster:
        leader = await cluster.settle()
        await colliding_orders(leader)
        await query(leader, "q", "orders", BY_SHOP)
        await erase(leader, 7)
        assert holding(tmp_path, b"person-7.") == []
        for name in list(cluster.clients):
            await cluster.stop(name)
            await cluster.start(name)
        leader = await cluster.settle()
        assert await owners(leader, "by_shop") == [1, 3]
        assert len({client.node.broker.state.erasures.known[-1].copies.__repr__() for client in cluster.clients.values()}) == 1


async def test_a_query_writes_no_copy_between_the_search_and_the_erasure(client, monkeypatch):
    await query(client, "q", "orders", BY_SHOP)
    trace = Tracer.trace

    async def trace_and_then_produce(*arguments):
        findings = await trace(*arguments)
        await send(client, order(7, 5, 3), order(4, 5, 4), topic="orders")
        await trio.sleep(2)
        return findings

    monkeypatch.setattr(Tracer, "trace", trace_and_then_produce)
    await erase(client, 7)
    await until_read(client, "q")
    assert await owners(client, "by_shop") == [1, 3, 4]


async def test_a_field_that_mirrors_the_key_needs_neither_old_records_nor_a_new_command(client):
    await query(client, "q", "orders", {"topic": "by_user", "kv": "by_user", "partition_by": "user"})
    await drop_first_record(client)
    await erase(client, 1)
    assert await owners(client, "by_user") == [3, 7]
    assert sorted(await table(client, "by_user")) == ["3", "7"]
    assert client.node.broker.state.erasures.known[-1].copies == {}


async def test_a_query_remembers_which_field_mirrored_the_key_of_a_deleted_topic(client):
    await query(client, "by_user", "orders", {"kv": "by_user", "partition_by": "user"})
    await query(client, "by_shop", "orders", {"kv": "by_shop", "partition_by": "shop"})
    for path in ("/streams/by_user", "/broker/topics/orders"):
        await client.call("DELETE", path, ok=200)
    await trio.sleep(3 * SWEEP_INTERVAL_S)
    assert "remain in the table 'by_shop', as" in (await begin(client, 7))["incomplete"]
    assert sorted(await table(client, "by_user")) == ["1", "3"]
    assert sorted(await table(client, "by_shop")) == ["2", "7"]

    named = {"keys": ["7"], "topics": ["orders"], "stored": [{"namespace": "by_shop", "key": "2"}]}
    assert "incomplete" not in await client.post("/broker/erase", named)


async def test_an_erasure_is_incomplete_for_as_long_as_it_cannot_check_an_output(client):
    await query(client, "q", "orders", BY_SHOP)
    await query(client, "next", "by_shop", {"topic": "further"})
    await drop_first_record(client)
    status = await begin(client, 7)
    assert "the topic 'by_shop', as its rows have other keys, and some of their records have been deleted" in status["incomplete"]
    assert "the table 'by_shop'" in status["incomplete"]
    assert await owners(client, "further") == [1, 3]  # what could be found is erased

    await trio.sleep(30)
    later = await client.holding("team").get(f"/broker/erase/{status['id']}")
    assert (later["members"], later["done"]) == ({"node-1": True}, False)
    assert "by_shop" not in later["incomplete"]

    for path in ("/streams/q", "/broker/topics/by_shop", "/kv/by_shop/2", "/kv/by_shop/7"):
        await client.call("DELETE", path, ok=200)
    assert "'further'" in (await begin(client, 7))["incomplete"]
    await client.call("DELETE", "/broker/topics/further", ok=200)
    await erase(client, 7)


async def test_a_repeated_erasure_remembers_what_the_first_could_not_check(client, monkeypatch):
    await query(client, "q", "orders", {"topic": "by_shop", "partition_by": "shop"})
    with monkeypatch.context() as patched:
        patched.setattr(bounded_search, "MAX_RECORDS", 0)
        assert "too many to search" in (await begin(client, 7))["incomplete"]
    assert "too many to search" in (await begin(client, 7))["incomplete"]
    assert "incomplete" not in await begin(client, 3)


async def test_a_copy_without_a_key_is_reported(client):
    await query(client, "q", "orders", {"topic": "out", "partition_by": "missing"})
    assert "cannot be told" in (await begin(client, 7))["incomplete"]


async def test_the_rows_of_a_pipeline_that_does_not_describe_itself_are_unchecked_unless_their_topic_is_named(client):
    await pipeline(client, "orders", "out", described="")
    assert "a pipeline of an earlier release" in (await begin(client, 7))["incomplete"]
    assert await owners(client, "out") == [1, 3, 7]
    await erase(client, 7, "orders", "out")
    assert await owners(client, "out") == [1, 3]


async def test_a_pipeline_that_joins_a_topic_is_unchecked_unless_its_source_is_erased_too(client):
    await send(client, order(7, 0, 9), topic="profiles")
    await pipeline(client, "orders", "out", checks=["orders", "profiles"])
    assert "incomplete" not in await begin(client, 3, "profiles")
    assert "joined the erased data" in (await begin(client, 7, "profiles"))["incomplete"]
    await erase(client, 7, "orders", "profiles")


async def test_a_pipeline_behind_new_keys_spares_the_rows_that_it_cannot_tell_apart(client):
    await send(client, order(4, 2, 1), topic="orders")  # the shop and the time of user 7's order
    await query(client, "q", "orders", {"topic": "by_shop", "partition_by": "shop"})
    await pipeline(client, "by_shop", "out")
    assert "the topic 'out', as some of its rows cannot be told" in (await begin(client, 7))["incomplete"]
    assert await owners(client, "out") == [1, 3, 4, 7]


async def test_a_topic_with_both_kinds_of_key_is_not_erased_by_key(client):
    await query(client, "plain", "orders", {"topic": "out"})
    await query(client, "by_shop", "orders", {"topic": "out", "partition_by": "shop"})
    await erase(client, 7)
    assert await owners(client, "out") == [1, 1, 3, 3]


async def test_all_topics_means_a_topic_with_new_keys_only_for_the_copies(client):
    await query(client, "q", "orders", BY_SHOP)
    await query(client, "next", "by_shop", {"topic": "further"})
    status = await client.post("/broker/erase", {"keys": ["7"], "topics": "*"})
    assert [warning.split("'")[1] for warning in status["warnings"]] == ["by_shop", "further"]
    assert await owners(client, "further") == [1, 3]
    await erase(client, 7, "by_shop")
    assert await owners(client, "further") == [3]


async def test_a_row_that_a_user_wrote_after_the_query_was_deleted_is_theirs(client):
    await query(client, "q", "orders", {"kv": "latest", "by_record_key": True})
    await client.call("DELETE", "/streams/q", ok=200)
    await client.post("/kv/latest/1", {"note": "mine"})
    await erase(client, 1)
    await erase(client, 7)
    assert sorted(await table(client, "latest")) == ["1", "3"]


async def test_links_and_marks_are_deleted_with_the_last_output_that_they_lead_to(client):
    await query(client, "q", "orders", {"topic": "middle"})
    await pipeline(client, "middle", "out")
    for path in ("/streams/q", "/broker/topics/middle"):
        await client.call("DELETE", path, ok=200)
    await trio.sleep(3 * SWEEP_INTERVAL_S)
    assert len(internal_keys(client)) == 2
    await erase(client, 7)
    assert await owners(client, "out") == [1, 3]

    await client.call("DELETE", "/broker/topics/out", ok=200)
    await trio.sleep(5 * SWEEP_INTERVAL_S)
    assert internal_keys(client) == []
