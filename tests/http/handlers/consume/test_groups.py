"""The offset commit and consumer group endpoints."""

import pytest

from tests.support.in_process import Client, running


async def resume(client: Client, group: str = "g", topic: str = "t", partition: int = 0) -> tuple[int | None, list[int]]:
    page = await client.get(f"/broker/consume/{topic}/{group}/{partition}")
    return page["committed_offset"], [message["offset"] for message in page["messages"]]


def commit(**fields: object) -> dict[str, object]:
    return {"topic": "t", "group": "g", "partition": 0, **fields}


async def test_reading_resumes_after_the_committed_offset() -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1", b"2", b"3")
        assert await resume(client) == (None, [0, 1, 2, 3])
        reply = await client.post("/broker/commit", commit(offset=1))
        assert reply["ok"] is True and reply["ignored"] is False and reply["batch_id"] > 0
        assert await resume(client) == (1, [2, 3])
        await client.post("/broker/commit", commit(next_offset=3))
        assert await resume(client) == (2, [3])
        await client.post("/broker/commit", commit(offset=3))
        assert await resume(client) == (3, [])


async def test_a_backward_commit_is_reported_as_ignored_unless_reset_is_set() -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1", b"2")
        await client.post("/broker/commit", commit(offset=2))
        assert (await client.post("/broker/commit", commit(offset=1)))["ignored"] is True
        assert (await client.post("/broker/commit", commit(offset=2)))["ignored"] is False
        assert await resume(client) == (2, [])
        assert (await client.post("/broker/commit", commit(offset=0, reset=True)))["ignored"] is False
        assert await resume(client) == (0, [1, 2])


@pytest.mark.parametrize("storage", ["sealed", "rocket"])
async def test_next_offset_can_be_committed_after_an_empty_page(storage: str) -> None:
    """Every group starts at ``next_offset`` 0, so that commit succeeds without moving the group."""
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2, "storage": storage})
        page = await client.get("/broker/consume/t/g/0")
        nothing = commit(next_offset=page["next_offset"])
        assert (await client.post("/broker/commit", nothing))["ignored"] is True
        assert await resume(client) == (None, [])
        await client.produce("t", b"0", b"1")
        both = await client.post("/broker/commit", [nothing, commit(next_offset=1)])
        assert [one["ignored"] for one in both["results"]] == [True, False]
        assert (await client.post("/broker/commit", nothing))["ignored"] is True
        assert await resume(client) == (0, [1])


@pytest.mark.parametrize("nothing", [{"offset": -1}, {"next_offset": 0}])
async def test_clearing_the_committed_offset_needs_reset(nothing: dict[str, int]) -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1")
        if "offset" in nothing:  # must not be read as the maximum offset
            assert (await client.post("/broker/commit", commit(**nothing), ok=400))["error"] == "invalid_request"
        await client.post("/broker/commit", commit(offset=1))
        await client.post("/broker/commit", commit(**nothing, reset=True))
        assert await resume(client) == (None, [0, 1])
        [known] = (await client.get("/broker/groups/g"))["partitions"]
        assert (known["committed_offset"], known["lag"]) == (None, 2), "a group at the start is still one"
        assert known["committed_at_ms"] > 0
        assert (await client.post("/broker/commit", commit(offset=0)))["ignored"] is False
        for _ in range(2):
            await client.post("/broker/commit", commit(**nothing, reset=True))
        is_removed = (await client.call("GET", "/broker/groups/g")).status == 404
        assert is_removed == ("offset" in nothing)


async def test_a_group_can_be_deleted_after_a_reset() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 3})
        await client.produce("t", b"0", b"1")
        await client.post("/broker/commit", commit(offset=1))
        await client.post("/broker/groups/g/reset", {"topic": "t", "to": "earliest"})
        assert (await client.call("DELETE", "/broker/groups/g", ok=200)).json()["deleted"]
        assert (await client.call("GET", "/broker/groups/g")).status == 404


async def test_the_number_of_groups_is_limited_and_clearing_one_frees_capacity() -> None:
    """Groups stay in memory and in every checkpoint, so consumers that invent a name for each run must not fill the node."""
    async with running(topics__max_groups=2) as client:
        await client.produce("t", b"0", b"1")
        await client.post("/broker/commit", [commit(group="a", offset=0), commit(group="b", offset=0)])
        for one_more in (commit(group="c", offset=0), [commit(group="a", offset=1), commit(group="c", offset=0)]):
            refused = await client.post("/broker/commit", one_more, ok=400)
            assert (refused["error"], refused["max_groups"]) == ("invalid_request", 2)
        await client.post("/broker/commit", commit(group="a", offset=1))
        await client.post("/broker/commit", commit(group="b", offset=-1, reset=True))
        await client.post("/broker/commit", commit(group="c", offset=0))


async def test_the_error_says_how_many_groups_must_go_if_queues_have_exceeded_the_limit() -> None:
    async with running(topics__max_groups=2) as client:
        await client.produce("t", b"0")
        await client.post("/broker/commit", [commit(group="a", offset=0), commit(group="b", offset=0)])
        for queue in ("/broker/queue/t/x", "/broker/queue/t/y"):
            (job,) = (await client.post(f"{queue}/receive"))["messages"]
            await client.post(f"{queue}/ack", {"receipts": [job["receipt"]]})

        refused = await client.post("/broker/commit", commit(group="c", offset=0), ok=400)
        assert "at least 3 must be deleted" in refused["message"]
        for group in "abx":
            await client.call("DELETE", f"/broker/groups/{group}", ok=200)
        await client.post("/broker/commit", commit(group="c", offset=0))


async def test_a_commit_beyond_the_end_is_rejected_and_changes_nothing() -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1")
        for fields in ({"offset": 3}, {"next_offset": 3}, {"offset": 9223372036854775807}, {"offset": 3, "reset": True}):
            refused = await client.post("/broker/commit", commit(**fields), ok=409)
            assert (refused["error"], refused["high_watermark"]) == ("offset_out_of_range", 2)
        assert await resume(client) == (None, [0, 1])


async def test_a_commit_to_a_missing_topic_or_partition_is_404() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        assert (await client.post("/broker/commit", commit(offset=0, topic="none"), ok=404))["error"] == "topic_not_found"
        assert (await client.post("/broker/commit", commit(offset=0, partition=2), ok=404))["error"] == "partition_not_found"
        assert (await client.post("/broker/commit", commit(offset=0, partition=1 << 40), ok=404))[
            "error"
        ] == "partition_not_found"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "error"),
    [
        (b"{}", "missing_fields"), (b'{"topic":"t","group":"g","partition":0}', "missing_fields"), (b"[]", "missing_fields"),
        (b'{"topic":"t","group":"g","partition":0,"offset":0,"next_offset":1}', "invalid_request"),
        (b'{"topic":"t","group":"g","partition":0,"offset":-2,"reset":true}', "invalid_request"),
        (b'{"topic":"t","group":"g","partition":-1,"offset":0}', "invalid_request"),
        (b'{"topic":"t","group":"g","partition":0,"offset":0.0}', "invalid_request"),
        (b'{"topic":"t","group":"g","partition":0,"offset":"0"}', "invalid_request"),
        (b'{"topic":"t","group":"g","partition":false,"offset":0}', "invalid_request"),
        (b'{"topic":"t","group":"g","partition":0,"offset":0,"reset":1}', "invalid_request"),
        (b'{"topic":"t","group":"g","partition":0,"offset":0,"metadata":""}', "invalid_request"),
        (b'{"topic":"t","group":"my group","partition":0,"offset":0}', "invalid_request"),
        (b'{"topic":"t","group":"","partition":0,"offset":0}', "invalid_request"),
        (b'{"topic":"t","group":"g","partition":0,"offset":9223372036854775808}', "invalid_request"),
        (b'[{"topic":"t","group":"g","partition":0,"offset":0},7]', "invalid_request"),
        (b"[" * 60_000, "invalid_json"), (b'{"topic":"t"', "invalid_json"), (b"", "invalid_json"), (b"nan", "invalid_json"),
        (b'{"topic":"\xff"}', "invalid_json"),
    ],
)  # fmt: skip
async def test_a_malformed_commit_is_400_stores_nothing_and_does_not_crash_the_node(body: bytes, error: str) -> None:
    async with running() as client:
        await client.produce("t", b"0")
        reply = await client.call("POST", "/broker/commit", body)
        assert (reply.status, reply.json()["error"], reply.json()["outcome"]) == (400, error, "not_applied")
        assert (await client.get("/broker/groups"))["groups"] == []


async def test_offsets_above_31_bits_and_dots_in_names_are_parsed_exactly() -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1")
        body = b'{"partition":0,"offset":1,"group":"v1.2","topic":"t"}'
        await client.call("POST", "/broker/commit", body, ok=200)
        assert (await resume(client, "v1.2"))[0] == 1
        refused = await client.post("/broker/commit", commit(offset=(1 << 53) + 1), ok=409)
        assert refused["offset"] == (1 << 53) + 1


async def test_a_batch_of_commits_is_atomic() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        await client.produce("t", b"0", b"1", partition=0)
        await client.produce("t", b"0", partition=1)
        both = [commit(offset=1), commit(partition=1, offset=0)]
        reply = await client.post("/broker/commit", both)
        assert reply["results"] == [{"ok": True, "ignored": False}] * 2
        again = [commit(offset=0), commit(partition=1, offset=0, group="h")]
        assert [each["ignored"] for each in (await client.post("/broker/commit", again))["results"]] == [True, False]
        half = [commit(offset=0, group="x"), commit(partition=1, offset=2, group="x")]
        await client.post("/broker/commit", half, ok=409)
        assert (await client.call("GET", "/broker/groups/x")).status == 404


async def test_groups_with_colliding_hashes_are_distinct() -> None:
    """Two names with the same 32-bit hash."""
    async with running() as client:
        await client.produce("t", *(b"%d" % number for number in range(5)))
        await client.post("/broker/commit", commit(group="grp68486", offset=4))
        assert await resume(client, "grp106684") == (None, [0, 1, 2, 3, 4])
        await client.post("/broker/commit", commit(group="grp106684", offset=1))
        assert (await resume(client, "grp68486"))[0] == 4


@pytest.mark.slow
async def test_no_offset_is_lost_with_many_groups() -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1")
        for first in range(0, 3000, 500):
            await client.post("/broker/commit", [commit(group=f"g{number}", offset=0) for number in range(first, first + 500)])
        found, after = [], ""
        while after is not None:
            page = await client.get(f"/broker/groups?limit=1000&after={after}")
            found += [group["group"] for group in page["groups"]]
            after = page["next_after"]
        assert found == sorted(f"g{number}" for number in range(3000))
        assert await resume(client, "g1234") == (0, [1])


async def test_a_group_reports_its_lag() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "a", "partitions": 2})
        await client.produce("a", *(b"%d" % number for number in range(6)), partition=1)
        await client.produce("a", b"not read by anybody", partition=0)
        await client.produce("b", b"0", b"1")
        await client.post("/broker/commit", [commit(topic="a", partition=1, offset=1), commit(topic="b", offset=1)])
        await client.post("/broker/delete-before", {"topic": "a", "partition": 1, "before_offset": 4})
        found = await client.get("/broker/groups/g")
        times = [one.pop("committed_at_ms") for one in found["partitions"]]
        assert times[0] is None and times[1] == times[2] > 1_700_000_000_000
        assert found.pop("lag_seconds") >= 0
        assert [(topic["topic"], topic["lag"], topic["removed"]) for topic in found.pop("topics")] == [("a", 3, 2), ("b", 0, 0)]
        assert found == {
            "ok": True, "group": "g", "lag": 3, "removed": 2, "members": [],
            "partitions": [
                {"topic": "a", "partition": 0, "committed_offset": None, "log_start_offset": 0, "high_watermark": 1, "lag": 1},
                {"topic": "a", "partition": 1, "committed_offset": 1, "log_start_offset": 4, "high_watermark": 6, "lag": 2},
                {"topic": "b", "partition": 0, "committed_offset": 1, "log_start_offset": 0, "high_watermark": 2, "lag": 0},
            ],
        }  # fmt: skip
        assert (await client.get("/broker/groups"))["groups"] == [{"group": "g", "partitions": 2}]
        assert (await client.call("GET", "/broker/groups/none")).json()["error"] == "group_not_found"
        assert (await client.call("GET", "/broker/groups/a%20b")).status == 400


async def test_committing_the_end_offset_marks_all_records_as_processed(caplog: pytest.LogCaptureFixture) -> None:
    """Clients of the C implementation send the last page's ``next_offset`` as ``offset``."""
    async with running() as client:
        await client.produce("t", b"0", b"1")
        for _ in range(2):
            body = await client.post("/broker/commit", commit(group="old-client", offset=2))
            assert body.pop("batch_id") and body == {"ok": True, "ignored": False, "adjusted": True}
        assert await resume(client, "old-client") == (1, [])
        await client.produce("t", b"2")
        assert await resume(client, "old-client") == (1, [2])
    assert [record.getMessage() for record in caplog.records if record.name == "ayder.groups"] == [
        (
            "a client committed the high watermark as offset, which can skip a record that arrives at the same time; "
            "it should send next_offset instead"
        )
    ]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("to", "goes_on"), [("earliest", [0, 0]), ("latest", [3, 1]), ("tail:1", [2, 0]), ("time:2020-01-01T00:00:00Z", [0, 0])]
)
async def test_one_request_resets_a_group_in_all_partitions_of_a_topic(to: str, goes_on: list[int]) -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        await client.produce("t", b"0", b"1", b"2", partition=0)
        await client.produce("t", b"0", partition=1)
        await client.post("/broker/commit", commit(offset=1))
        body = await client.post("/broker/groups/g/reset", {"topic": "t", "to": to})
        assert [one["next_offset"] for one in body["partitions"]] == goes_on
        pages = [await client.get(f"/broker/consume/t/g/{number}") for number in range(2)]
        assert [page["next_offset"] - page["count"] for page in pages] == goes_on
        one = await client.post("/broker/groups/g/reset", {"topic": "t", "to": "latest", "partition": 1})
        assert one["partitions"] == [{"partition": 1, "next_offset": 1}]
        for wrong in ({"topic": "t", "to": ""}, {"topic": "t", "to": "soon"}, {"topic": "", "to": "latest"}, {"topic": "t"}):
            await client.post("/broker/groups/g/reset", wrong, ok=400)
        await client.post("/broker/groups/g/reset", {"topic": "t", "to": "latest", "partition": 2}, ok=404)


async def test_a_group_is_deleted_in_one_request() -> None:
    async with running() as client:
        await client.produce("t", b"0")
        await client.post("/broker/commit", commit(offset=0))
        deleted = [(await client.call("DELETE", "/broker/groups/g", ok=200)).json()["deleted"] for _ in range(2)]
        assert deleted == [True, False]
        assert (await client.call("GET", "/broker/groups/g")).status == 404
        assert await resume(client) == (None, [0])


async def test_groups_whose_offsets_were_overtaken_by_retention_are_evicted_at_the_limit() -> None:
    async with running(topics__max_groups=2) as client:
        await client.produce("t", b"0", b"1", b"2")
        await client.post("/broker/commit", [commit(group="job-1", offset=0), commit(group="job-2", offset=1)])
        await client.post("/broker/commit", commit(group="job-3", offset=2), ok=400)
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 1})
        body = await client.post("/broker/commit", [commit(group="job-3", offset=2), commit(group="job-2", offset=0)])
        assert [one["ignored"] for one in body["results"]] == [False, True]
        assert [group["group"] for group in (await client.get("/broker/groups"))["groups"]] == ["job-2", "job-3"]


async def test_a_group_committed_by_json_is_read_by_its_escaped_path() -> None:
    async with running() as client:
        await client.produce("t", b"0", b"1")
        await client.post("/broker/commit", commit(group="my.group", offset=0))
        assert (await client.get("/broker/consume/t/my%2Egroup/0"))["committed_offset"] == 0
        assert (await client.get("/broker/groups/my%2egroup"))["group"] == "my.group"


async def test_the_groups_of_a_topic_are_listed_with_their_lag() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        await client.post("/broker/topics/t/produce-ndjson?partition=0", b"a\nb\nc")
        await client.post("/broker/topics/t/produce-ndjson?partition=1", b"a\nb")
        await client.produce("other", b"0")
        await client.post("/broker/commit", commit(offset=0))
        await client.post("/broker/commit", commit(topic="other", group="elsewhere", offset=0))
        (listed,) = (await client.get("/broker/groups?topic=t"))["groups"]
        assert listed.pop("lag_seconds") >= 0 and listed == {"group": "g", "partitions": 1, "lag": 4, "removed": 0}
        assert [one["group"] for one in (await client.get("/broker/groups"))["groups"]] == ["elsewhere", "g"]
        assert (await client.call("GET", "/broker/groups?topic=none")).json()["error"] == "topic_not_found"
