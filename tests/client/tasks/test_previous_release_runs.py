"""Runs that real workers of release 0.8.0 have left half done or dead."""

import os
import subprocess
import sys

import pytest

from tests.client.tasks import release_application
from tests.client.tasks.workers import dead_reasons, drain
from tests.support.releases import released_source
from tests.support.waiting import HANG_S

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def old_source(tmp_path_factory):
    return released_source("0.8.0", tmp_path_factory.mktemp("release"))


@pytest.fixture
def drain_old(tasks, ayder_node, old_source):
    environment = os.environ | {"PYTHONPATH": str(old_source), "AYDER_URL": ayder_node.url, "AYDER_TOKEN": ayder_node.token}
    command = [sys.executable, "-P", release_application.__file__, tasks.name]
    return lambda *queues: subprocess.run([*command, *queues], env=environment, check=True, timeout=HANG_S)


@pytest.fixture
def app(tasks):
    app = release_application.declare(tasks, is_new=True)
    tasks.deploy()
    return app


def test_old_runs_go_on_under_the_rules_of_this_release(tasks, app, drain_old):
    results = {run: app.order.enqueue(run) for run in ("half done", "dead", "fallback", "own id")}
    results["nested"] = app.outer.enqueue("nested")
    app.order.enqueue("changed")
    app.order.enqueue("refunded")
    drain_old("default")
    assert tasks.queue().redrive() == 6

    drain(tasks)
    assert sorted(app.ran) == sorted([("half done", "mail"), *[(run, "ship") for run in results]])
    for result in results.values():
        first_payment, second_payment = result.get(0)
        assert first_payment < second_payment
    refunded, changed = sorted(dead_reasons(tasks))
    assert "has compensated" in refunded
    assert "pay has already run" in changed
