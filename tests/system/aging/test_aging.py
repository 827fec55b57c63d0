"""Seeded runs that age real nodes by months, with random combinations of features and settings.

The soak tests take their seeds from ``AGING_SEEDS``, a range such as ``1000-1299``, or else start at ``CHAOS_SEED``, which
``make soak`` draws. A seed fixes the features and settings. The steps also depend on the timing of threads, so a failure may
need several attempts to reproduce.
"""

import os

import pytest

from ayder.http import routes
from tests.support.soak import in_soak
from tests.system.aging import swarm
from tests.system.aging.features.events import Events
from tests.system.aging.features.group_dead_letters import GroupDeadLetters
from tests.system.aging.features.housekeeping import SMALL_WINDOW
from tests.system.aging.features.jobs import Jobs
from tests.system.aging.features.live_jobs import LiveJobs
from tests.system.aging.features.operations import Archive, Maintenance, Members, Restarts, Restores
from tests.system.aging.features.sharing import Sharing
from tests.system.aging.features.tasks import TaskCalls
from tests.system.aging.features.workers import Workers
from tests.system.aging.run import Plan, run

pytestmark = pytest.mark.slow

_START = int(os.environ.get("CHAOS_SEED", "200"))
FIRST_SEED, LAST_SEED = map(int, os.environ.get("AGING_SEEDS", f"{_START}-{_START + 29}").split("-"))
SOAK_SEEDS = range(FIRST_SEED, LAST_SEED + 1)

EVERYTHING = Plan(
    seed=3,
    steps=40,
    node_count=3,
    features=swarm.FEATURES,
    settings={
        "topics.idempotency_window_entries": SMALL_WINDOW, "kv.export_bytes": 1 << 20, "storage.scrub_interval_hours": 24,
        "storage.follower_lag_bytes": 1, "cluster.write_mode": "sync-majority", "cluster.forward": True,
        "storage.pack": True,
    },
    takes_each_step=True,
)  # fmt: skip
"""Has the settings that some steps need."""

ENDPOINTS_LEFT_OUT = {}
"""The reason for each endpoint that the aging test does not call."""

_ONLY_AFTER_DAMAGE = "acts only on damaged or missing files, which the chaos tests cause"
TASKS_WITHOUT_CHECKED_WORK = {
    "catch_up_space": "acts only on a disk that cannot hold two copies of the log",
    "follower_catch_up": "changes only how soon a follower catches up, and what is kept meanwhile",
    "corruption_watch": _ONLY_AFTER_DAMAGE,
    "kv_export": _ONLY_AFTER_DAMAGE,
    "cluster_id": "acts only on a node that joins a cluster that was a standalone node",
    "member_directory": "acts only on a node that missed a change of addresses",
    "standalone_check": "acts only on a member that was started on a copy from before its conversion",
    "feature_level": "acts only after an upgrade",
    "memory_limit": "acts only when the process's control group is resized",
    "peer_releases": "matters only if the members run different releases",
    "queue_prefetch": "changes only how soon a receive is answered",
    "duplicate_keys": "acts only on the retry of a record that has left the caches",
    "rocket_release": "changes only how soon a write is answered",
}
"""These tasks run like the others, and their failures are errors, but no step waits for their work."""


@pytest.mark.parametrize("seed", [in_soak(1), 2, *map(in_soak, SOAK_SEEDS)])
def test_a_random_combination(seed, tmp_path):
    run(Plan(seed), tmp_path)


@pytest.mark.soak
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", SOAK_SEEDS[:3])
def test_a_random_combination_on_slow_links(seed, tmp_path):
    run(Plan(seed, steps=80, node_count=3, has_slow_links=True), tmp_path)


@pytest.mark.timeout(1200)
def test_all_features_together_exercise_every_endpoint_and_task(tmp_path):
    """A new endpoint or background task needs a step in ``features/``, or a reason above."""
    coverage = run(EVERYTHING, tmp_path)
    endpoints = {f"{route.method} {route.template}" for route in routes.table()}
    assert endpoints - coverage.endpoints == set(ENDPOINTS_LEFT_OUT)
    assert coverage.tasks - coverage.effects == set(TASKS_WITHOUT_CHECKED_WORK)
    assert coverage.effects <= coverage.tasks


@pytest.mark.parametrize(("seed", "steps"), [(107, 40), *(in_soak(seed, 160) for seed in SOAK_SEEDS[::5])])
def test_the_blocking_client(seed, steps, tmp_path):
    run(Plan(seed, steps, features=(Jobs, Workers, TaskCalls, Restarts), uses_blocking_client=True), tmp_path)


@pytest.mark.parametrize(("seed", "steps"), [(108, 40), *(in_soak(seed, 160) for seed in SOAK_SEEDS[::5])])
def test_workflows_that_wait(seed, steps, tmp_path):
    run(Plan(seed, steps, features=(Events, Restarts), uses_blocking_client=True), tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("seed", SOAK_SEEDS[:3])
def test_live_jobs_on_a_small_topic(seed, tmp_path):
    run(Plan(seed, steps=80, features=(LiveJobs, Restarts, Maintenance)), tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("seed", SOAK_SEEDS[:6])
def test_shared_consumers_through_failovers_and_restores(seed, tmp_path):
    run(Plan(seed, steps=240, features=(Sharing, GroupDeadLetters, Restarts, Members, Restores)), tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("seed", SOAK_SEEDS[:4])
def test_services_live_through_one_restore_after_another(seed, tmp_path):
    run(Plan(seed, steps=8, features=(Restores, Archive), takes_each_step=True), tmp_path)
