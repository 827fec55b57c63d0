"""The budget for the KV store's idempotency keys."""

import random
from collections import Counter

import pytest
import trio

from ayder.kv import idempotency_budget
from ayder.kv.commands import namespace_prefix
from ayder.kv.idempotency import held_keys
from tests.support.clocks import Clocks
from tests.support.in_process import running


def test_the_share_is_what_is_left_after_taking_from_the_largest_namespaces():
    rng = random.Random(1)
    for _ in range(200):
        sizes = [rng.randrange(12) for _ in range(rng.randint(1, 6))]
        max_keys = rng.randrange(40)
        share = idempotency_budget.share_of(Counter(sizes), max_keys)
        while sum(sizes) > max_keys:
            sizes = [min(size, max(sizes) - 1) for size in sizes]
        assert share == max(sizes)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"topics__idempotency_window_entries": 1000}], ids=["default", "strict window"])
async def test_the_busiest_namespaces_lose_their_oldest_keys_after_two_minutes(settings, monkeypatch, virtual_time):
    clocks = Clocks().use(monkeypatch)
    monkeypatch.setattr(idempotency_budget, "KEYS_AT_ONCE", 3)
    monkeypatch.setattr(idempotency_budget, "_NAMESPACES_AT_ONCE", 2)
    written = {"a": 2, "b": 40, "c": 30}

    async def is_duplicate(name, number):
        return (await client.call("PUT", f"/kv/{name}/k?idempotency_key={number:03}", b"v", ok=200)).json()["duplicate"]

    async def held_after(seconds):
        clocks.pass_ms(seconds * 1000)
        await trio.sleep(3)
        return {name: held_keys(kv.store, namespace_prefix(name)) for name in written}

    async with running(**settings) as client:
        kv = client.node.kv
        for name, count in written.items():
            for number in range(count):
                await is_duplicate(name, number)
        key_bytes = kv.parts()["idempotency_keys"] // 72
        kv.idempotency_budget_bytes = 1
        assert await held_after(100) == written
        kv.idempotency_budget_bytes = 0
        assert await held_after(100) == written
        kv.idempotency_budget_bytes = 72 * key_bytes
        assert await held_after(0) == written

        kv.idempotency_budget_bytes = 25 * key_bytes
        assert await held_after(0) == {"a": 2, "b": 10, "c": 10}
        assert await is_duplicate("b", 30)
        assert not await is_duplicate("b", 29)
