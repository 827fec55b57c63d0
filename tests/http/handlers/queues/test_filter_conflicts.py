"""A second subscription cannot replace a queue's filter by accident, which would finish the first one's jobs unseen."""

import pytest
import trio

from tests.http.handlers.queues.queue_requests import QUEUE, receive, send, values
from tests.support.in_process import running

FIRST = {"key_prefix": "eu.", "header": "type:a,b"}


async def put_filter(client, conditions, query="", ok=200):
    return (await client.call("PUT", f"{QUEUE}/filter{query}", conditions, ok=ok)).json()


async def filtered_queue(client, conditions=FIRST):
    await send(client, *({"value": kind, "key": "eu.ann", "headers": {"type": kind}, "partition": 0} for kind in "abc"))
    await put_filter(client, conditions)


@pytest.mark.parametrize(
    ("first", "second", "both"),
    [
        (FIRST, {"key_prefix": "eu.", "header": "Type: c,b"}, {"key_prefix": "eu.", "header": "type:a,b,c"}),
        (FIRST, {"key_prefix": "eu.", "header": "type:a"}, FIRST),
        ({"header": "type:a"}, {"header": "type:c*"}, {"header": "type:a,c*"}),
        (FIRST, {"key_prefix": "us.", "header": "type:a,b"}, None),
        (FIRST, {"key_prefix": "eu.", "header": "kind:a,b"}, None),
        (FIRST, {"key_prefix": "eu."}, None),
        ({"key_prefix": "eu."}, FIRST, None),
        (FIRST, {"key_prefix": "eu.", "header": "type:" + ",".join("cdefghijklmnopq")}, None),
    ],
)
async def test_a_different_filter_is_refused_and_the_error_says_how_to_select_both(first, second, both):
    async with running() as client:
        await filtered_queue(client, first)
        before = client.node.broker.applied_index
        error = await put_filter(client, second, ok=409)
        assert (error["error"], error["outcome"]) == ("condition_failed", "not_applied")
        assert client.node.broker.applied_index == before
        assert (both["header"] if both else "another group") in error["message"]
        assert error["filter"] == first
        assert error.get("combined_filter") == both


@pytest.mark.parametrize(
    ("second", "query", "delivered"),
    [
        pytest.param(FIRST, "", "ab", id="the same"),
        pytest.param({"key_prefix": "eu.", "header": "TYPE: b, a"}, "", "ab", id="the same in other words"),
        pytest.param({}, "", "abc", id="none"),
        pytest.param({"header": "type:c"}, "?force=1", "c", id="forced"),
    ],
)
async def test_a_filter_is_repeated_removed_or_forced(second, query, delivered):
    async with running() as client:
        await filtered_queue(client)
        await put_filter(client, second, query)
        assert values(await receive(client)) == list(delivered)


async def test_of_two_concurrent_filters_for_a_new_queue_one_is_refused():
    replies = {}

    async def subscribe(kind):
        replies[kind] = await put_filter(client, {"header": f"type:{kind}"}, ok=None)

    async with running() as client:
        await client.post("/broker/topics", {"name": "t"})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(subscribe, "a")
            nursery.start_soon(subscribe, "b")
        [accepted] = [kind for kind, reply in replies.items() if reply["ok"]]
        assert (await client.get(QUEUE))["filter"] == {"header": f"type:{accepted}"}
