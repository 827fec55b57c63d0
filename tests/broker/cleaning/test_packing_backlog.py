"""Packing keeps up with its backlog, or says why it does not."""

import random

import pytest
import trio

from ayder.broker.cleaning.pacing import Backlog, share_for
from ayder.storage.internal_capabilities import reserve_of
from tests.support.clocks import Clocks
from tests.support.lives import node_on_disk, put
from tests.support.packed_logs import cover, packed, write

AGE_MS = 600_000


@pytest.fixture
def clocks(monkeypatch):
    monkeypatch.setattr("ayder.broker.cleaning.log_cleaner._COLLECT_INTERVAL_S", 2.0)
    return Clocks().use(monkeypatch)


def limit_free_space(client, monkeypatch, free_bytes):
    monkeypatch.setattr(type(reserve_of(client.node.broker.store).without), "free_bytes", lambda *_: free_bytes())


@pytest.mark.parametrize("cpu_per_record_s", [11e-6, 40e-6])
def test_the_backlog_settles_at_10_000_records_a_second(cpu_per_record_s):
    record_bytes, backlog, sizes = 280, 0, []
    for _ in range(3600):
        backlog = max(0, backlog + record_bytes * (10_000 - share_for(backlog) / cpu_per_record_s))
        sizes.append(backlog)
    assert sizes[-1] == pytest.approx(sizes[-600], rel=0.01) and sizes[-1] < 256 << 20
    assert (share_for(0), share_for(1 << 40)) == (0.04, 0.5)


@pytest.mark.parametrize(
    ("sizes", "keeps_growing"),
    [([1, 2, 3, 4], True), ([9, 1, 1, 2, 2], True), ([1, 2, 3], False), ([5, 5, 5, 5], False), ([1, 9, 8, 9], False)],
)
def test_a_backlog_keeps_growing_if_it_grew_without_shrinking_for_three_intervals(sizes, keeps_growing):
    backlog = Backlog(10)
    for number, size in enumerate(sizes):
        backlog.update(size, 10 * number)
    assert backlog.keeps_growing == keeps_growing


@pytest.mark.slow
async def test_a_round_paces_itself_by_its_backlog(virtual_time, tmp_path, clocks, monkeypatch):
    monkeypatch.setattr("ayder.broker.cleaning.pacing._MAX_SHARE_BYTES", 100_000)
    async with node_on_disk(tmp_path, storage__segment_blocks=1000) as client:
        await write(client, 6, 20_000)
        await cover(client)
        store, pacer, shares = client.node.broker.store, client.node.cleaner.packer.pacer, []
        pack_segment = store.pack_segment
        monkeypatch.setattr(store, "pack_segment", lambda *arguments: shares.append(pacer.share) or pack_segment(*arguments))
        clocks.pass_ms(AGE_MS)
        await trio.sleep(25)
        assert shares[0] == 0.5 and pacer.share == 0.04


@pytest.mark.slow
async def test_segments_that_fit_are_packed_first_and_make_space_for_the_others(virtual_time, tmp_path, clocks, monkeypatch):
    async with node_on_disk(tmp_path, storage__segment_blocks=1000, storage__segment_bytes=1 << 20) as client:
        for size in (100_000, 40_000, 40_000, 40_000):
            await write(client, 1, size)
            await client.post("/admin/snapshot")
        await cover(client)

        def log_bytes():
            return sum(info.size_bytes for info in client.node.broker.store.segments())

        disk_bytes = log_bytes() + 100_000
        limit_free_space(client, monkeypatch, lambda: disk_bytes - log_bytes())
        clocks.pass_ms(AGE_MS)
        await trio.sleep(25)
        assert log_bytes() < 20_000


@pytest.mark.slow
async def test_a_backlog_that_keeps_growing_is_reported_until_it_is_packed(virtual_time, tmp_path, clocks, monkeypatch):
    async def report():
        lines = (await client.call("GET", "/metrics")).body.decode().splitlines()
        gauges = {line.split()[0]: float(line.split()[1]) for line in lines if line.startswith("ayder_packing_")}
        return gauges["ayder_packing_backlog_bytes"], gauges["ayder_packing_behind"], (await client.get("/ready"))["warnings"]

    async with node_on_disk(tmp_path, storage__pack_after_ms=1000) as client:
        with monkeypatch.context() as patched:
            limit_free_space(client, patched, lambda: 1000)
            for _ in range(8):
                await write(client, 3, 40_000)
                clocks.pass_ms(10_000)
                await trio.sleep(10)
            backlog_bytes, is_behind, (warning,) = await report()
            assert backlog_bytes > 400_000 and is_behind and "not enough free disk space" in warning
        await trio.sleep(10)
        assert (await report())[1:] == (0, [])


@pytest.mark.slow
async def test_a_growing_backlog_that_is_too_small_to_pack_is_not_reported(virtual_time, tmp_path, clocks, monkeypatch):
    monkeypatch.setattr("ayder.broker.cleaning.packing._MIN_EARLY_BYTES", 8 << 20)
    async with node_on_disk(tmp_path, storage__pack_after_ms=1000) as client:
        limit_free_space(client, monkeypatch, lambda: 1000)
        for _ in range(8):
            await write(client, 3, 40_000)
            clocks.pass_ms(10_000)
            await trio.sleep(10)
        backlog = client.node.cleaner.packer.backlog
        assert backlog.keeps_growing and backlog.size_bytes > 400_000
        assert (await client.get("/ready"))["warnings"] == []


@pytest.mark.slow
async def test_one_burst_after_a_quiet_period_is_not_reported(virtual_time, tmp_path, clocks):
    async with node_on_disk(tmp_path, storage__pack_after_ms=1000) as client:
        await trio.sleep(45)
        for _ in range(5):
            await put(client, b"state", b"1")  # the segments now wait one round for an export
            await write(client, 3, 40_000)
        clocks.pass_ms(10_000)
        sizes = []
        for _ in range(10):
            await trio.sleep(1)
            sizes.append(client.node.cleaner.packer.backlog.size_bytes)
            assert (await client.get("/ready"))["warnings"] == []
        assert max(sizes) > 400_000 and sizes[-1] < 100_000


@pytest.mark.slow
async def test_packing_exports_the_kv_store_only_for_twice_its_size_including_the_history(virtual_time, tmp_path, clocks):
    async def age(record_bytes):
        await write(client, 1, record_bytes)
        clocks.pass_ms(AGE_MS)
        await trio.sleep(25)
        return await client.node.kv_flusher.exported_index(), sum(info.last_index for info in packed(client)[-1:])

    async with node_on_disk(tmp_path, storage__segment_blocks=1000, storage__segment_bytes=8 << 20) as client:
        for _ in range(4):
            await put(client, b"state", random.Random(1).randbytes(100_000))
        await client.post("/admin/snapshot")
        exported, packed_until = await age(300_000)
        assert packed_until > exported, "an unchanged store does not hold packing up"
        await put(client, b"heartbeat", b"1")
        assert await age(300_000) == (exported, packed_until)
        later_export, later_packed = await age(900_000)
        assert later_export > exported and later_packed > packed_until
