"""A group skips nothing silently: not after a rewind, and not where it has yet to process its first record."""

import pytest
import trio
import trio.testing

from tests.support.in_process import running

TOPIC = "/broker/topics/t/records?group=g"
PARTITION = "/broker/consume/t/g/1?limit=100"
SEVERAL = "/broker/records?topics=t*&group=g"
REWINDS = ["earliest", "tail:9", "time:2001-01-01T00:00:00Z", "next_offset", "cursor", "cursor of several"]


def commit(**fields):
    return {"topic": "t", "group": "g", "partition": 0, **fields}


async def values(client, target):
    return [message["value"] for message in (await client.get(target))["messages"]]


async def rewind_request(client, kind):
    """Return the path and body of a rewind to offset 0. The topic must still be empty."""
    if kind == "next_offset":
        return "/broker/commit", commit(next_offset=0, reset=True)
    if kind == "cursor":
        return "/broker/commit", {"topic": "t", "group": "g", "cursor": (await client.get(TOPIC))["next_cursor"], "reset": True}
    if kind == "cursor of several":
        return "/broker/commit", {"group": "g", "cursor": (await client.get(SEVERAL))["next_cursor"], "reset": True}
    return "/broker/groups/g/reset", {"topic": "t", "to": kind}


@pytest.mark.sampled
@pytest.mark.parametrize("history", ["empty", "unread", "processed"])
@pytest.mark.parametrize("concurrent", [1, 2])
@pytest.mark.parametrize(
    ("kind", "storage"), [*[(kind, "sealed") for kind in REWINDS], *[(kind, "rocket") for kind in REWINDS[:-1]]]
)
async def test_a_rewind_keeps_the_commit_however_often_it_arrives(kind, storage, concurrent, history):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1, "storage": storage})
        path, body = await rewind_request(client, kind)
        old = [] if history == "empty" else ["old"]
        if old:
            await client.produce("t", b"old")
        if history == "processed":
            await client.post("/broker/commit", commit(offset=0))

        for _ in range(2 // concurrent):
            await client.post_together(path, [body] * concurrent)
        await client.produce("t", b"new")
        assert await values(client, f"{TOPIC}&default_from=latest") == [*old, "new"]


async def test_a_rewind_to_the_start_revokes_leases_each_time():
    async with running() as client:
        await client.produce("t", b"job")
        for _ in range(3):
            assert len((await client.post("/broker/queue/t/g/receive", b""))["messages"]) == 1
            await client.post("/broker/groups/g/reset", {"topic": "t", "to": "earliest"})


@pytest.mark.parametrize("storage", ["sealed", "rocket"])
async def test_each_commit_of_an_array_with_a_rewind_gets_its_own_result(storage):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "storage": storage})
        await client.produce("t", b"0", b"1")
        commits = [commit(next_offset=0, reset=True), commit(offset=1), commit(offset=0), commit(next_offset=0), commit(offset=1)]
        results = (await client.post("/broker/commit", commits))["results"]
        assert [result["ignored"] for result in results] == [False, False, True, True, False]


@pytest.mark.parametrize("storage", ["sealed", "rocket"])
async def test_a_next_offset_of_0_fixes_the_start_of_a_group(storage):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "storage": storage})
        await client.produce("t", b"delivered")
        for _ in range(2):
            await client.post("/broker/commit", commit(next_offset=0))
            assert await values(client, f"{TOPIC}&default_from=latest") == ["delivered"]


@pytest.mark.parametrize(
    ("path", "fields", "kept"),
    [
        ("/broker/groups/g/reset", {"topic": "t", "to": "latest"}, []),
        ("/broker/groups/g/reset", {"topic": "t", "to": "tail:1"}, ["1"]),
        ("/broker/groups/g/reset", {"topic": "t", "to": "time:2099-01-01T00:00:00Z"}, []),
    ],
)
async def test_the_records_after_an_end_cursor_are_spared(path, fields, kept):
    async with running() as client:
        await client.produce("t", b"0", b"1")
        await client.call("PUT", "/broker/queue/t/g", {}, ok=200)
        cursor = (await client.get(TOPIC))["next_cursor"]
        await client.produce("t", b"later")
        assert (await client.post(path, {**fields, "end_cursor": "nonsense"}, ok=400))["parameter"] == "end_cursor"
        await client.post(path, {**fields, "end_cursor": cursor})
        assert await values(client, TOPIC) == [*kept, "later"]


async def test_a_purge_rejects_an_end_cursor():
    async with running() as client:
        await client.produce("t", b"0")
        await client.call("PUT", "/broker/queue/t/g", {}, ok=200)
        cursor = (await client.get(TOPIC))["next_cursor"]
        refusal = await client.post("/broker/queue/t/g/purge", {"end_cursor": cursor}, ok=400)
        assert "unknown field" in refusal["message"]
        assert await values(client, TOPIC) == ["0"]


async def test_a_topic_id_keeps_a_deletion_from_a_later_topic():
    async with running() as client:
        await client.produce("t", b"old")
        same_topic = "?topic_id=" + (await client.get("/broker/topics/t"))["topic_id"]
        await client.call("DELETE", f"/broker/topics/t{same_topic}", ok=200)
        await client.produce("t", b"later")
        await client.call("DELETE", f"/broker/topics/t{same_topic}", ok=404)
        await client.post(f"/broker/delete-before{same_topic}", {"topic": "t", "partition": 0, "before_offset": 1}, ok=404)
        assert await values(client, TOPIC) == ["later"]


@pytest.mark.parametrize(
    "held_step", ["ayder.broker.writing.proposals.Proposals.take_block", "ayder.raft.driver.Driver.apply_committed"]
)
@pytest.mark.parametrize(("kind", "status"), [("delete", 503), ("trim", 200), ("commit", 404), ("transaction", 404)])
async def test_a_topic_id_protects_a_topic_whose_recreation_is_uncommitted(monkeypatch, held_step, kind, status):
    if kind == "transaction" and held_step.endswith("take_block"):
        status = 200  # it overtakes the unproposed deletion, and so applies to the old topic
    async with running() as client:
        await client.produce("t", b"old")
        topic_id = (await client.get("/broker/topics/t"))["topic_id"]
        first_record = commit(offset=0, topic_id=topic_id)
        late_request = {
            "delete": ("DELETE", f"/broker/topics/t?topic_id={topic_id}"),
            "trim": ("POST", f"/broker/delete-before?topic_id={topic_id}", {"topic": "t", "partition": 0, "before_offset": 1}),
            "commit": ("POST", "/broker/commit", first_record),
            "transaction": ("POST", "/broker/transaction", {"operations": [{"commit": first_record}]}),
        }[kind]
        statuses = {}

        async def send(name, *request):
            statuses[name] = (await client.call(*request)).status

        async with trio.open_nursery() as nursery:
            with monkeypatch.context() as held:
                held.setattr(held_step, lambda _: None)
                nursery.start_soon(send, "delete", "DELETE", "/broker/topics/t")
                await trio.testing.wait_all_tasks_blocked()
                nursery.start_soon(send, "create", "POST", "/broker/topics", {"name": "t"})
                await trio.testing.wait_all_tasks_blocked()
                nursery.start_soon(send, "late", *late_request)
                await trio.testing.wait_all_tasks_blocked()
            client.node.broker.driver.apply_committed()
            client.node.broker.driver.poke()

        assert (await client.get("/broker/topics/t"))["topic_id"] != topic_id
        assert statuses == {"delete": 200, "create": 200, "late": status}
        await client.produce("t", b"later")
        await client.call(*late_request, ok=404)
        assert await values(client, TOPIC) == ["later"]


async def lose_two_records(client, topic="t"):
    await client.produce(topic, b"lost", b"lost", partition=1)
    await client.post("/broker/delete-before", {"topic": topic, "partition": 1, "before_offset": 2})


def resumed_at(page):
    """Return the offset at which a page continues after deleted records, or ``None`` if it reports none."""
    return page["skipped"][0]["log_start_offset"] if "skipped" in page else page.get("skipped_to")


@pytest.mark.sampled
@pytest.mark.parametrize("options", ["", "&default_from=earliest", "&key=k"])
@pytest.mark.parametrize("read", [TOPIC, PARTITION, SEVERAL])
@pytest.mark.parametrize(
    ("committed", "expected"), [(commit(offset=0), 2), (commit(next_offset=0), 2), (commit(topic="other", offset=0), None)]
)
async def test_deleted_records_are_reported_once_the_group_has_a_commit_in_the_read(read, options, committed, expected):
    async with running() as client:
        for topic in ("t", "other"):
            await client.produce(topic, b"first")
        await client.post("/broker/commit", committed)
        await lose_two_records(client)
        assert resumed_at(await client.get(read + options)) == expected


async def test_a_query_as_a_group_reports_deleted_records_too():
    async with running() as client:
        await client.produce("t", b"{}")
        await client.post("/broker/commit", commit(offset=0))
        await lose_two_records(client)
        result = await client.post("/broker/query", {"source": {"topic": "t", "group": "g", "partition": 1}})
        assert result["source"]["skipped_to"] == 2


async def test_a_gap_in_a_later_topic_is_reported_until_its_cursor_is_committed():
    async with running() as client:
        await client.produce("t", b"first")
        await client.post("/broker/commit", commit(offset=0))
        await lose_two_records(client, "t2")
        page = await client.get(SEVERAL)
        assert page["skipped"] == [{"topic": "t2", "partition": 1, "from": 0, "log_start_offset": 2}]
        await client.post("/broker/commit", {"group": "g", "cursor": page["next_cursor"]})
        assert "skipped" not in await client.get(SEVERAL)


@pytest.mark.parametrize("options", ["", "&key=k"])
@pytest.mark.parametrize("read", [TOPIC, PARTITION, SEVERAL])
async def test_a_gap_after_the_commits_does_not_end_a_long_poll(read, options):
    """A consumer that commits only the offsets of records would otherwise poll in a busy loop."""
    async with running() as client:
        await client.produce("t", b"first")
        await client.post("/broker/commit", commit(offset=0))
        await lose_two_records(client)
        began = trio.current_time()
        page = await client.get(f"{read}{options}&wait_ms=30")
        assert trio.current_time() - began > 0.029
        assert resumed_at(page) == 2


async def test_the_first_page_lists_the_names_and_patterns_without_a_topic():
    async with running() as client:
        await client.post("/broker/topics", {"name": "t"})
        read = "/broker/records?topics=t,t*,u,u*"
        page = await client.get(read)
        assert page["unmatched"] == ["u", "u*"]
        assert "unmatched" not in await client.get(f"{read}&cursor={page['next_cursor']}")
        assert "unmatched" not in await client.get(SEVERAL)
