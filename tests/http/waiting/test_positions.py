"""A browser does not pay for history twice, and ``/tickets`` rejects parameters that would not restrict its stream."""

import copy
from random import Random

import pytest
import trio

from ayder.http.fan_out import records, scans
from tests.http.handlers.consume.filtered_streams import PARTITION, TOPIC, count_calls, values
from tests.http.handlers.consume.typed_records import send
from tests.http.tails import tails
from tests.support.in_process import running


@pytest.mark.sampled
@pytest.mark.parametrize("target", [f"{TOPIC}?key=ann", f"{PARTITION}?header=type:a", "/kv/n/ann?watch=1"])
async def test_only_a_stream_with_start_event_gets_position_events(mock_clock, target):
    async with tails(mock_clock) as t:
        plain, asking = await t.subscribe(target), await t.subscribe(f"{target}&start_event=1")
        await send(t.client, {"key": "bob", "value": "other"})
        await t.client.call("PUT", "/kv/n/bob", b"other", ok=200)
        await t.after(11)
        assert not any("data" in event for event in plain.events)
        assert asking.events[-1] == {"id": plain.events[-1]["id"], "event": "position", "data": "{}"}


@pytest.mark.sampled
@pytest.mark.parametrize("path", [PARTITION, TOPIC])
async def test_without_the_key_index_a_stream_scans_in_the_steps_of_a_page_and_hashes_no_keys(mock_clock, monkeypatch, path):
    async def leave_to_the_scan(*_arguments):
        return None

    monkeypatch.setattr(records, "read_by_key", leave_to_the_scan)
    async with tails(mock_clock) as t:
        for _ in range(2):
            await send(t.client, *({"key": "bob", "value": "." * 100} for _ in range(4999)), {"key": "ann", "value": "a"})
        selections = count_calls(monkeypatch, scans.Scan, "select")
        assert values(await t.subscribe(f"{path}?key=ann")) == ["a", "a"]
        assert len(selections) == 2
        assert not any("_by_key" in vars(scan) for scan, _ in selections)


@pytest.mark.parametrize("path", [PARTITION, TOPIC])
async def test_dense_and_sparse_stretches_are_sent_whole_and_within_max_bytes(mock_clock, monkeypatch, path):
    monkeypatch.setattr(records, "_WIDE_SCAN", records.BatchSize(50, 1 << 20))
    random = Random(1)
    keys = ["ann" if random.random() < share else "bob" for share in (0.9, 0.01, 0.5, 0, 1) for _ in range(70)]
    async with tails(mock_clock) as t:
        await send(t.client, *({"key": key, "value": f"{number:0100}"} for number, key in enumerate(keys)))
        subscriber = await t.subscribe(f"{path}?key=ann&max_bytes=500")
        assert list(map(int, values(subscriber))) == [number for number, key in enumerate(keys) if key == "ann"]
        assert max(chunk.count(b"data: ") for chunk in subscriber.sent) <= 5


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_long_polls_with_any_filter_get_exactly_their_records(seed):
    random, sent = Random(seed), []
    filters = {
        "key=a": lambda key, kind: key == "a",
        "key=a&header=type:x": lambda key, kind: (key, kind) == ("a", "x"),
        "key_prefix=a": lambda key, kind: key.startswith("a"),
        "header=type:y": lambda key, kind: kind == "y",
    }
    seen = {query: [] for query in filters}

    async def poll(client, query):
        cursor = ""
        while True:
            page = await client.get(f"{TOPIC}?{query}&cursor={cursor}&wait_ms={random.choice([1, 7, 20000])}")
            seen[query] += [int(message["value"]) for message in page["messages"]]
            cursor = page["next_cursor"]

    async with running() as client, trio.open_nursery() as nursery:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        for query in filters:
            nursery.start_soon(poll, client, query)
        for number in range(40):
            sent.append((random.choice(["a", "ab", "b"]), random.choice("xyz")))
            record = {"key": sent[-1][0], "value": str(number), "headers": {"type": sent[-1][1]}}
            await send(client, record, partition=random.randrange(2))
            await trio.sleep(random.choice([0, 0.001, 0.01]))
        await trio.sleep(0.1)
        nursery.cancel_scope.cancel()
    for query, matches in filters.items():
        assert sorted(seen[query]) == [number for number, record in enumerate(sent) if matches(*record)], query


async def test_a_stream_reads_partitions_that_are_added_after_a_snapshot(mock_clock):
    async with tails(mock_clock) as t:
        subscriber = await t.subscribe(TOPIC)
        catalogue = t.client.node.broker.state.catalogue
        replacement = copy.deepcopy(catalogue)
        replacement.keep_partitions_of(catalogue)
        t.client.node.broker.state.catalogue = replacement
        await t.client.call("PUT", "/broker/topics/t", {"partitions": 3}, ok=200)
        await send(t.client, {"value": "new"}, partition=2)
        await t.after(0.5)
        assert values(subscriber) == ["new"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("url", "rejected"),
    [
        (f"{TOPIC}?user=ann", "user"),
        (f"{TOPIC}?limit=1", "limit"),
        (f"{TOPIC}?key=a&key=b", "key"),
        (f"{TOPIC}?encoding=hex", "encoding"),
        (f"{TOPIC}?group=", "group"),
        (f"{PARTITION}?group=g", "group"),
        (f"{PARTITION}?since=1", "since"),
        ("/kv/n?watch=1&prefix=", "prefix"),
        ("/kv/n?watch=1&after=a", "after"),
        ("/kv/n/k?watch=1&prefix=a", "prefix"),
        (f"{TOPIC}?key=a&header=b:c&from=latest&encoding=b64&max_bytes=9&start_event=1&group=g&forward=1", None),
        (f"{TOPIC}?key=a&cursor=&lastEventId=", None),
        ("/kv/n?watch=1&prefix=a&since=0&start_event=1", None),
    ],
)
async def test_a_ticket_is_issued_only_if_its_stream_applies_every_parameter(url, rejected):
    async with running() as client:
        assert (await client.post("/tickets", {"url": url}, ok=400 if rejected else 200)).get("parameter") == rejected
