"""One TLS cluster goes through the runbooks in a seeded order, while a ledger is written. ``life.py`` has the chapters."""

import os
import random

import pytest

from tests.support.releases import NEWEST, released_source
from tests.support.soak import in_soak
from tests.system.docs.life import Life
from tests.system.docs.machines import Machines
from tests.system.docs.runbooks import IN_THE_LIFE_TEST, examples_in

CHAPTERS = {
    "rotate_credentials": (),
    "replace_a_member": (),
    "grow_and_shrink": (),
    "give_up_a_learner": (),
    "change_an_address": (),
    "upgrade": (),
    "move_to_hypercorn": ("upgrade",),
    "back_up": (),
    "archive": (),
    "lose_a_disk": (),
    "restore_the_backup": ("back_up", "upgrade"),
    "restore_the_archive": ("archive", "upgrade"),
}
"""Each chapter, and those that must come before it. The pages describe how this release restores, and runs under hypercorn."""
CI_SEED = 99
ONLY_IN_SOAK = ("give_up_a_learner", "change_an_address")
SOAK_SEEDS = [100 * int(os.environ.get("TEST_SEED", "0")) + number for number in range(1, 7)]


def order_of(seed):
    draw = random.Random(seed)
    order = []
    while possible := [name for name, earlier in CHAPTERS.items() if name not in order and set(earlier) <= set(order)]:
        order.append(draw.choice(possible))
    return [name for name in order if seed != CI_SEED or name not in ONLY_IN_SOAK]


@pytest.mark.parametrize("page", IN_THE_LIFE_TEST)
def test_every_step_shows_its_output(page):
    assert [block.line for block in examples_in(page, IN_THE_LIFE_TEST[page]) if not block.shown] == []


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        ("replace_a_member", "upgrade"),
        ("replace_a_member", "restore_the_backup"),
        ("grow_and_shrink", "lose_a_disk"),
        ("move_to_hypercorn", "rotate_credentials"),
        ("back_up", "upgrade"),
    ],
)
def test_the_order_in_ci_has_the_pairs_that_depend_most_on_each_other(earlier, later):
    order = order_of(CI_SEED)
    assert order.index(earlier) < order.index(later)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "seed", [pytest.param(CI_SEED, marks=[pytest.mark.slow, pytest.mark.all_cases]), *map(in_soak, SOAK_SEEDS)]
)
def test_a_cluster_lives_by_its_runbooks(seed, tmp_path):
    pytest.importorskip("obstore", reason="the libraries of the extra `archive` are not installed")
    (tmp_path / "old").mkdir()
    old_source = released_source(NEWEST, tmp_path / "old", ("ayder", "deploy", "docs", "examples"))
    with Machines(tmp_path / "here") as machines:
        life = Life(machines, old_source, seed)
        for chapter in ("set_up", *order_of(seed)):
            print(f"{chapter}, with the voters {life.voters}", flush=True)
            getattr(life, chapter)()
            life.end_chapter()
    steps = {(page, block.line) for page, sections in IN_THE_LIFE_TEST.items() for block in examples_in(page, sections)}
    assert {page for page, _ in steps - life.followed} == ({"membership"} if seed == CI_SEED else set())
