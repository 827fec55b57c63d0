"""A backlog that has filled the disk drains and frees it, although the producer has its worker's token."""

import attrs
import pytest
import trio

from tests.system.full_disks.applications import Data
from tests.system.full_disks.cluster import small_cluster
from tests.system.full_disks.scenario import MIB, draw_plain

pytestmark = pytest.mark.slow

QUEUE = "/broker/queue/logs/q"


@pytest.fixture
def no_background_log_cleaning():
    """Override the fixture of that name, because the log cleaner is what resumes writes."""


@pytest.mark.parametrize(("failures", "reason", "dead"), [(1, "", 0), (1, "ConnectionError", 0), (3, "ValueError", 1)])
async def test_writes_resume_without_an_operator(tmp_path, failures, reason, dead):
    scenario = attrs.evolve(draw_plain(0), disk_bytes=(16 * MIB,), has_archive=False)
    async with small_cluster(tmp_path, scenario) as cluster:
        data = Data(cluster)
        retention = {"ttl_ms": 1, "keep_unfinished": True}
        await cluster.insist("POST", "/broker/topics", {"name": "logs", "partitions": 1, "retention": retention})
        await cluster.insist("PUT", QUEUE, {"max_attempts": 3, "dead_letter": "dead", "backoff_ms": [1]})
        for _ in range(4):
            while await data.produce(100_000):
                await trio.sleep(0.05)
            await trio.sleep(1)

        accepted_bytes = data.accepted_bytes
        with trio.fail_after(60):
            while data.accepted_bytes < accepted_bytes + 2 * MIB:
                jobs = (await cluster.call("producer", "POST", f"{QUEUE}/receive?limit=5")).json().get("messages", ())
                await data.produce(100_000)
                for job in jobs:
                    is_failure = job["offset"] == 0 and failures > 0
                    failures -= is_failure
                    verb, fields = ("nack", {"reason": reason}) if is_failure else ("ack", {})
                    await cluster.call("producer", "POST", f"{QUEUE}/{verb}", {"receipts": [job["receipt"]], **fields})
                await trio.sleep(0.25)
        assert (await cluster.insist("GET", QUEUE))["dead"] == dead
