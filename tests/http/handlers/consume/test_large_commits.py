"""A commit can have as many offsets as the manual says, with the longest names."""

import json

import pytest

from tests.support.in_process import running

pytestmark = pytest.mark.slow

GROUP = "g" * 128
TOPIC = "t" * 128
LIMIT = 10_000


def commits(count, **fields):
    return [{"topic": TOPIC, "group": GROUP, "partition": 0, "next_offset": 1, "reset": False, "epoch": None, **fields}] * count


@pytest.mark.parametrize("is_reset", [False, True])
async def test_the_largest_commit_is_applied(is_reset):
    async with running() as client:
        await client.post(f"/broker/topics/{TOPIC}/produce?partition=0", b"x")
        body = b"\n " + json.dumps(commits(LIMIT, reset=is_reset), indent=1).encode()
        for _ in range(2):
            reply = await client.call(
                "POST", "/broker/commit", body, headers={b"idempotency-key": b"k"} if is_reset else {}, ok=200
            )
            assert len(reply.json()["results"]) == LIMIT
        assert (await client.get(f"/broker/groups/{GROUP}"))["lag"] == 0


@pytest.mark.parametrize(
    ("body", "status", "code"),
    [
        pytest.param(commits(LIMIT + 1), 413, "payload_too_large", id="one too many"),
        pytest.param([{}] * 1_000_000, 413, "payload_too_large", id="empty objects"),
        pytest.param([*commits(LIMIT - 1), {"ofset": 0}], 400, "invalid_request", id="a misspelt field at the end"),
        pytest.param(json.dumps(commits(LIMIT)).encode()[:-1], 400, "invalid_json", id="truncated"),
        pytest.param(json.dumps(commits(LIMIT)).encode() + b" x", 400, "invalid_json", id="trailing text"),
        pytest.param(b"[" + b"1," * 100_000, 400, "invalid_json", id="truncated numbers"),
        pytest.param(commits(1, topic_id="x" * 1_000_000), 404, "topic_not_found", id="a long topic ID"),
        pytest.param(commits(1, epoch="x" * 1_000_000), 409, "epoch_changed", id="a long epoch"),
        pytest.param(commits(1, member="x" * 1_000_000), 400, "invalid_request", id="a long member"),
        pytest.param({"group": GROUP, "cursor": "Ag" + "A" * 1_000_000}, 400, "invalid_request", id="a long cursor"),
    ],
)
async def test_an_invalid_large_commit_changes_nothing(body, status, code):
    async with running() as client:
        await client.post(f"/broker/topics/{TOPIC}/produce?partition=0", b"x")
        before = client.node.broker.applied_index
        reply = await client.call("POST", "/broker/commit", body, ok=status)
        assert reply.json()["error"] == code
        assert len(reply.body) < 4000
        assert client.node.broker.applied_index == before
