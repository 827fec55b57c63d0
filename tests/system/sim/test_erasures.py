"""Erasures in simulated clusters: nobody sees what was erased, nothing else is lost, and files let go of it."""

from __future__ import annotations

from collections.abc import Iterable

import attrs
import pytest

from ayder.broker.erasure_mask import ErasedRecords
from ayder.broker.log_cleaner import LogCleaner
from ayder.model.erasure import Mask
from tests.support.soak import short_and_long
from tests.system.sim.knobs import Knobs
from tests.system.sim.mutant import Mutant
from tests.system.sim.mutants import applied
from tests.system.sim.world import Failure, World

SEEDS = (4, 5, 9, 13, 17)


def erasures(seeds: Iterable[int]) -> tuple[int, int]:
    """Answered ones, and how often a node was done with all so far."""
    answered = done = 0
    for seed in seeds:
        drawn = Knobs.of_seed(seed)
        wanted = {"collect": True, "segment_bytes": drawn.segment_bytes or 4096, "erasures": 3, "safety_ms": 2_500}
        quick = {"batch": 8, "inflight": 4}  # entries that only the erasing needs come beside those of clients
        world = World(seed, attrs.evolve(drawn, lose_keys=0.0, spoil_every_ms=0.0, **wanted, **quick))
        world.run()
        answered += world.erasing_clients.erasures
        done += world.erasing_clients.cleaned
    return answered, done


@short_and_long("seeds", SEEDS[:2], SEEDS)
def test_what_was_erased_is_gone_and_nothing_else(seeds: tuple[int, ...]) -> None:
    answered, done = erasures(seeds)
    assert answered > 10 * len(seeds) and done > 10 * len(seeds)


async def _erases_nothing(self: LogCleaner, mask: Mask, until: int) -> bool:
    del self, mask, until
    return True


MISTAKES = [
    Mutant("reads from disk show everything", ((Mask, "applied", lambda self, uid, base_offset, data: data),)),
    Mutant("what is in memory stays", ((ErasedRecords, "forget", lambda *_: None),)),
    Mutant("segments stay as they are", ((LogCleaner, "erase", _erases_nothing),)),
]


@pytest.mark.parametrize("mutant", MISTAKES, ids=lambda mutant: mutant.name)
def test_a_mistake_is_noticed(mutant: Mutant) -> None:
    with applied(mutant), pytest.raises(Failure, match="T-3"):
        erasures(SEEDS)
