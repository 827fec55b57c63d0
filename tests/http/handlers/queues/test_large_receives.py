"""Large records of a queue are encoded in a thread, and the response is the same as on the event loop."""

import pytest

from ayder.http.handlers.queues import responses
from tests.support.clocks import Clocks
from tests.support.in_process import running

RECEIVE = "/broker/queue/t/g/receive?max_bytes=16000000&limit=3"


async def conversation():
    """Return the response bodies of a first receive (which waits for its queue), a redelivery, and a receive that also
    acknowledges.
    """
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        for number in range(6):
            await client.post(f"/broker/topics/t/produce?key=k{number}", bytes([number]) * 200_000)
        first = await client.call("POST", RECEIVE, ok=200)
        await client.post("/broker/queue/t/g/nack", {"receipts": receipts(first), "delay_ms": 0})
        again = await client.call("POST", RECEIVE, ok=200)
        last = await client.call("POST", RECEIVE, {"ack": receipts(again)}, ok=200)
        assert [one["attempt"] for one in again.json()["messages"]] == [2, 2, 2] and last.json()["acked"] == 3
        return first.body, again.body, last.body


def receipts(reply):
    return [one["receipt"] for one in reply.json()["messages"]]


@pytest.mark.slow
async def test_large_records_are_not_encoded_on_the_event_loop(monkeypatch):
    Clocks().use(monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(responses, "is_slow", lambda *_, **__: False)
        inline = await conversation()
    monkeypatch.setattr(responses, "with_receipts", lambda *_, **__: pytest.fail("encoded on the event loop"))
    assert await conversation() == inline
