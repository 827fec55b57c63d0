"""Seeded applications in both languages follow the rule for a handler's output. ``checker.py`` lists the checks.

A failed test keeps its directory, with ``plan.json``, the ``ledger`` whose lines the violations cite, and ``driver.log``.
A seed gives the same plan, but not the same order of events.
"""

import pytest

from tests.support.server import Server
from tests.support.soak import in_soak
from tests.system.output.application import run_plan
from tests.system.output.plans import draw_plan

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

ALWAYS = {"python": (1, 2, 5, 6, 12), "javascript": (0, 4, 26, 30)}
"""Seeds that between them draw every feature and backend, and child processes."""
SEEDS_IN_CI = 20
SEEDS = 100


def case(language, seed):
    if seed in ALWAYS[language]:
        return pytest.param(language, seed, marks=pytest.mark.all_cases)
    return pytest.param(language, seed) if seed < SEEDS_IN_CI else in_soak(language, seed)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    settings = {"storage__segment_bytes": 1 << 24, "storage__segment_blocks": 100_000, "logging__level": "info"}
    with Server(tmp_path_factory.mktemp("node"), **settings) as server:
        server.start()
        yield server


@pytest.mark.parametrize(("language", "seed"), [case(language, seed) for language in ALWAYS for seed in range(SEEDS)])
def test_a_record_belongs_to_the_call_that_sent_it(server, tmp_path, language, seed):
    violations = run_plan(draw_plan(language, seed), tmp_path, f"{language}{seed}", server)
    assert not violations, "\n".join([str(tmp_path), *(f"{check}: {description}" for check, description in violations[:20])])
