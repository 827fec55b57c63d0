"""The idempotency keys of administrative requests. ``system/lost_responses/test_administration.py`` tries every route."""

import pytest
import trio

from ayder.broker.groups import idle_groups
from ayder.broker.writing.request_keys import Answer, decode_answer, encode_answer
from ayder.model.commands import DeleteTopic
from tests.support.erasure import erased, holding
from tests.support.in_process import running, scoped_tokens
from tests.support.three_nodes import hand_over, three_nodes
from tests.support.waiting import settled

KEY = {b"idempotency-key": b"k"}
RESET = "/broker/groups/g/reset"
EARLIEST = {"topic": "t", "to": "earliest"}


async def keyed(client, method, path, body=b"", *, ok=200):
    return (await client.call(method, path, body, headers=KEY, ok=ok)).json()


async def commit(client, next_offset):
    await client.post("/broker/commit", {"topic": "t", "group": "g", "partition": 0, "next_offset": next_offset})


async def lag(client):
    return (await client.get("/broker/groups/g"))["lag"]


@pytest.mark.parametrize(
    ("answer", "stored"),
    [
        (Answer(), b'[null,"",null]'),
        (Answer({"ok": True, "batch_id": 0}, "batch_id"), b'[{"ok":true,"batch_id":0},"batch_id",null]'),
        (Answer({"topic": "t"}, error=("TOPIC_NOT_FOUND", "gone")), b'[{"topic":"t"},"",["TOPIC_NOT_FOUND","gone"]]'),
    ],
)
def test_the_stored_format_does_not_change(answer, stored):
    assert encode_answer(answer) == stored
    assert decode_answer(stored) == answer


async def test_a_seek_and_its_key_take_one_entry_and_a_duplicate_none():
    async with running() as client:
        await client.produce("t", b"0")
        await keyed(client, "DELETE", "/broker/topics/none", ok=404)  # the first key is preceded by the policy for keys
        before = client.node.broker.applied_index
        for _ in range(2):
            reply = await client.call("POST", RESET, EARLIEST, headers={b"idempotency-key": b"seek"}, ok=200)
            assert reply.json()["batch_id"] == client.node.broker.applied_index == before + 1


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("DELETE", "/broker/groups/h", b""),
        ("DELETE", "/broker/groups/g?force=1", b""),
        ("DELETE", "/broker/topics/g", b""),
        ("POST", RESET, EARLIEST),
    ],
)
async def test_a_key_is_refused_for_another_request(method, path, body):
    async with running() as client:
        await client.produce("t", b"0", b"1")
        await keyed(client, "DELETE", "/broker/groups/g")
        await commit(client, 1)
        assert (await keyed(client, method, path, body, ok=422))["error"] == "idempotency_key_reused"
        assert await lag(client) == 1


async def test_a_key_is_refused_for_another_body_but_not_for_another_way_to_the_leader():
    async with running() as client:
        await client.produce("t", b"0")
        await keyed(client, "POST", RESET, EARLIEST)
        await keyed(client, "POST", RESET, {**EARLIEST, "to": "latest"}, ok=422)
        assert (await keyed(client, "POST", f"{RESET}?forward=1", EARLIEST))["duplicate"]


async def test_a_token_does_not_get_the_response_to_another():
    async with running(scoped_tokens(other="consume:u")) as client:
        await client.produce("t", b"0")
        await keyed(client, "POST", RESET, EARLIEST)
        await keyed(client.holding("other"), "POST", RESET, EARLIEST, ok=403)


@pytest.mark.parametrize("path", ["/broker/topics/t", "/broker/queue/t/g"])
async def test_a_delayed_duplicate_of_a_rejected_request_is_rejected_too(path):
    async with running() as client:
        first = await keyed(client, "DELETE", path, ok=404)
        await client.produce("t", b"0")
        await client.call("PUT", "/broker/queue/t/g", {}, ok=200)
        assert await keyed(client, "DELETE", path, ok=404) == first | {"duplicate": True}
        await client.get(path)


@pytest.mark.parametrize("key", [b"undefined", b"k" * 1000])
async def test_an_invalid_key_changes_nothing(key):
    async with running() as client:
        await client.produce("t", b"0")
        await client.call("DELETE", "/broker/topics/t", headers={b"idempotency-key": key}, ok=400)
        await client.get("/broker/topics/t")


async def test_an_invalid_request_stores_nothing():
    async with running() as client:
        await client.produce("t", b"0")
        await keyed(client, "POST", RESET, {"topic": "t", "to": "nowhere"}, ok=400)
        assert "duplicate" not in await keyed(client, "POST", RESET, EARLIEST)


async def test_a_command_that_fails_when_it_is_applied_is_not_repeated_as_a_success(monkeypatch):
    async with running() as client:
        await client.produce("t", b"0")
        proposer = client.node.broker.proposer
        drain = proposer.drain

        async def drain_and_delete():
            await drain()
            proposer.propose(DeleteTopic("t"))

        monkeypatch.setattr(proposer, "drain", drain_and_delete)
        await keyed(client, "POST", RESET, EARLIEST, ok=404)
        monkeypatch.undo()
        assert (await keyed(client, "POST", RESET, EARLIEST, ok=404))["duplicate"]


async def test_a_retry_waits_for_the_command_of_an_attempt_whose_client_has_left(monkeypatch):
    async with running() as client:
        await client.produce("t", b"0")
        proposals = client.node.broker.proposals
        monkeypatch.setattr(proposals, "take_block", lambda: None)
        monkeypatch.setattr(client.node.kv, "idempotency_window", lambda *_: client.node.idempotency._kv_window)
        with trio.move_on_after(0.1):
            await keyed(client, "DELETE", "/broker/topics/t")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.post, "/broker/topics", {"name": "t"})
            await settled()
            nursery.start_soon(keyed, client, "DELETE", "/broker/topics/t")
            await settled()
            monkeypatch.undo()
            client.node.driver.poke()
        await client.get("/broker/topics/t")


async def test_an_attempt_that_outlasts_its_term_does_not_follow_a_retry_at_another_leader(monkeypatch):
    async with three_nodes() as cluster, trio.open_nursery() as nursery:
        first = cluster.leader
        await first.produce("t", b"0", b"1")
        is_back = trio.Event()

        async def slow_offset(*_):
            monkeypatch.undo()
            await is_back.wait()
            return 0

        monkeypatch.setattr("ayder.http.handlers.consume.groups.offset_at", slow_offset)
        nursery.start_soon(lambda: first.call("POST", RESET, EARLIEST, headers=KEY))
        await trio.sleep(0.1)
        second = await hand_over(cluster)
        await keyed(second, "POST", RESET, EARLIEST)
        await commit(second, 2)
        await hand_over(cluster, first)
        is_back.set()
        await trio.sleep(1)
        assert await lag(first) == 0


async def test_the_deletion_of_a_large_group_is_not_repeated(monkeypatch):
    monkeypatch.setattr(idle_groups, "_MAX_COMMITS_PER_ENTRY", 2)
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 3})
        await client.produce("t", b"0", b"1")
        await client.post(RESET, EARLIEST)
        proposer = client.node.broker.proposer
        propose = proposer.propose_removal

        def propose_and_leave(commands):
            connection.cancel()
            return propose(commands)

        monkeypatch.setattr(proposer, "propose_removal", propose_and_leave)
        with trio.CancelScope() as connection:
            await keyed(client, "DELETE", "/broker/groups/g")
        await commit(client, 1)
        lost = await keyed(client, "DELETE", "/broker/groups/g", ok=500)
        assert (lost["error"], lost["outcome"]) == ("result_lost", "unknown")
        assert await lag(client) == 1


async def test_a_seek_in_a_rocket_topic_is_not_repeated():
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1, "storage": "rocket"})
        await client.produce("t", b"0", b"1")
        await keyed(client, "POST", RESET, EARLIEST)
        await commit(client, 2)
        assert (await keyed(client, "POST", RESET, EARLIEST))["duplicate"]
        assert await lag(client) == 0


async def test_no_stored_response_keeps_erased_data(tmp_path):
    async with running(storage__log="aof", storage__data_dir=tmp_path) as client:
        await client.post("/broker/topics/t/produce?key=private-key", {"name": "private-row"})
        query = {"source": {"topic": "t"}, "into": {"topic": "out"}}
        schedule = {"topic": "t", "every_ms": 86_400_000, "key": "private-key", "value": "private-value"}
        requests = [
            ("PUT", "/streams/q?dry_run=1", query),
            ("PUT", "/schedules/s", {**schedule, "headers": {"h": "private-header"}}),
            ("POST", "/schedules/s/pause", b""),
            ("POST", "/broker/erase", {"keys": ["private-key"], "topics": ["t"]}),
        ]
        for method, path, body in requests:
            reply = await client.call(method, path, body, headers={b"idempotency-key": path.encode()}, ok=200)
        await erased(client, reply.json()["id"])
        assert holding(tmp_path, b"private-") == []


async def test_a_warning_that_quotes_a_record_is_not_stored():
    async with running() as client:
        await client.produce("t", b'{"amount":"private"}')
        query = {
            "source": {"topic": "t"},
            "aggregate": {"measures": [{"op": "sum", "field": "amount"}]},
            "into": {"topic": "out"},
        }
        assert "private" in str(await keyed(client, "PUT", "/streams/q", query))
        assert await keyed(client, "PUT", "/streams/q", query) == {"ok": True, "stream": "q", "created": True, "duplicate": True}
