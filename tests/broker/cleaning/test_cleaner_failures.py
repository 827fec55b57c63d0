"""A failure for one segment does not stop the log cleaner's work on the others, and a retry does not repeat that work."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress

import pytest

from ayder.broker.cleaning import erasure, log_cleaner
from ayder.model.errors import CorruptLog
from ayder.storage.aof import AofLogStore
from tests.support.lives import node_on_disk
from tests.support.stored_bytes import revealed
from tests.support.waiting import until

SECRET = b"lives-in-elm-street"
SEGMENTS = 5


async def fill(client):
    """Write segments 1 to ``SEGMENTS``, each with one record that has the key ``k``."""
    await client.post("/broker/topics", {"name": "t", "partitions": 1})
    for _ in range(SEGMENTS):
        await client.post("/broker/topics/t/produce?key=k", SECRET * 100)
        await client.post("/admin/snapshot")


def fail_for(monkeypatch, method, segment_ids, error):
    """Make a method of the store raise while its segment is in ``segment_ids``. Return the calls by segment id."""
    calls, real = Counter(), getattr(AofLogStore, method)

    def failing(store, segment_id, *arguments):
        calls[segment_id] += 1
        if segment_id in segment_ids:
            raise error
        return real(store, segment_id, *arguments)

    monkeypatch.setattr(AofLogStore, method, failing)
    return calls


def with_secret(path):
    while True:
        with suppress(FileNotFoundError):  # the cleaner removed a file that was listed
            return sorted(file.name for file in (path / "log").iterdir() if SECRET in revealed(file.read_bytes()))


@pytest.mark.slow
@pytest.mark.contained_failures
@pytest.mark.parametrize("method", ["compacted_bytes", "drop_segment"])
async def test_collection_skips_a_failing_segment_and_retries_it_without_another_trim(tmp_path, monkeypatch, method):
    monkeypatch.setattr(log_cleaner, "_COLLECT_INTERVAL_S", 0.02)
    monkeypatch.setattr(log_cleaner, "_PAUSE_FACTOR", 0)
    monkeypatch.setattr("ayder.supervision.FIRST_DELAY_S", 0.02)
    monkeypatch.setattr(log_cleaner, "neighbours_to_join", lambda *_: [])
    async with node_on_disk(tmp_path) as client:
        await fill(client)
        failing = {1}
        fail_for(monkeypatch, method, failing, KeyError("a bug"))
        await client.ask("DELETE", "/broker/topics/t")
        await client.post("/admin/sealed/gc", {})
        await client.node.cleaner.noop_entries.append()
        await client.post("/admin/snapshot")
        await until(lambda: len(with_secret(tmp_path)) == 1)
        assert client.node.supervisor.failing() == {"log_collection": "KeyError"}
        await until(lambda: client.node.supervisor.totals()["log_collection"] > 3)
        failing.clear()
        await until(lambda: not with_secret(tmp_path))


@pytest.mark.sampled
@pytest.mark.parametrize("method", ["holds_erased", "erase_records"])
async def test_an_erasure_skips_a_damaged_segment_and_searches_no_other_segment_twice(tmp_path, monkeypatch, method):
    monkeypatch.setattr(erasure, "_POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(erasure, "_RETRY_S", 0.01)
    async with node_on_disk(tmp_path) as client:
        await fill(client)
        failing = {2}
        calls = fail_for(monkeypatch, method, failing, CorruptLog("damaged"))
        searches = fail_for(monkeypatch, "holds_erased", (), None)
        begun = await client.post("/broker/erase", {"keys": ["k"], "topics": ["t"]})
        await until(lambda: calls[2] >= 5)
        assert len(with_secret(tmp_path)) == 1 and not (await client.get(f"/broker/erase/{begun['id']}"))["done"]
        failing.clear()
        await until(lambda: client.node.broker.erased.done_index)
        assert not with_secret(tmp_path)
        assert {count for segment_id, count in searches.items() if segment_id != 2} == {1}


@pytest.mark.slow
async def test_an_erasure_finds_records_that_were_merged_into_a_segment_it_had_already_searched(tmp_path, monkeypatch):
    monkeypatch.setattr(erasure, "_POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(erasure, "_RETRY_S", 0.01)
    async with node_on_disk(tmp_path) as client:
        await client.produce("other", b"x" * 2000)
        await client.post("/admin/snapshot")
        await fill(client)
        cleaner = client.node.cleaner
        released = cleaner.eligibility.released

        async def merge_first(segments):
            monkeypatch.setattr(cleaner.eligibility, "released", released)
            await cleaner.collect()
            assert 2 not in {info.segment_id for info in client.node.broker.store.segments()}
            return await released(segments)

        monkeypatch.setattr(cleaner.eligibility, "released", merge_first)
        await client.post("/broker/erase", {"keys": ["k"], "topics": ["t"]})
        await until(lambda: client.node.broker.erased.done_index)
        assert not with_secret(tmp_path)
