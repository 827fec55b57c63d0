"""``GET /broker/records`` and the commit of its cursor, where the model test cannot reach: waiting, races, limits and errors."""

import json
import math
from contextlib import asynccontextmanager

import pytest
import trio

from ayder.broker import time_slices
from ayder.broker.reading.record_reader import Fetcher
from ayder.http import topic_sets
from ayder.http.execution.awaiting import response_of
from ayder.http.handlers.consume.set_reader import SetReader
from ayder.http.parsing.set_cursors import SetPosition, TopicKey, decode, encode
from ayder.model.commands import DeleteTopic
from ayder.model.errors import AyderError
from tests.http.access.route_requests import grant
from tests.http.handlers.consume.filtered_streams import count_calls
from tests.support.event_streams import parse_events
from tests.support.in_process import running, scoped_tokens
from tests.support.three_nodes import three_nodes
from tests.support.waiting import settled, until

READ = "/broker/records?topics=o.*"
STREAM = {b"accept": b"text/event-stream"}


def named_values(messages):
    return [(message["topic"], message["value"]) for message in messages]


@pytest.mark.parametrize("is_large", [False, True])
async def test_a_binary_page_has_the_fields_of_a_json_page_and_then_each_topics_frames(monkeypatch, is_large):
    async with running() as client:
        await client.produce("o.a", b"1", b"2", partition=0)
        await client.produce("o.b", b"3", partition=1)
        fields = await client.get(READ)
        frames = [
            (await client.call("GET", f"/broker/topics/{topic}/records", headers={b"accept": b"application/octet-stream"})).body
            for topic in ("o.a", "o.b")
        ]
        monkeypatch.setattr("ayder.http.handlers.consume.several_topics.is_slow", lambda *_, **__: is_large)
        page = await client.call("GET", READ, headers={b"accept": b"application/vnd.ayder.frames, application/json"}, ok=200)
    line, _, rest = page.body.partition(b"\n")
    del fields["messages"]
    assert json.loads(line) == {**fields, "frames": [["o.a", 1], ["o.b", 1]]}
    assert rest == b"".join(frames)


async def create(client, *names, **settings):
    await client.post_together("/broker/topics", [{"name": name, "partitions": 1, **settings} for name in names])


async def commit(client, cursor, ok=200, **fields):
    return await client.post("/broker/commit", {"group": "g", "cursor": cursor, **fields}, ok=ok)


class Stream:
    def __init__(self):
        self.data = b""

    async def send(self, chunk):
        self.data += chunk
        await trio.lowlevel.checkpoint()

    @property
    def events(self):
        return parse_events(self.data)

    @property
    def records(self):
        return named_values(json.loads(event["data"]) for event in self.events if "data" in event and "event" not in event)

    @property
    def last_id(self):
        return [event["id"] for event in self.events if "id" in event][-1].encode()


@asynccontextmanager
async def streaming(client, target, last_id=None):
    response = await client.ask("GET", target, headers=STREAM | ({b"last-event-id": last_id} if last_id else {}))
    stream = Stream()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(response.stream, stream.send)
        await settled()
        yield stream
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def polling(client, target):
    """Start a long poll, and yield a list that has its response once the block has ended."""
    replies = []

    async def poll():
        replies.append(await client.call("GET", f"{target}&wait_ms=20000"))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(poll)
        await trio.sleep(1)
        assert not replies
        yield replies


# -- waiting --
async def test_a_long_poll_is_woken_by_a_topic_that_did_not_exist_and_by_no_other(monkeypatch):
    async with running() as client:
        await client.produce("other", b"x")
        reads = count_calls(monkeypatch, SetReader, "read")
        async with polling(client, f"{READ}&from=latest") as replies:
            await client.produce("other", b"x")
            await client.produce("oXa", b"x")
            await client.call("DELETE", "/broker/topics/other", ok=200)
            await settled()
            assert len(reads) == 1
            await client.produce("o.a", b"first")
        assert named_values(replies[0].json()["messages"]) == [("o.a", "first")]
        assert not client.node.broker.wakeups.set_readers


async def test_a_long_poll_ends_when_one_of_its_topics_is_deleted():
    async with running() as client:
        await create(client, "o.a", "o.b")
        async with polling(client, READ) as replies:
            await client.call("DELETE", "/broker/topics/o.a", ok=200)
        assert replies[0].json()["deleted"] == [{"topic": "o.a"}]


async def test_a_stream_reports_changes_and_resumes_from_its_last_id():
    async with running() as client:
        await client.produce("o.a", b"old")
        async with streaming(client, f"{READ}&from=latest") as idle:
            pass
        await client.produce("o.b", b"missed", b"too")
        async with streaming(client, f"{READ}&from=latest", idle.last_id) as stream:
            await client.call("DELETE", "/broker/topics/o.a", ok=200)
            await client.produce("o.a", b"again")
            await settled()
        assert stream.records == [("o.b", "missed"), ("o.b", "too"), ("o.a", "again")]
        assert [event["data"] for event in stream.events if event.get("event") == "deleted"] == ['{"topic":"o.a"}']
        assert (await client.get(f"{READ}&cursor={stream.last_id.decode()}"))["messages"] == []


async def test_the_heartbeat_of_a_filtered_stream_moves_its_id_past_other_records():
    async with running() as client:
        async with streaming(client, f"{READ}&key=ann") as stream:
            await client.post("/broker/topics/o.a/produce?key=ann", b"hers")
            await client.post("/broker/topics/o.a/produce?key=bob", b"his")
            await trio.sleep(11)
        assert stream.records == [("o.a", "hers")]
        assert (await client.get(f"{READ}&cursor={stream.last_id.decode()}"))["messages"] == []


async def test_a_token_that_loses_a_scope_gets_nothing_more():
    async with running(scoped_tokens(user="read:o.*")) as client:
        user = client.holding("user")
        await create(client, "o.a", "o.b")
        async with streaming(user, READ) as stream, polling(user, READ) as replies:
            grant(client, user=("read:o.b",))
            await client.produce("o.a", b"secret")
            await settled()
        assert replies[0].status == 503, "as for one topic, the client is asked to send it again"
        assert stream.events[-1] == {"event": "end", "data": '{"reason":"unauthorized"}'}
        assert b"secret" not in stream.data
        assert (await user.get(READ))["messages"] == []


@pytest.mark.slow
async def test_a_follower_forwards_reads_and_commits():
    async with three_nodes(cluster__forward=True) as cluster:
        leader, follower = cluster.leader, cluster.followers[0]
        async with polling(follower, f"{READ}&group=g") as replies:
            await leader.produce("o.a", b"one")
        page = replies[0].json()
        assert named_values(page["messages"]) == [("o.a", "one")]
        await commit(follower, page["next_cursor"])
        assert (await follower.get(f"{READ}&group=g"))["messages"] == []
        assert b"default_from" in (await follower.call("GET", f"{READ}&group=g&from=latest")).headers[b"ayder-warning"]

        async with streaming(follower, READ) as stream:
            await leader.produce("o.b", b"two")
            await until(lambda: len(stream.records) == 2)


# -- fairness --
@pytest.mark.parametrize("selection", ["", "&key=k"])
@pytest.mark.parametrize("resumes_with", ["cursor", "group"])
async def test_a_busy_topic_does_not_starve_the_others(resumes_with, selection):
    async with running() as client:
        await create(client, "o.a", "o.b", "o.c")
        for name, count in (("o.a", 20), ("o.b", 1), ("o.c", 1)):
            await client.post(f"/broker/topics/{name}/produce-ndjson?key=k", b"x\n" * count)
        served = set()
        position = ""
        for _ in range(3):
            page = await client.get(f"{READ}&limit=1&group=g{selection}{position}")
            served.add(page["messages"][0]["topic"])
            if resumes_with == "cursor":
                position = f"&cursor={page['next_cursor']}"
            else:
                await commit(client, page["next_cursor"])
        assert served == {"o.a", "o.b", "o.c"}


# -- races --
@pytest.mark.parametrize("query", ["", "&key=k", "&from=time:2001-01-01T00:00:00Z"])
async def test_a_topic_that_is_deleted_during_a_disk_read_does_not_fail_the_page(query, monkeypatch):
    async with running(storage__tail_cache_bytes=0) as client:
        await create(client, "o.a", "o.b")
        for name in ("o.a", "o.b"):
            await client.post(f"/broker/topics/{name}/produce?key=k", b"x")
        load = Fetcher.load

        async def load_after_deletion(*arguments, **options):
            await client.call("DELETE", "/broker/topics/o.a")
            await load(*arguments, **options)

        monkeypatch.setattr(Fetcher, "load", load_after_deletion)
        assert named_values((await client.get(READ + query))["messages"]) == [("o.b", "x")]
        await client.get("/broker/topics/o.a", ok=404)


async def test_a_topic_that_is_deleted_during_a_commit_does_not_fail_it(monkeypatch):
    async with running() as client:
        await client.produce("o.a", b"x")
        await client.produce("o.b", b"x")
        cursor = (await client.get(READ))["next_cursor"]
        proposer = type(client.node.broker.proposer)
        propose_for = proposer.propose_for

        def propose_after_deletion(self, *arguments):
            monkeypatch.setattr(proposer, "propose_for", propose_for)
            self.propose(DeleteTopic("o.a"))
            propose_for(self, *arguments)

        monkeypatch.setattr(proposer, "propose_for", propose_after_deletion)
        await commit(client, cursor)
        await client.get("/broker/topics/o.a", ok=404)
        assert (await client.get(f"{READ}&group=g"))["messages"] == []


# -- commits --
async def test_a_commit_is_ignored_only_if_it_is_behind_and_a_reset_rewinds():
    async with running() as client:
        await create(client, "o.a", "o.b")
        start = (await client.get(READ))["next_cursor"]
        await client.produce("o.a", b"1", b"2")
        middle = (await client.get(f"{READ}&limit=1"))["next_cursor"]
        end = (await client.get(READ))["next_cursor"]
        assert [(await commit(client, cursor))["ignored"] for cursor in (end, end, middle)] == [False, False, True]
        for _ in range(2):  # a retry must not remove the group from the partition, as a second reset to -1 does
            await commit(client, start, reset=True)
        assert (await client.get(f"{READ}&group=g&default_from=latest"))["count"] == 2


async def test_a_commit_needs_the_scope_for_every_topic_and_names_no_hidden_one():
    async with running(scoped_tokens(user="consume:o.a")) as client:
        for name in ("o.a", "o.secret"):
            await client.produce(name, b"x")
        cursor = (await client.get(READ))["next_cursor"]
        assert "secret" not in str(await commit(client.holding("user"), cursor, ok=403))
        await client.get("/broker/groups/g", ok=404)
        await client.call("DELETE", "/broker/topics/o.secret", ok=200)
        assert "secret" not in str(await client.holding("user").get(f"{READ}&cursor={cursor}"))


# -- formats and errors --
async def test_an_ndjson_page_has_its_metadata_in_headers():
    async with running() as client:
        ndjson = {b"accept": b"application/x-ndjson"}
        assert (await client.call("GET", READ, headers=ndjson, ok=200)).body == b""
        await client.produce("o.a", b"1", b"\xff")
        reply = await client.call("GET", READ, headers=ndjson, ok=200)
        first, second = map(json.loads, reply.body.splitlines())
        assert (first["topic"], first["value"], second["topic"], second["value_b64"]) == ("o.a", "1", "o.a", "/w==")
        assert reply.headers[b"ayder-next-cursor"].decode() == (await client.get(READ))["next_cursor"]


@pytest.mark.slow
async def test_a_page_that_is_encoded_in_a_thread_names_its_topics():
    async with running() as client:
        for name in ("o.a", "o.b"):
            await client.produce(name, *[name.encode() * 100 + b'"'] * 5000)
        page = await client.get(f"{READ}&limit=10000&max_bytes=16000000")
        assert set(named_values(page["messages"])) == {(name, name * 100 + '"') for name in ("o.a", "o.b")}
        assert len(page["messages"]) == 10_000


async def test_what_needs_a_single_topic_is_refused():
    async with running(scoped_tokens(user="read:o.a")) as client:
        await create(client, "o.a")
        await create(client, "o.rocket", storage="rocket")
        await client.produce("o.rocket", b"x")
        several = (await client.get(READ))["next_cursor"]
        single = (await client.get("/broker/topics/o.a/records"))["next_cursor"]
        refusals = {
            "topics": ["", "topics=a,,b", "topics=a b", "topics=a?", "topics=o.rocket", "topics=" + ",".join("a" * 33)],
            "cursor": [f"topics=*&cursor={single}", f"topics=*&cursor={several[:-1]}"],
            "from": ["topics=none&from=soon", "topics=none&from=time:soon", f"topics=*&from=latest&cursor={several}"],
            "default_from": ["topics=*&default_from=latest", "topics=*&group=g&default_from=tail:1"],
            **{name: [f"topics=*&{name}=1"] for name in ("offset", "partition", "epoch", "topic_id")},
            "consistency": ["topics=*&consistency=local"],
        }
        for parameter, queries in refusals.items():
            for query in queries:
                assert (await client.get(f"/broker/records?{query}", ok=400))["parameter"] == parameter, query
        assert (await client.get(READ))["messages"] == [], "a pattern omits a rocket topic"
        assert (await client.holding("user").get("/broker/records?topics=o.a,other", ok=403))["scope"] == "consume:other"
        await client.call("GET", READ, headers={b"accept": b"application/octet-stream"}, ok=406)
        await client.post("/tickets", {"url": READ}, ok=400)
        await client.get(f"/broker/topics/o.a/records?cursor={several}", ok=400)
        await commit(client, several, topic="o.a", ok=400)
        assert (await commit(client, single, ok=400))["parameter"] == "topic"
        operation = {"commit": {"topic": "o.a", "group": "g", "cursor": several}}
        await client.post("/broker/transaction", {"operations": [operation]}, ok=400)


async def test_a_cursor_beyond_the_end_is_refused():
    async with running() as client:
        await create(client, "o.a")
        cluster_id = client.node.broker.store.cluster_id
        (key,) = decode((await client.get(READ))["next_cursor"].encode(), cluster_id).offsets
        for offsets in ((1,), (0, 0)):
            cursor = encode(SetPosition({key: dict(enumerate(offsets))}), cluster_id).decode()
            await client.get(f"{READ}&cursor={cursor}", ok=409)
            await commit(client, cursor, ok=409)


# -- limits --
def test_a_cursor_at_the_limits_is_decoded_and_a_larger_one_is_not():
    def position(topics, partitions):
        offsets = dict(enumerate([0, *[1 << 62] * (partitions - 1)]))
        return SetPosition({TopicKey(n + 1, n << 40): offsets for n in range(topics)}, turn=7)

    assert decode(encode(position(256, 4), "c"), "c") == position(256, 4)
    for text in (encode(position(257, 1), "c"), encode(position(1, 1025), "c"), encode(position(1, 1), "other")):
        with pytest.raises(AyderError, match="cursor"):
            decode(text, "c")


def test_the_error_for_a_cursor_from_before_a_restore_does_not_blame_a_header():
    cursor = encode(SetPosition({TopicKey(1, 0): {0: 0}}, turn=0), "old")
    with pytest.raises(AyderError, match="Restart the reader") as raised:
        decode(cursor, "new", "Last-Event-ID")
    assert "Last-Event-ID" not in raised.value.message
    assert raised.value.details["parameter"] == "Last-Event-ID"


@pytest.mark.slow
@pytest.mark.parametrize(("count", "partitions"), [(256, 1), (4, 256)])
async def test_one_topic_beyond_the_limits_is_refused_until_another_is_deleted(count, partitions):
    async with running() as client:
        await create(client, *[f"o.{number}" for number in range(count)], partitions=partitions)
        cursor = (await client.get(READ))["next_cursor"]
        await commit(client, cursor)
        await create(client, "o.last")
        await client.produce("o.last", b"x")
        assert "narrower patterns" in (await client.get(READ, ok=400))["message"]
        await client.call("DELETE", "/broker/topics/o.0", ok=200)
        page = (await client.call("GET", READ, headers={b"last-event-id": cursor.encode()}, ok=200)).json()
        assert named_values(page["messages"]) == [("o.last", "x")]


async def test_new_patterns_take_turns_to_examine_the_topics_once(monkeypatch):
    """With slices of no length, each iteration of the event loop may examine one topic, however many readers start."""
    async with running() as client:
        await create(client, *"abcdefgh")
        monkeypatch.setattr(time_slices, "SLICE_S", -math.inf)
        examined = count_calls(monkeypatch, topic_sets.TopicSet, "has_name")
        most_per_iteration = 0
        async with trio.open_nursery() as nursery:
            for pattern in ("x*", "y*", "z*", "z*"):
                nursery.start_soon(response_of, client.submit("GET", f"/broker/records?topics={pattern}"))
            while nursery.child_tasks:
                before = len(examined)
                await trio.lowlevel.checkpoint()
                most_per_iteration = max(most_per_iteration, len(examined) - before)
        assert most_per_iteration <= 2, "this task runs at any place in an iteration, so it can see parts of two"
        await client.get("/broker/records?topics=x*")
        assert len(examined) == 3 * 8
