"""An outbound webhook follows its queue's pause, and passes on the headers of a schedule."""

from ayder.formats.rfc3339 import parse_time
from tests.http.webhooks.hooks import SECRET, configured, entry, receiving, secret_file
from tests.support.waiting import until


async def test_a_paused_hook_sends_nothing_until_it_is_resumed(tmp_path):
    files = [secret_file(tmp_path, "secret", SECRET)]
    async with receiving() as receiver, configured(tmp_path, "") as node:
        await node.client.produce("t", b"a")
        await node.client.call("PUT", "/broker/queue/t/g", {}, ok=200)
        await node.client.post("/broker/queue/t/g/pause")
        await node.reconfigure(entry("out", topic="t", group="g", url=receiver.url, secret_files=files))
        while not (described := await node.client.get("/broker/queue/t/g"))["recent_workers"]:
            pass
        assert (described["webhook"]["state"], described["ready"], receiver.bodies) == ("paused", 1, [])
        await node.client.post("/broker/queue/t/g/resume")
        await until(lambda: receiver.bodies == [b"a"])


async def test_a_receiver_learns_the_time_of_an_occurrence(tmp_path):
    files = [secret_file(tmp_path, "secret", SECRET)]
    async with receiving() as receiver, configured(tmp_path, "") as node:
        await node.client.call("PUT", "/schedules/s", {"topic": "t", "value": "v", "cron": "@yearly"}, ok=200)
        run = await node.client.post("/schedules/s/run")
        await node.reconfigure(entry("out", topic="t", group="g", url=receiver.url, secret_files=files))
        (call,) = await until(lambda: receiver.calls)
        assert (call.headers["ayder-schedule"], parse_time(call.headers["ayder-scheduled-at"])) == ("s", run["scheduled_at_ms"])
