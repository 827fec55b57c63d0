"""A dead job does not come to read as finished, through a change of the dead-letter topic or a redrive that fails."""

import pytest

from tests.http.handlers.queues.queue_requests import QUEUE, create, finish_all, send
from tests.support.in_process import running

CHANGES = {
    "patch": ("PATCH", QUEUE, {"dead_letter": "other"}),
    "clear": ("PATCH", QUEUE, {"dead_letter": None}),
    "put": ("PUT", QUEUE, {"dead_letter": "other"}),
    "omit": ("PUT", QUEUE, {}),
    "consumers": ("PUT", "/broker/groups/g/topics/t", {"dead_letter": "other"}),
}


async def job(client, offset):
    return await client.get(f"{QUEUE}/jobs/0/{offset}")


async def make_dead_job(client):
    await create(client)
    await client.produce("t", b"fails")
    await finish_all(client, "nack")
    await client.post(f"{QUEUE}/release", {"worker": "w"})


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("remedy", ["force", "discard"])
async def test_the_dead_letter_topic_is_not_changed_under_its_dead_letters(change, remedy, monkeypatch):
    method, path, body = CHANGES[change]
    async with running() as client:
        await make_dead_job(client)
        monkeypatch.setattr(type(client.node.queues), "has_live_worker", lambda *_, **__: False)

        refusal = (await client.call(method, path, body, ok=409)).json()
        assert (refusal["error"], refusal["dead_letters"]) == ("condition_failed", 1)
        assert (await job(client, 0))["state"] == "dead"
        await client.get("/broker/topics/other", ok=404)

        if remedy == "discard":
            await client.post(f"{QUEUE}/discard", {"all": True})
        await client.call(method, path + ("?force=1" if remedy == "force" else ""), body, ok=200)
        assert (await client.get(QUEUE))["dead_letter"] == body.get("dead_letter")


async def test_other_settings_can_change_and_the_old_topic_brings_its_dead_letters_back():
    async with running() as client:
        await make_dead_job(client)
        await client.call("PATCH", QUEUE, {"max_attempts": 3}, ok=200)
        await client.call("PUT", QUEUE, {"dead_letter": "dead"}, ok=200)
        await client.call("PATCH", f"{QUEUE}?force=1", {"dead_letter": "other"}, ok=200)
        await client.call("PATCH", QUEUE, {"dead_letter": "dead"}, ok=200)
        assert (await job(client, 0))["state"] == "dead"


async def test_every_earlier_job_names_the_one_that_is_dead_again():
    async with running() as client:
        await make_dead_job(client)
        await client.produce("t", b"fails")  # the same value, but another job
        await finish_all(client, "ack")
        for earlier, dead in (([0], 2), ([0, 2], 3)):
            await client.post(f"{QUEUE}/redrive")
            assert "dead_again" not in await job(client, 0)
            await finish_all(client, "nack")
            for offset in earlier:
                assert (await job(client, offset))["dead_again"] == {"partition": 0, "offset": dead}
            assert "dead_again" not in await job(client, 1)

        await client.post(f"{QUEUE}/discard", {"all": True})
        assert "dead_again" not in await job(client, 0)


async def test_a_forwarded_record_does_not_repeat_the_job_whose_headers_it_has():
    async with running() as client:
        await create(client)
        await client.produce("t", b"succeeds")
        await finish_all(client, "ack")
        await send(client, {"value": "fails", "headers": {"ayder-first-job": "0 0", "ayder-only-for": "g"}})
        await finish_all(client, "nack")
        assert "dead_again" not in await job(client, 0)
