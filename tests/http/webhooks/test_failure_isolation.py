"""An unexpected exception for one hook, or in the prefetch for one topic, does not stop the work for the others."""

from __future__ import annotations

import pytest

from ayder.broker.queues.selection.prefetcher import Prefetcher
from ayder.http.webhooks.delivery import Delivery
from tests.http.webhooks.hooks import SECRET, configured, entry, receiving, secret_file
from tests.support.in_process import running
from tests.support.waiting import until

pytestmark = pytest.mark.contained_failures


@pytest.mark.sampled
@pytest.mark.parametrize("method", ["__init__", "run", "_step"])
async def test_a_failing_hook_does_not_stop_the_others(tmp_path, monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    original = getattr(Delivery, method)

    def fail_for_one(self, *arguments):
        if (arguments[1] if method == "__init__" else self.hook).config.group == "bad":
            raise ZeroDivisionError
        return original(self, *arguments)

    monkeypatch.setattr(Delivery, method, fail_for_one)
    files = [secret_file(tmp_path, "secret", SECRET)]
    async with receiving() as receiver, configured(tmp_path, "") as node:
        await node.client.produce("t", b"one")
        hooks = [entry("out", topic="t", group=group, url=receiver.url, secret_files=files) for group in ("bad", "good")]
        await node.reconfigure("".join(hooks))
        await until(lambda: receiver.bodies == [b"one"])
        assert node.client.node.supervisor.failing() == {"webhooks": "ZeroDivisionError"}


async def test_a_failing_prefetch_does_not_stop_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    original, prefetched = Prefetcher._read, []

    async def fail_for_one(self, partition, offset) -> None:
        if partition is client.node.broker.topic("bad").partitions[0]:
            raise ZeroDivisionError
        await original(self, partition, offset)
        prefetched.append(offset)

    monkeypatch.setattr(Prefetcher, "_read", fail_for_one)
    async with running(storage__tail_cache_bytes=0) as client:
        for topic in ("bad", "good"):
            await client.post("/broker/topics", {"name": topic, "partitions": 1})
            for _ in range(3):
                await client.produce(topic, *[b"x"] * 1000)
            assert (await client.post(f"/broker/queue/{topic}/g/receive"))["count"] == 10
        await until(lambda: prefetched == [1000])
        assert client.node.supervisor.totals()["queue_prefetch"] == 1
