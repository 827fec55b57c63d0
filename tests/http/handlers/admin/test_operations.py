"""The health, readiness, log status, log cleaning and membership endpoints of a standalone node."""

from typing import Any

import pytest

from ayder.broker.cleaning import log_cleaner
from ayder.storage.interface import StorageFull
from tests.support.in_process import Client, running, scoped_tokens

SMALL_SEGMENTS: dict[str, Any] = {
    "storage__segment_bytes": 65536,
    "storage__preallocate_bytes": 0,
    "topics__retention_check_ms": 3_600_000,  # only explicit requests free disk space, however slow the machine is
}


async def test_health_returns_ok_1() -> None:
    async with running() as client:
        reply = await client.call("GET", "/health")
        assert (reply.status, reply.body) == (200, b'{"ok":1}')
        assert (await client.call("HEAD", "/health")).status == 200


async def test_headers_do_not_leak_between_responses() -> None:
    async with running(http__cors_origins="https://a.example,https://b.example") as client:
        for origin in (b"https://a.example", b"https://b.example", b"https://evil.example", None):
            reply = await client.ask("GET", "/health", headers={} if origin is None else {b"origin": origin})
            allowed = [value for name, value in reply.headers if name == b"access-control-allow-origin"]
            assert allowed == ([origin] if origin in (b"https://a.example", b"https://b.example") else [])


async def test_ready_reports_the_leader_and_the_log_position() -> None:
    async with running() as client:
        await client.produce("t", b"0")
        ready = await client.get("/ready")
        assert ready["ready"] is True and ready["reasons"] == []
        assert (ready["role"], ready["leader"], ready["term"]) == ("leader", "node-1", 1)
        assert ready["commit_index"] == ready["applied_index"] > 1


async def test_a_node_with_a_full_disk_stays_ready_for_reads_and_warns() -> None:
    async with running() as client:
        assert (await client.get("/ready"))["warnings"] == []
        client.node.driver.refuse_until_ns = 1
        full = await client.get("/ready")
        assert full["ready"] is True and full["reasons"] == []
        assert full["warnings"] == ["the disk is full: writes are rejected until space is freed; reads and deletions still work"]


async def test_a_stopping_node_is_not_ready_and_reports_why() -> None:
    async with running() as client:
        client.node.broker.begin_stop()
        stopping = await client.call("GET", "/ready")
        assert stopping.status == 503 and stopping.json()["reasons"] == ["the node is stopping"]
        assert stopping.headers[b"retry-after"] == b"1"
        assert (await client.call("GET", "/health")).status == 200


async def test_the_status_covers_every_acknowledged_write() -> None:
    async with running() as client:
        seen = []
        for _ in range(3):
            receipt = (await client.call("POST", "/broker/topics/t/produce", b"x")).json()
            status = await client.get("/admin/sealed/status")
            assert status["ok"] is True and status["last_synced_batch_id"] >= receipt["batch_id"] > 0
            seen.append(status["last_synced_batch_id"])
        assert seen == sorted(seen)


async def fill(client: Client, records: int = 60) -> None:
    """Fill several small segments, each with its own checkpoint, so that those before the second-to-last one can be deleted."""
    for number in range(records):
        await client.produce("t", b"%03d" % number + b"x" * 8000)
        await client.node.cleaner.sealer.seal_ended()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/admin/sealed/gc", {"max_age_ms": 1, "max_bytes": 1}),
        ("/admin/sealed/gc", {}),
        ("/admin/sealed/gc", b""),
        ("/admin/compact", b""),
        ("/admin/sealed/release", b""),
    ],
)
async def test_log_cleaning_loses_no_retained_record(path: str, body: object) -> None:
    async with running(**SMALL_SEGMENTS) as client:
        await fill(client)
        await client.post("/broker/commit", {"topic": "t", "group": "g", "partition": 0, "offset": 0})
        reply = await client.post(path, body)
        assert reply["freed_bytes"] == 0
        page = await client.get("/broker/consume/t/g/0?limit=1000")
        assert [message["value"][:3] for message in page["messages"]] == [f"{number:03}" for number in range(1, 60)]
        assert (await client.get("/broker/topics/t"))["partition_count"] == 8


@pytest.mark.slow
async def test_log_cleaning_reclaims_the_space_freed_by_retention(monkeypatch: pytest.MonkeyPatch) -> None:
    # as with retention, the node's background task must not get there first
    monkeypatch.setattr(log_cleaner, "_COLLECT_INTERVAL_S", 3600.0)
    async with running(**SMALL_SEGMENTS) as client:
        await fill(client)
        size = (await client.get("/admin/sealed/status"))["sealed_bytes"]
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 55})
        reply = await client.post("/admin/sealed/gc", {"max_bytes": size // 2})
        assert reply["freed_bytes"] > size // 2 and reply["targets_met"] is True
        trim_entry_bytes = reply["sealed_bytes_after"] - (size - reply["freed_bytes"])
        assert 0 < trim_entry_bytes < 300
        page = await client.get("/broker/topics/t/0/records?limit=1000")
        assert [message["offset"] for message in page["messages"]] == list(range(55, 60))


@pytest.mark.slow
async def test_a_full_disk_while_recording_a_dropped_segment_keeps_the_segment_and_the_node_running(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """S-9: a segment's removal is recorded first. If the disk is full, the node keeps running and retries later."""

    def full(segment_id: int) -> int:
        raise StorageFull(f"no room to write down {segment_id}")

    async with running(**SMALL_SEGMENTS) as client:
        await fill(client)
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 55})
        with monkeypatch.context() as without_room:
            without_room.setattr(client.node.broker.store, "drop_segment", full)
            kept = await client.post("/admin/compact", b"")
        assert kept["freed_bytes"] < 100_000, "at most what was rewritten"
        assert (await client.post("/admin/compact", b""))["freed_bytes"] > 200_000


@pytest.mark.slow
async def test_a_size_target_below_the_retained_data_is_reported_as_not_met() -> None:
    async with running(**SMALL_SEGMENTS) as client:
        await fill(client)
        assert (await client.post("/admin/sealed/gc", {"max_bytes": 1}))["targets_met"] is False
        assert (await client.post("/admin/sealed/gc", {"max_bytes": 1 << 40, "max_age_ms": 1 << 40}))["targets_met"] is True
        assert (await client.get("/broker/topics/t/0/records?limit=1"))["high_watermark"] == 60


async def test_the_legacy_compaction_response_formats() -> None:
    async with running() as client:
        assert await client.post("/admin/compact") == {
            "ok": True,
            "result": "compaction_started",
            "async": False,
            "freed_bytes": 0,
        }
        assert await client.post("/admin/sealed/release") == {"ok": True, "released": 1, "freed_bytes": 0}
        collected = await client.post("/admin/sealed/gc", {"max_age_ms": 86_400_000})
        assert {"ok", "sealed_bytes_after"} <= collected.keys()
        for wrong in (b"[]", b"{", b'{"max_age_ms":-1}', b'{"max_bytes":1.5}', b'{"x":1}'):
            assert (await client.call("POST", "/admin/sealed/gc", wrong)).status == 400


async def test_a_standalone_node_reports_one_member_and_what_a_membership_change_requires() -> None:
    async with running(raft__node_id="alone") as client:
        membership = (await client.get("/ha/membership"))["membership"]
        assert (membership["node_count"], membership["voters_new_mask"], membership["joint_active"]) == (1, 1, False)
        (node,) = membership["nodes"]
        assert (node["index"], node["node_id"], node["is_voter"], node["is_learner"]) == (0, "alone", True, False)
        for change, needed in (("add", "this_node"), ("promote", "b is not a learner"), ("remove", "b is not a member")):
            refused = await client.post(f"/ha/membership/{change}", {"node_id": "b"}, ok=400)
            assert (refused["error"], refused["outcome"]) == ("invalid_request", "not_applied")
            assert refused["message"].startswith(needed)
        assert (await client.post("/ha/membership/explode", ok=404))["error"] == "not_found"


async def test_operator_endpoints_need_the_admin_scope() -> None:
    async with running(scoped_tokens(user="produce:*,consume:*")) as client:
        user = client.holding("user")
        for method, path in (
            ("GET", "/admin/sealed/status"),
            ("POST", "/admin/sealed/gc"),
            ("POST", "/admin/compact"),
            ("POST", "/admin/sealed/release"),
            ("GET", "/ha/membership"),
            ("POST", "/ha/membership/add"),
            ("POST", "/broker/retention"),
            ("POST", "/broker/delete-before"),
            ("POST", "/broker/topics"),
        ):
            reply = await user.call(method, path, b"{}")
            assert (reply.status, reply.json()["scope"]) == (403, "admin")
