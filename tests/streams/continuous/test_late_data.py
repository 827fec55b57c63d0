"""``into.late``, and what the status and the metrics say about late records, on a node."""

import pytest

from tests.streams.erased_keys import frequent_polling  # noqa: F401  (a fixture)
from tests.streams.latest_tables import record, send
from tests.streams.stream_requests import COUNT, JOIN, produce, put, records, suspended, table, until_read
from tests.support.in_process import running
from tests.support.lives import node_on_disk
from tests.support.three_nodes import change_leader, three_nodes

FUTURE_MS = 4_000_000_000_000
PLAIN = COUNT | {"idle_ms": 0}
KEEPS_LATE = PLAIN | {"into": COUNT["into"] | {"late": "late"}}
HOPPING = {"type": "hopping", "size_ms": 200, "slide_ms": 100, "time_field": "at"}
ONE_PARTITION = {"topics__default_partitions": 1}


def clicks(*times):
    return [{"user": "ann", "at": at} for at in times]


async def copies(client):
    return (await client.get("/broker/topics/late/records"))["messages"]


def counts_by_window(rows):
    return [(row["window"]["start_ms"], row["count"]) for row in rows]


async def test_a_copy_has_the_key_headers_timestamp_and_position_of_its_record():
    headers = {"device": "7", "ayder-late-offset": "99"}
    async with running(**ONE_PARTITION) as client:
        await produce(client, "clicks", *clicks(50, 250))
        await send(client, record(b"ann", b'{"at": 60}', headers=headers, timestamp_ms=5), topic="clicks")
        await put(client, "q", KEEPS_LATE)
        status = await until_read(client, "q")
        [copy] = await copies(client)
        assert (copy["key"], copy["value"], copy["timestamp_ms"]) == ("ann", '{"at": 60}', 5)
        del copy["headers"]["ayder-first-written"], copy["headers"]["ayder-owner"]
        assert copy["headers"] == {
            "device": "7",
            "ayder-late-topic": "clicks",
            "ayder-late-partition": "0",
            "ayder-late-offset": "2",
            "ayder-late-watermark": "250",
        }
        assert (status["late"], status["rows_out"]) == (1, 1)
        assert "1 late record was dropped (copied to 'late'), first at offset 2 of partition 0" in status["warnings"][0]


@pytest.mark.parametrize("definition", [PLAIN, KEEPS_LATE], ids=["plain", "keeps late"])
async def test_the_advice_to_recreate_a_query_with_a_late_topic_asks_for_a_new_one(definition):
    async with running(**ONE_PARTITION) as client:
        await produce(client, "clicks", *clicks(50, 250, 60))
        await put(client, "q", definition)
        [warning] = (await until_read(client, "q"))["warnings"]
        assert ("choose a new late topic" in warning) == (definition is KEEPS_LATE)


async def test_the_status_says_if_its_reasons_cover_only_some_of_the_late_records():
    async with running(**ONE_PARTITION) as client:
        await produce(client, "clicks", *clicks(250, 50, 60))
        await put(client, "q", PLAIN)
        assert len((await until_read(client, "q"))["warnings"]) == 1
        async with suspended(client):
            await produce(client, "clicks", *clicks(70))
        _reason, note = (await until_read(client, "q"))["warnings"]
        assert "only the time since the query last started, and so 1 of its 3 late records" in note


async def test_a_record_with_several_late_elements_is_copied_once():
    window = COUNT["window"] | {"time_field": "items.at"}
    async with running(**ONE_PARTITION) as client:
        await produce(client, "clicks", {"items": [{"at": 250}]}, {"items": [{"at": 1}, {"at": 260}, {"at": 2}]})
        await put(client, "q", KEEPS_LATE | {"aggregate": {"each": "items"}, "window": window})
        assert (await until_read(client, "q"))["late"] == 2
        assert len(await copies(client)) == 1


async def test_a_join_copies_the_late_records_of_both_sides():
    async with running(**ONE_PARTITION) as client:
        for topic in ("l", "r"):
            await produce(client, topic, {"k": 1, "at": 1000})
        await put(client, "q", JOIN | {"idle_ms": 0, "into": {"topic": "joined", "late": "late"}})
        await until_read(client, "q")
        for topic in ("l", "r"):
            await produce(client, topic, {"k": 1, "at": 1})
        await until_read(client, "q")
        assert sorted(copy["headers"]["ayder-late-topic"] for copy in await copies(client)) == ["l", "r"]


async def test_a_copy_is_decoded_like_its_original_whatever_the_late_topics_schema():
    schema = {"type": "record", "name": "Click", "fields": [{"name": "at", "type": "long"}]}
    other = {"type": "record", "name": "Other", "fields": [{"name": "text", "type": "string"}]}
    async with running(**ONE_PARTITION) as client:
        await client.call("PUT", "/schemas/click", {"type": "avro", "schema": schema}, ok=200)
        await client.call("PUT", "/schemas/other", {"type": "avro", "schema": other}, ok=200)
        await client.post("/broker/topics", {"name": "clicks", "schema": {"name": "click", "encoding": "binary"}})
        await client.post("/broker/topics", {"name": "strict", "schema": {"name": "other"}})
        await send(client, record(b"", b"\xf4\x03"), record(b"", b"\x02"), topic="clicks")  # 250 and 1
        for late in ("late", "strict"):
            await put(client, late, PLAIN | {"into": {"kv": "counts", "late": late}})
            assert (await until_read(client, late))["state"] == "running"
        assert (await client.post("/broker/query", {"query": "late"}))["rows"] == [{"at": 1}]


async def test_a_partly_late_record_is_counted_apart_and_copied():
    async with running(**ONE_PARTITION) as client:
        await produce(client, "clicks", *clicks(110, 210, 120, 10))
        body = KEEPS_LATE | {"window": HOPPING}
        assert (await put(client, "q", body, query="?dry_run=1"))["partly_late"] == 1
        await put(client, "q", body)
        status = await until_read(client, "q")
        assert (status["late"], status["partly_late"]) == (1, 1)
        assert await records(client, "late") == clicks(120, 10)

        metrics = (await client.call("GET", "/metrics")).body.decode()
        for series in ("lag_records{%s} 0.0", "late_records_total{%s} 1.0", "partly_late_records_total{%s} 1.0"):
            assert "ayder_stream_" + series % 'stream="q"' in metrics

        one_off = {"source": {"topic": "clicks"}, "window": HOPPING | {"allowed_lateness_ms": 0}}
        assert "1 records missed some of their windows" in (await client.post("/broker/query", one_off))["warnings"][1]


async def test_the_lag_metric_names_a_paused_query_until_it_is_deleted():
    async with running(**ONE_PARTITION) as client:
        await produce(client, "clicks", *clicks(1))
        await put(client, "q", PLAIN)
        await until_read(client, "q")
        await client.post("/streams/q/pause")
        await produce(client, "clicks", *clicks(2, 3))
        assert b'ayder_stream_lag_records{stream="q"} 2.0' in (await client.call("GET", "/metrics")).body
        await client.call("DELETE", "/streams/q", ok=200)
        assert b'stream="q"' not in (await client.call("GET", "/metrics")).body


async def test_the_status_says_when_only_future_times_arrive_also_after_a_restart():
    async with running(**ONE_PARTITION) as client:
        await produce(client, "clicks", *clicks(FUTURE_MS, FUTURE_MS + 1000))
        await put(client, "q", PLAIN)
        status = await until_read(client, "q")
        assert status["watermark_ms"] is None
        assert "the record at offset 1 of partition 0" in status["waits_for"]
        assert len(await table(client, "counts")) == 2
        async with suspended(client):
            pass
        await until_read(client, "q", lambda status: "times are in the future" in (status["waits_for"] or ""))


async def test_erasure_covers_the_late_topic(tmp_path):
    async with node_on_disk(tmp_path, **ONE_PARTITION) as client:
        await send(
            client, *[record(key, b'{"at":%d}' % at) for key, at in [(b"x", 250), (b"ann", 1), (b"bob", 2)]], topic="clicks"
        )
        await put(client, "q", KEEPS_LATE | {"person": []})
        await until_read(client, "q")
        await client.post("/broker/erase", {"keys": ["ann"], "topics": ["clicks"]})
        assert await records(client, "late") == [{"at": 2}]


async def test_a_late_topic_cannot_close_a_loop():
    async with running(**ONE_PARTITION) as client:
        for topic in ("clicks", "late"):
            await produce(client, topic, *clicks(1))
        back = {"source": {"topic": "late"}, "into": {"topic": "clicks"}}
        await put(client, "back", back)
        assert "into.late: would close a loop" in (await put(client, "q", KEEPS_LATE, ok=400))["message"]
        await client.call("DELETE", "/streams/back", ok=200)
        await put(client, "q", KEEPS_LATE)
        assert "would close a loop" in (await put(client, "back", back, ok=400))["message"]


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("into.late", PLAIN | {"into": {"topic": "out", "late": "clicks"}}),
        ("into.late", PLAIN | {"into": {"topic": "out", "late": "out"}}),
        ("into.late", JOIN | {"into": {"topic": "out", "late": "r"}}),
        ("into.late", {"source": {"topic": "clicks"}, "into": {"topic": "out", "late": "late"}}),
        ("max_ahead_ms", PLAIN | {"window": {"type": "all", "time_field": "at"}, "max_ahead_ms": 0}),
        ("max_ahead_ms", PLAIN | {"max_ahead_ms": -1}),
        ("future_times", {"source": {"topic": "clicks"}, "into": {"topic": "out"}, "future_times": True}),
        ("rocket", PLAIN | {"into": {"topic": "out", "late": "fast"}}),
    ],
)
async def test_a_misplaced_option_is_refused_and_changes_nothing(path, body):
    async with running() as client:
        await produce(client, "clicks", *clicks(1))
        await client.post("/broker/topics", {"name": "fast", "storage": "rocket"})
        assert path in (await put(client, "q", body, ok=400))["message"]
        assert client.node.broker.state.catalogue.by_name.keys() == {"clicks", "fast"}


async def test_a_query_fails_if_its_late_topic_is_deleted():
    async with running(**ONE_PARTITION) as client:
        await produce(client, "clicks", *clicks(250))
        await put(client, "q", KEEPS_LATE)
        await until_read(client, "q")
        await client.call("DELETE", "/broker/topics/late", ok=200)
        status = await until_read(client, "q", lambda status: status["state"] == "failed")
        assert status["reason"] == "the topic for late records was deleted"


@pytest.mark.parametrize(("dates", "advises_unit"), [(1, False), (5, False), (10, True)])
@pytest.mark.parametrize("body", [PLAIN, JOIN | {"left": COUNT["source"], "right": COUNT["source"]}])
async def test_a_unit_is_advised_only_if_most_times_need_it(body, dates, advises_unit):
    async with running(**ONE_PARTITION) as client:
        times = [20260301] * dates + [1_700_000_000_000] * (10 - dates)
        await produce(client, "clicks", *[{"user": "ann", "k": 1, "at": at} for at in times])
        warning = (await put(client, "q", body, query="?dry_run=1"))["warnings"][0]
        assert f"{dates} times are in early 1970" in warning
        assert ('time_unit":"ymd"' in warning) == advises_unit


@pytest.mark.slow
async def test_each_late_record_is_copied_once_through_leader_changes(tmp_path):
    async with three_nodes(tmp_path, **ONE_PARTITION) as cluster:
        await produce(cluster.leader, "clicks", *clicks(10_000))
        await put(cluster.leader, "q", KEEPS_LATE)
        for turn in range(4):
            await produce(cluster.leader, "clicks", *clicks(FUTURE_MS, 10_000, *range(600 * turn, 600 * (turn + 1))))
            await change_leader(cluster, crash=turn % 2 == 0)
            await cluster.settle()
        await produce(cluster.leader, "clicks", *clicks(20_000))
        await until_read(cluster.leader, "q")
        assert await records(cluster.leader, "late") == clicks(*range(2400))
        assert counts_by_window(await records(cluster.leader, "counts")) == [(10_000, 5)]
