"""The parts of responses that only the clients of 0.15.0 read. Without them, those clients fail or stop retrying."""

import pytest

from ayder.model.commands import NEWEST_LEVEL
from ayder.model.levels import FLOOR_LEVEL
from tests.support.in_process import running


@pytest.mark.parametrize(("setting", "level"), [("auto", NEWEST_LEVEL), ("manual", FLOOR_LEVEL)])
async def test_health_reports_the_feature_level(setting, level):
    async with running(cluster__raise_feature_level=setting) as client:
        await client.produce("t", b"0")
        assert (await client.call("GET", "/health")).headers[b"ayder-feature-level"] == b"%d" % level


@pytest.mark.parametrize("target", ["/broker/topics/t/0/records?", "/broker/topics/t/records?", "/broker/records?topics=t&"])
async def test_a_read_confirms_its_bounds(target):
    async with running() as client:
        await client.produce("t", b"0")
        assert (await client.get(f"{target}since=0"))["bounded"] is True


async def test_a_listing_of_dead_jobs_confirms_its_order():
    async with running() as client:
        await client.produce("t", b"0")
        await client.call("PUT", "/broker/queue/t/q", {"dead_letter": "dead"}, ok=200)
        assert (await client.get("/broker/queue/t/q/jobs?state=dead&newest_first=1"))["newest_first"] is True


async def test_a_listing_with_writers_names_the_last_erasure_even_if_there_is_none():
    async with running() as client:
        assert (await client.get("/kv/table?writers=1&limit=1"))["last_erasure"] == 0
