"""By record key, a record that gives no row deletes its key. Other queries say when they lose a deletion."""

import pytest

from ayder.streams.continuous.deletions import MAX_REMEMBERED_KEYS
from tests.streams.latest_tables import TABLE, TOMBSTONE, record, rows, send
from tests.streams.stream_requests import put, suspended, until_read
from tests.support.in_process import running
from tests.support.waiting import until

A_IS_1 = {"field": "a", "op": "eq", "value": 1}
FILTER = {"source": {"topic": "t"}, "filter": A_IS_1, "into": {"topic": "out"}}
UPSERTS = FILTER | {"transform": {"left_fields": ["b"]}, "into": TABLE["into"] | {"topic": "out"}}
JOIN = {"left": {"topic": "t"}, "right": {"topic": "r"}, "on": {"left_key": "a", "right_key": "a"}, "into": {"topic": "out"}}
MATCH = b'{"a":1,"b":2}'
OTHER = b'{"a":0}'
TRACE = {"traceparent": "00-" + "1" * 32 + "-" + "2" * 16 + "-01", "tracestate": "a=b"}
ONE_PARTITION = {"topics__default_partitions": 1}


async def output(client):
    messages = (await client.get("/broker/topics/out/records"))["messages"]
    return [(message["key"], message["value"], message.get("headers", {})) for message in messages]


async def test_a_record_that_gives_no_row_deletes_its_key():
    async with running(**ONE_PARTITION) as client:
        await send(client, *[record(key, MATCH) for key in (b"kept", b"moved", b"deleted", b"valued")])
        await send(client, record(b"moved", OTHER), record(b"deleted", None), record(b"valued", MATCH, headers=TOMBSTONE))
        await send(client, record(b"never", OTHER), record(b"", OTHER), record(b"", None))

        preview = await put(client, "q", UPSERTS, query="?dry_run=1")
        assert preview["table"] == [{"key": "kept", "value": {"text": '{"b":2}'}}]
        assert [row["key"] for row in preview["rows"] if row.get("tombstone")] == ["moved", "deleted", "valued"]

        assert "warnings" not in await put(client, "q", UPSERTS)
        assert "warnings" not in await until_read(client, "q")
        assert await rows(client) == {b"kept": b'{"b":2}'}
        assert (await output(client))[4:] == [(key, "", TOMBSTONE) for key in ("moved", "deleted", "valued", "never")]


@pytest.mark.parametrize("value", [b"{", b"[1]", b""])
async def test_an_undecodable_record_leaves_the_row_and_is_reported(value):
    async with running(**ONE_PARTITION) as client:
        await send(client, record(b"ann", MATCH), record(b"ann", value))
        await put(client, "q", UPSERTS)
        status = await until_read(client, "q")
        assert status["undecodable"] == 1
        assert "could not read 1 record, first at offset 1" in status["warnings"][0]
        assert await rows(client) == {b"ann": b'{"b":2}'}
        assert len(await output(client)) == 1


async def test_a_key_that_is_too_long_for_the_table_still_reaches_the_topic():
    async with running(**ONE_PARTITION) as client:
        await send(client, record(b"k" * 381, MATCH), record(b"", MATCH), record(b"k" * 381, OTHER))
        await put(client, "q", UPSERTS)
        status = await until_read(client, "q")
        assert status["without_key"] == 2
        assert "a key of 381 bytes" in status["warnings"][0]
        assert [value for _, value, _ in await output(client)] == ['{"b":2}', ""]
        [writer] = (await client.get("/kv/latest?writers=1"))["writers"]
        assert writer["without_key"] == 2


async def test_a_deletion_needs_no_value_in_an_output_topic_with_a_schema():
    async with running() as client:
        await send(client, record(b"ann", MATCH), record(b"ann", OTHER))
        schema = {"type": "record", "name": "Row", "fields": [{"name": "b", "type": "long"}]}
        await client.call("PUT", "/schemas/row", {"type": "avro", "schema": schema}, ok=200)
        await client.post("/broker/topics", {"name": "out", "schema": {"name": "row"}})
        await put(client, "q", UPSERTS)
        await until_read(client, "q")
        assert [(bool(value), "ayder-tombstone" in headers) for _, value, headers in await output(client)] == [
            (True, False),
            (False, True),
        ]


@pytest.mark.parametrize("body", [FILTER | {"transform": UPSERTS["transform"]}, UPSERTS])
async def test_a_row_of_selected_fields_keeps_the_trace_context_and_no_other_header(body):
    async with running(**ONE_PARTITION) as client:
        await send(client, record(b"plain", MATCH))
        await send(client, record(b"traced", MATCH, headers=TRACE | {"other": "x"}), record(b"not", MATCH, headers={"a": "b"}))
        await send(client, record(b"plain", MATCH))
        await put(client, "q", body)
        await until_read(client, "q")
        assert [headers for _, _, headers in await output(client)] == [{}, TRACE, {}, {}]


@pytest.mark.parametrize(
    ("body", "last", "warning"),
    [
        (FILTER, record(b"ann", None), "tombstones were skipped (1 record, first at offset 2"),
        (FILTER, record(b"ann", OTHER, headers=TOMBSTONE), "tombstones were skipped (1 record"),
        (FILTER, record(b"ann", MATCH, headers=TOMBSTONE), "tombstones were written as live records"),
        (FILTER | {"into": {"kv": "out", "partition_by": "b"}}, record(b"ann", None), "tombstones were skipped"),
        (FILTER, record(b"bob", None), None),
        (FILTER, record(b"", None), None),
        (FILTER | {"skip_tombstones": True}, record(b"ann", None), None),
        (JOIN, record(b"ann", None), "left: empty tombstones were skipped (1 record, first at offset 2"),
        (JOIN, record(b"ann", MATCH, headers=TOMBSTONE), "left: tombstones were joined as live records"),
        (JOIN, record(b"eve", None), None),
    ],
)
async def test_other_queries_warn_only_of_a_deletion_that_they_lose(body, last, warning):
    async with running(**ONE_PARTITION) as client:
        await send(client, record(b"ann", MATCH), topic="r")
        await send(client, record(b"ann", MATCH), record(b"bob", OTHER), last)
        await put(client, "q", body)
        warnings = (await until_read(client, "q")).get("warnings", [])
        assert [warning in text for text in warnings] == ([True] if warning else [])


@pytest.mark.parametrize("cause", ["restart", "many keys"])
async def test_a_filter_that_does_not_know_its_keys_warns_of_every_skipped_tombstone(cause):
    count = 1 if cause == "restart" else MAX_REMEMBERED_KEYS + 1
    async with running(**ONE_PARTITION) as client:
        await send(client, *[record(b"%d" % number, MATCH) for number in range(count)])
        await put(client, "q", FILTER)
        await until_read(client, "q")
        if cause == "restart":
            async with suspended(client):
                pass
        await send(client, record(b"%d" % (count - 1), None))
        [warning] = (await until_read(client, "q"))["warnings"]
        assert "tombstones were skipped" in warning


async def test_a_large_record_can_delete_its_key():
    async with running(**ONE_PARTITION) as client:
        await send(client, record(b"ann", MATCH), record(b"ann", b'{"a":0,"text":"%b"}' % (b"x" * (1 << 20))))
        await put(client, "q", UPSERTS)
        assert (await until_read(client, "q"))["undecodable"] == 0
        assert await rows(client) == {}


@pytest.mark.parametrize("extra", [b"[%b0]" % (b"0," * 90_000), b"[" * 2000 + b"]" * 2000, b"1e" + b"9" * 30], ids=len)
async def test_a_query_by_record_key_fails_at_a_record_over_a_limit_until_it_is_resumed(extra):
    over_limit = b'{"a":0,"b":%b}' % extra
    async with running(**ONE_PARTITION) as client:
        await send(client, *[record(key, value) for value in (MATCH, over_limit) for key in (b"ann", b"bob")])
        await put(client, "q", UPSERTS)
        stream = client.node.broker.state.streams.by_name["q"]
        for offset, keys in [(2, [b"ann", b"bob"]), (3, [b"bob"])]:
            await until(lambda: "If you resume" in stream.reason)
            assert f"record 0:{offset}" in stream.reason
            assert list(await rows(client)) == keys
            await client.post("/streams/q/resume")
        await until_read(client, "q")
        assert await rows(client) == {}
