"""Limits, priorities and filters equal their model, alone and combined, through elections and restarts."""

import pytest

from tests.http.handlers.queues.routing_model import Model
from tests.support.clocks import Clocks
from tests.support.lives import node_on_disk
from tests.support.soak import in_soak

CASES = [
    ("limits", "none"),
    ("priorities", "none"),
    ("filter", "none"),
    ("limits priorities filter", "none"),
    ("limits filter", "key"),
    ("limits filter", "partition"),
]
CACHES = [{"storage__tail_cache_bytes": 0, "storage__read_cache_bytes": 0}, {}]
RESTARTS = 2
STEPS = 80


async def continue_until_limited(model):
    """An ordered queue has few records to deliver at a time, so some seeds need more steps to reach a limit."""
    steps = model.steps()
    for _ in range(10 * STEPS):
        if model.seen & {"rate", "concurrency"}:
            return
        (step,) = model.random.choices(list(steps), list(steps.values()))
        await step()
    pytest.fail("no limit was reached")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *map(in_soak, range(1, 40))])
@pytest.mark.parametrize(("features", "order"), CASES)
async def test_the_queue_matches_the_model(features, order, seed, tmp_path, monkeypatch):
    model = Model(Clocks().use(monkeypatch), features.split(), order, seed)
    steps = model.steps()
    for life in range(RESTARTS + 1):
        async with node_on_disk(tmp_path, storage__segment_blocks=60, **CACHES[seed % 2]) as model.client:
            await (model.restarted() if life else model.create())
            for step in model.random.choices(list(steps), list(steps.values()), k=STEPS):
                await step()
            if life == RESTARTS:
                if "limits" in features:
                    await continue_until_limited(model)
                await model.drain()
    assert seed or "hold" in model.seen
    assert "priorities" not in features or "overtook a lower priority" in model.seen
