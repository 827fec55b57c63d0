"""An output may also hold other people's data: the rows of another source, or an aggregate over many people."""

from __future__ import annotations

import json

import pytest

from tests.http.handlers.queues.queue_requests import send
from tests.streams.erased_keys import SETTINGS, frequent_polling  # noqa: F401 - a fixture
from tests.streams.erasing.chains import begin, contents, dead_letters, erase, order, owners, pipeline, query, records_of
from tests.streams.stream_requests import table
from tests.support.erasure import holding
from tests.support.in_process import running

pytestmark = pytest.mark.slow


@pytest.fixture
async def client(tmp_path):
    async with running(**SETTINGS, storage__data_dir=str(tmp_path)) as client:
        for topic in ("orders", "other", "out"):
            await client.post("/broker/topics", {"name": topic, "partitions": 1})
        await send(client, order(1, 2, 0), order(7, 2, 1), topic="orders")
        yield client


async def drop_first_record(client, topic):
    await client.post("/broker/delete-before", {"topic": topic, "partition": 0, "before_offset": 1})


async def test_a_dead_letter_is_told_from_an_equal_one_of_another_topic_even_after_retention(client):
    await send(client, order(1, 2, 0), order(7, 2, 1), topic="other")
    for topic in ("orders", "other"):
        await dead_letters(client, topic, "out")
    await drop_first_record(client, "orders")
    await erase(client, 1)
    await erase(client, 7)
    assert [record["headers"]["ayder-dead-topic"] for record in await records_of(client, "out")] == ["other", "other"]


@pytest.mark.parametrize("keys", [{}, {"partition_by": "user"}, {"partition_by": ["user", "shop"]}])
async def test_the_rows_of_another_source_stay_unless_it_is_erased_too(client, keys):
    await send(client, order(7, 2, 5), topic="other")
    for topic in ("orders", "other"):
        await query(client, topic, topic, {"topic": "out", **keys})
    await erase(client, 7)
    assert [json.loads(record["value"])["n"] for record in await records_of(client, "out")] == [0, 5]
    await erase(client, 7, "orders", "other")
    assert await owners(client, "out") == [1]


async def test_an_output_is_erased_by_key_if_no_other_source_has_given_it_the_key(client):
    await send(client, order(3, 2, 5), topic="other")
    await send(client, order(7, 2, 6), topic="out")
    for topic in ("orders", "other"):
        await query(client, topic, topic, {"topic": "out"})
    await erase(client, 7)
    for topic in ("orders", "other"):
        await drop_first_record(client, topic)
    await send(client, order(4, 2, 7), topic="orders")
    await query(client, "orders", "orders", {"topic": "out"})
    await erase(client, 4)
    assert await owners(client, "out") == [1, 3]
    assert [erasure.copies for erasure in client.node.broker.state.erasures.known] == [{}, {}]


@pytest.mark.parametrize("writer", ["groups", "pipeline"])
async def test_rows_that_either_source_may_have_written_are_kept_and_reported(client, writer):
    await send(client, order(7, 2, 1), topic="other")
    for topic in ("orders", "other"):
        if writer == "groups":
            await query(client, topic, topic, {"topic": "out"}, aggregate={"group_by": ["user"]})
        else:
            await pipeline(client, topic, "out")
    assert "cannot be told" in (await begin(client, 7))["incomplete"]
    assert len(await records_of(client, "out")) == 3


async def test_a_row_that_another_source_may_have_written_to_a_deleted_query_s_table_is_kept_and_reported(client):
    aggregate = {"group_by": ["shop"], "measures": [{"op": "last", "field": "user"}]}
    await query(client, "first", "orders", {"kv": "g"}, aggregate=aggregate)
    await client.call("DELETE", "/streams/first", ok=200)
    await send(client, order(7, 2, 5), topic="other")
    await query(client, "second", "other", {"kv": "g"}, aggregate=aggregate)
    assert "cannot be told" in (await begin(client, 7))["incomplete"]
    assert (await table(client, "g"))["shop=2"]["last_user"] == 7


@pytest.mark.parametrize("topics", ["*", ["visits"]])
@pytest.mark.parametrize(("ann", "bob"), [("ann@x.org", "bob@x.org"), (7001001, 8002002)])
async def test_no_measure_keeps_the_key(client, tmp_path, topics, ann, bob):
    visits = [(ann, 1), (bob, 1), (bob, 2)]
    values = [{"key": str(user), "value": json.dumps({"user": user, "shop": shop})} for user, shop in visits]
    await client.post("/broker/topics", {"name": "visits", "partitions": 1})
    await send(client, *values, topic="visits")
    measures = [{"op": op, "field": "user"} for op in ("list", "first", "min", "max")]
    await query(client, "g", "visits", {"kv": "g", "topic": "g"}, aggregate={"group_by": ["shop"], "measures": measures})
    await query(client, "h", "g", {"kv": "h", "partition_by": "group.shop"})
    await erase(client, ann, topics=topics)

    assert [row for row in await contents(client, ["g"], ["g", "h"]) if str(ann) in row[2]] == []
    assert holding(tmp_path, str(ann).encode()) == []
    row = (await table(client, "g"))["shop=1"]
    assert (row["count"], row["list_user"], row["first_user"], row["max_user"]) == (2, [bob], None, bob)
    assert list(await table(client, "h")) == ["2"]


async def test_a_measure_that_shows_the_key_holds_it_for_the_next_query(client):
    await send(client, order(7, 3, 2), order(1, 3, 3), topic="orders")
    measures = [{"op": op, "field": "user"} for op in ("first", "last")]
    await query(client, "g", "orders", {"topic": "g"}, aggregate={"group_by": ["shop"], "measures": measures})
    await query(client, "copy", "g", {"topic": "copy"})
    aggregate = {"group_by": ["first_user"], "measures": [{"op": "max", "field": "count"}]}
    await query(client, "h", "copy", {"kv": "h"}, aggregate=aggregate)
    await erase(client, 7)
    assert list(await table(client, "h")) == ["first_user=1"]


async def test_a_measure_that_may_equal_the_key_by_chance_is_kept_and_reported(client):
    await send(client, {"value": '{"amount":7}'}, topic="other")
    await query(client, "g", "other", {"topic": "out"}, aggregate={"measures": [{"op": "max", "field": "amount"}]})
    assert "cannot be told" in (await begin(client, 7, "other"))["incomplete"]
    assert len(await records_of(client, "out")) == 1


async def test_a_group_by_another_identifier_goes_when_that_is_erased_too(client):
    await query(client, "e", "orders", {"topic": "out", "partition_by": "owner"})
    await query(client, "g", "out", {"kv": "g"}, aggregate={"group_by": ["owner"], "measures": [{"op": "last", "field": "user"}]})
    await erase(client, 7)
    assert (await table(client, "g"))["owner=person-7."]["last_user"] is None
    await erase(client, "person-7.", "out")
    assert list(await table(client, "g")) == ["owner=person-1."]
